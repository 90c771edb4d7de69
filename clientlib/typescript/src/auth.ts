import { Metadata } from '@grpc/grpc-js';

import { FanfareError, TokenError } from './errors.js';
import { onAbort } from './signals.js';

/**
 * Returns a bearer token. The function is called before every RPC, never concurrently,
 * and should cache its result. `refresh` is true if a new token is needed, either because
 * the server rejected the previous token or because that token is a JWT that expires
 * within 10 seconds. A call that takes 20 seconds, or `idleTimeout` if that is shorter, counts
 * as failed, and may then overlap later calls.
 */
export type TokenSource = (refresh: boolean) => string | Promise<string>;

// A token that expires within this margin is refreshed before the call.
const expiryMarginSeconds = 10;
const maxTokenWaitMs = 20_000; // leaves a publisher time to retry within its default 30 s

interface TokenResult {
  token: string;
  /** The source was asked for a new token. */
  refreshed: boolean;
}

/**
 * Serializes the calls of a token source. It remembers the latest token only so that, of several
 * RPCs that were rejected with it, just the first asks the source for a refresh.
 */
export class TokenCache {
  readonly #source: TokenSource;
  readonly #timeout: number;
  readonly #clientClosed: AbortSignal;
  #latestToken = '';
  /** Serializes calls to the token source. */
  #queue: Promise<unknown> = Promise.resolve();

  /** Throws a TypeError if `source` is neither a function nor a valid token. */
  constructor(source: TokenSource | string, idleTimeout: number, clientClosed: AbortSignal) {
    this.#timeout = Math.min(maxTokenWaitMs, idleTimeout);
    this.#clientClosed = clientClosed;
    if (typeof source === 'function') {
      this.#source = source;
    } else {
      const token = cleanToken(source);
      this.#source = () => token;
    }
  }

  /**
   * Returns a token, or a replacement for `rejectedToken`. If the token source fails, the promise
   * rejects with a FanfareError.
   *
   * It always calls the source, even if another RPC has just fetched a token. The source may take
   * the token from the caller's context, so that RPC's token can belong to another user.
   */
  get(rejectedToken: string | undefined, signal: AbortSignal): Promise<TokenResult> {
    const token = this.#queue.then(() => signal.throwIfAborted()).then(() => this.#fetchToken(rejectedToken));
    this.#queue = token.catch(() => {});
    return abortable(token, signal);
  }

