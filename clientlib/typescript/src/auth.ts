import { Metadata } from '@grpc/grpc-js';

import { FanfareError } from './errors.js';
import { onAbort } from './signals.js';

/**
 * Returns a bearer token. It runs before every call, never concurrently, and should
 * cache its result. `refresh` is true if a new token is needed: the server rejected the
 * last one, or it is a JWT that expires within 10 seconds.
 */
export type TokenSource = (refresh: boolean) => string | Promise<string>;

// A token that expires within this margin is refreshed before the call.
const expiryMarginSeconds = 10;

/** Holds a client's latest token, so that calls rejected together share one refresh. */
export class TokenCache {
  readonly #source: TokenSource;
  #last: string | undefined;
  /** Serializes calls to the token source. */
  #queue: Promise<unknown> = Promise.resolve();

  constructor(source: TokenSource) {
    this.#source = source;
  }

  /** Returns a token, refreshing it if it equals `rejected`. Rejects with a FanfareError. */
  get(rejected: string | undefined): Promise<string> {
    const token = this.#queue.then(() => this.#fetchToken(rejected));
    this.#queue = token.catch(() => {});
    return token;
  }

  async #fetchToken(rejected: string | undefined): Promise<string> {
    if (rejected !== undefined && this.#last !== undefined && this.#last !== rejected) {
      return this.#last;
    }
    try {
      let token = await this.#source(rejected !== undefined);
      if (rejected === undefined && expiresSoon(token)) {
        token = await this.#source(true);
      }
      if (typeof token !== 'string') {
        throw new TypeError(`the token source returned ${token === null ? 'null' : typeof token}, not a string`);
      }
      this.#last = token;
      return token;
    } catch (cause) {
      throw new FanfareError('UNKNOWN', `get token: ${cause instanceof Error ? cause.message : String(cause)}`, { cause });
    }
  }
}

/** Reports whether `token` is a JWT (RFC 7519) near expiry. Ignores the signature. */
export function expiresSoon(token: unknown): boolean {
  const parts = typeof token === 'string' ? token.split('.') : [];
  if (parts.length !== 3) {
    return false;
  }
  try {
    const claims: unknown = JSON.parse(Buffer.from(parts[1]!, 'base64url').toString());
    const expires = (claims as { exp?: unknown } | null)?.exp;
    return typeof expires === 'number' && expires < Date.now() / 1000 + expiryMarginSeconds;
  } catch {
    return false; // not a JWT
  }
}

/** Tracks the token of one publish or subscription across its attempts. */
export class AuthState {
  readonly #tokens: TokenCache | undefined;
  #sentToken: string | undefined;
  /** The token that the server rejected, until a replacement is sent. */
  #rejected: string | undefined;
  /**
   * Set when the server rejects a token and cleared when it accepts one. A second
   * consecutive rejection is permanent.
   */
  #refreshed = false;

  constructor(tokens: TokenCache | undefined) {
    this.#tokens = tokens;
  }

  /** Returns the metadata for the next attempt. Rejects with a FanfareError. */
  async metadata(signal: AbortSignal): Promise<Metadata> {
    const metadata = new Metadata();
    if (this.#tokens !== undefined) {
      this.#sentToken = await abortable(this.#tokens.get(this.#rejected), signal);
      this.#rejected = undefined;
      metadata.set('authorization', `Bearer ${this.#sentToken}`);
    }
    return metadata;
  }

  /** Reports whether to retry with a new token, and if so records the rejection. */
  tryRefresh(error: FanfareError): boolean {
    if (error.code !== 'UNAUTHENTICATED' || this.#tokens === undefined || this.#refreshed) {
      return false;
    }
    this.#rejected = this.#sentToken;
    this.#refreshed = true;
    return true;
  }

  /** Records that the server accepted the token. */
  markAccepted(): void {
    this.#refreshed = false;
  }
}

function abortable<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const unregister = onAbort(signal, () => reject(new FanfareError('CANCELLED', 'the call was canceled')));
    promise.finally(() => unregister()).then(resolve, reject);
  });
}
