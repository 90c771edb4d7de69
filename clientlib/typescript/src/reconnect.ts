import { durationMs, type Duration } from '@bufbuild/protobuf/wkt';

import { FanfareError } from './errors.js';
import type { Interrupted } from './events.js';
import { MovedError } from './health.js';
import { Backoff, backoffResetMs, isPermanent, type BackoffOptions } from './retry.js';

/** The client functions that reconnecting depends on. */
export interface ReconnectDeps {
  /** Reports whether to retry with a new token. */
  tryRefresh: (error: FanfareError) => boolean;
  backoff: BackoffOptions | undefined;
}

/** Decides whether and when a subscription or a watch makes its next call. */
export class Reconnector {
  readonly #deps: ReconnectDeps;
  readonly #backoff: Backoff;
  /** The delay from the server's Reconnect notice. */
  #requestedDelay: number | undefined;
  #acceptedAt: number | undefined;
  #everAccepted = false;

  constructor(deps: ReconnectDeps) {
    this.#deps = deps;
    this.#backoff = new Backoff(deps.backoff);
  }

  /** Whether the current call has received its Subscribed or Synced notice. */
  get accepted(): boolean {
    return this.#acceptedAt !== undefined;
  }

  get everAccepted(): boolean {
    return this.#everAccepted;
  }

  markAccepted(): void {
    this.#acceptedAt = performance.now();
    this.#everAccepted = true;
  }

  markProgress(): void {
    this.#backoff.reset();
  }

  requestDelay(delay: Duration | undefined): void {
    this.#requestedDelay = delay && durationMs(delay);
  }

  /** Handles the end of a call, without a failure for status OK. Throws the failure if it is permanent. */
  handleEnd(failure = new FanfareError('UNAVAILABLE', 'the server ended the call unexpectedly')): Interrupted {
    if (isPermanent(failure, this.#everAccepted) && !this.#deps.tryRefresh(failure)) {
      throw failure;
    }
    if (this.#acceptedAt !== undefined && performance.now() - this.#acceptedAt > backoffResetMs) {
      this.#backoff.reset();
    }
    const retryIn = failure instanceof MovedError ? 0 : this.#backoff.next(failure.retryIn ?? this.#requestedDelay);
    this.#requestedDelay = undefined;
    this.#acceptedAt = undefined;
    return { type: 'interrupted', error: failure, retryIn };
  }
}
