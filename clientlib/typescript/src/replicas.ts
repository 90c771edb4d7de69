import { Client, connectivityState, type ChannelCredentials, type ChannelOptions } from '@grpc/grpc-js';

import { FanfareError } from './errors.js';
import { onAbort } from './signals.js';

/** One target, with its own connection. */
export interface Replica {
  readonly target: string;
  readonly client: Client;
}

/** A client's targets. All calls use the current one until it fails. */
export class Replicas {
  /** The number of Subscribe and Work calls that use these connections. */
  subscriptions = 0;
  readonly #replicas: readonly Replica[];
  readonly #connectTimeout: number;
  #current: number;

  /** Starts with a random target to spread load across replicas. */
  constructor(targets: readonly string[], credentials: ChannelCredentials, options: ChannelOptions, connectTimeout: number) {
    this.#replicas = targets.map((target) => ({ target, client: new Client(target, credentials, options) }));
    this.#connectTimeout = connectTimeout;
    this.#current = Math.floor(Math.random() * targets.length);
  }

  /**
   * Returns the first reachable replica, starting from the current one. Rejects with
   * UNAVAILABLE if there is none, or CANCELLED if the signal is aborted.
   */
  async pickReady(signal: AbortSignal): Promise<Replica> {
    const first = this.#current;
    for (let i = 0; i < this.#replicas.length; i++) {
      const index = (first + i) % this.#replicas.length;
      const replica = this.#replicas[index]!;
      const ready = await connect(replica.client.getChannel(), this.#connectTimeout, signal);
      if (signal.aborted) {
        throw new FanfareError('CANCELLED', 'the call was canceled');
      }
      if (ready) {
        this.#current = index;
        return replica;
      }
    }
    throw new FanfareError('UNAVAILABLE', `no connection to ${this.#replicas.map(({ target }) => target).join(', ')}`);
  }

  /** Fails over to the next target. */
  failOver(replica: Replica): void {
    // Advance only once when many calls fail together.
    if (this.#replicas[this.#current] === replica) {
      this.#current = (this.#current + 1) % this.#replicas.length;
    }
  }

  /** Closes the connections. Calls in flight fail with CANCELLED or UNAVAILABLE. */
  close(): void {
    for (const { client } of this.#replicas) {
      client.close();
    }
  }
}

/**
 * Reports whether the channel becomes ready in time. Without the timeout, an unresponsive
 * host would block calls for minutes.
 */
async function connect(channel: ReturnType<Client['getChannel']>, timeout: number, signal: AbortSignal): Promise<boolean> {
  const deadline = Date.now() + timeout;
  while (!signal.aborted) {
    const state = channel.getConnectivityState(true);
    if (state === connectivityState.READY) {
      return true;
    }
    if (state === connectivityState.TRANSIENT_FAILURE || state === connectivityState.SHUTDOWN) {
      return false;
    }
    if (!(await waitForStateChange(channel, state, deadline, signal))) {
      return false;
    }
  }
  return false;
}

/** Waits for a state change. Resolves to false on deadline or abort. */
function waitForStateChange(channel: ReturnType<Client['getChannel']>, state: connectivityState, deadline: number, signal: AbortSignal): Promise<boolean> {
  return new Promise((resolve) => {
    const unregister = onAbort(signal, () => resolve(false));
    channel.watchConnectivityState(state, deadline, (error) => {
      unregister();
      resolve(!error);
    });
  });
}