  async #fetchToken(rejectedToken: string | undefined): Promise<TokenResult> {
    let refresh = rejectedToken === this.#latestToken;
    try {
      let token = await this.#callSource(refresh);
      if (!refresh && (token === rejectedToken || expiresSoon(token))) {
        refresh = true;
        token = await this.#callSource(refresh);
      }
      this.#latestToken = token;
      return { token, refreshed: refresh };
    } catch (cause) {
      throw new TokenError('UNKNOWN', `get token: ${cause instanceof Error ? cause.message : String(cause)}`, { cause });
    }
  }

  async #callSource(refresh: boolean): Promise<string> {
    const token = this.#source(refresh);
    let timer: NodeJS.Timeout;
    const timeout = new Promise((_, reject) => {
      timer = setTimeout(() => reject(new Error(`the callback did not return within ${this.#timeout} ms`)), this.#timeout);
    });
    return cleanToken(await abortable(Promise.race([token, timeout]), this.#clientClosed).finally(() => clearTimeout(timer)));
  }
}

/** The server's limit. It closes the connection of a much longer token without saying why. */
const MAX_TOKEN_BYTES = 14 << 10;

/** Trims a token, which often comes from a file. gRPC would quote an invalid one in its error. */
function cleanToken(token: unknown): string {
  if (typeof token !== 'string') {
    throw new TypeError(`token must be a string, not ${token === null ? 'null' : typeof token}`);
  }
  if (/[^ -~]/.test(token.trim())) {
    throw new TypeError('token must have only printable ASCII characters');
  }
  if (token.trim().length > MAX_TOKEN_BYTES) {
    throw new RangeError(`token too long: has ${token.trim().length} bytes, the limit is ${MAX_TOKEN_BYTES}`);
  }
  return token.trim();
}

/** Reports whether `token` is a JWT (RFC 7519) near expiry. The signature is not verified. */
export function expiresSoon(token: string): boolean {
  const parts = token.split('.');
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
  /** The token that the server rejected. It is cleared when a replacement is sent. */
  #rejectedToken: string | undefined;
  /**
   * Set when the server rejects a token and cleared when it accepts one. If a token is
   * rejected while this flag is set, the call fails without another retry.
   */
  #refreshAttempted = false;
  /**
   * Set when the source replaces a rejected token without a refresh, and cleared when a token is
   * accepted. That replacement may be stale too, so trying it does not use up the one refresh.
   */
  #triedCached = false;
  /**
   * The first token that was rejected since the server last accepted one, or else the latest one
   * after which the call waited for a reissue.
   */
  #outdatedToken: string | undefined;
  /** Set if the call has waited at least a second for a token since then. */
  #waited = false;

  constructor(tokens: TokenCache | undefined) {
    this.#tokens = tokens;
  }

  /** Returns the metadata for the next attempt, or rejects with a FanfareError. */
  async metadata(signal: AbortSignal): Promise<Metadata> {
    const metadata = new Metadata();
    if (this.#tokens !== undefined) {
      const { token, refreshed } = await this.#tokens.get(this.#rejectedToken, signal);
      if (this.#rejectedToken !== undefined && !refreshed && !this.#triedCached) {
        this.#triedCached = true;
        this.#refreshAttempted = false;
      }
      this.#sentToken = token;
      this.#rejectedToken = undefined;
      metadata.set('authorization', `Bearer ${this.#sentToken}`);
    }
    return metadata;
  }

  /**
   * Reports whether the failed call should be retried with a new token. If so, it marks the
   * current token as rejected, so that the next attempt fetches a replacement.
   *
   * The caller must first wait for `error.retryIn`. A retry time means that the token was
   * revoked so recently that its replacement may be rejected too. Such a rejection does not use
   * up the one refresh. Neither does that of a new token whose issuer backdates it to before the
   * revocation, for which this method sets `error.retryIn`.
   */
  tryRefresh(error: FanfareError): boolean {
    if (error.code !== 'UNAUTHENTICATED' || this.#tokens === undefined) {
      return false;
    }
    if (this.#refreshAttempted && !error.retryIn) {
      const reissueIn = Number(error.metadata.reissue_in_ms);
      const repeated = this.#sentToken === this.#outdatedToken;
      if (!(reissueIn > 0) || (repeated && this.#waited)) {
        return false;
      }
      // Tokens that are signed in the same second can be equal.
      Object.assign(error, { retryIn: repeated ? 1000 : reissueIn });
      this.#outdatedToken = this.#sentToken;
    } else {
      this.#refreshAttempted = !error.retryIn;
    }
    this.#waited ||= (error.retryIn ?? 0) >= 1000;
    this.#rejectedToken = this.#sentToken;
    this.#outdatedToken ??= this.#sentToken;
    return true;
  }

  /** Reports whether the token in the latest metadata is near expiry. */
  expiresSoon(): boolean {
    return expiresSoon(this.#sentToken ?? '');
  }

  /** Records that the server accepted the token. */
  markAccepted(): void {
    this.#refreshAttempted = false;
    this.#triedCached = false;
    this.#outdatedToken = undefined;
    this.#waited = false;
  }
}

function abortable<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const unregister = onAbort(signal, () => reject(new FanfareError('CANCELLED', 'the call was canceled or timed out before it had a token')));
    promise.finally(() => unregister()).then(resolve, reject);
  });
}
