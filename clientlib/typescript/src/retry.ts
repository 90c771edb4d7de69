import { toFanfareError, FanfareError, TokenError, type Code } from './errors.js';
import { onAbort } from './signals.js';

const permanentCodes: ReadonlySet<Code> = new Set([
  'INVALID_ARGUMENT',
  'NOT_FOUND',
  'ALREADY_EXISTS',
  'PERMISSION_DENIED',
  'UNAUTHENTICATED',
  'FAILED_PRECONDITION',
  'UNIMPLEMENTED',
]);

/**
 * Reports whether the error may be a proxy's 404 or 403. Some proxies answer that way while their backend
 * is being replaced, or while their authorization service is down. Fanfare's own refusals have a reason.
 */
function mayBeProxyRefusal(error: FanfareError): boolean {
  return (error.code === 'UNIMPLEMENTED' || error.code === 'PERMISSION_DENIED') && error.reason === '';
}

/** Reports whether reconnecting would fail with the same error. A route that has worked may return. */
export function isPermanent(error: FanfareError, everAccepted = false): boolean {
  if (mayBeProxyRefusal(error)) {
    return !everAccepted;
  }
  // RESOURCE_EXHAUSTED is permanent only with the reason LIMIT_REACHED and no retry
  // delay. Its other causes, such as a slow subscriber or overload, are transient.
  return permanentCodes.has(error.code) || (error.reason === 'LIMIT_REACHED' && error.retryIn === undefined);
}

const ambiguousCodes: ReadonlySet<Code> = new Set(['UNKNOWN', 'DEADLINE_EXCEEDED', 'CANCELLED', 'INTERNAL']);

/** Reports whether a request that was sent may have taken effect despite the error. */
export function isAmbiguous(error: FanfareError): boolean {
  // UNAVAILABLE with a reason comes from the server and guarantees that nothing was
  // stored. Without a reason, either the request or the response may have been lost.
  return ambiguousCodes.has(error.code) || (error.code === 'UNAVAILABLE' && error.reason === '');
}

/** Reports whether the error is transient and the call definitely had no effect. */
export function isTransientAndHadNoEffect(error: FanfareError, sent: boolean): boolean {
  if (error.code === 'RESOURCE_EXHAUSTED') {
    return error.retryIn !== undefined; // otherwise permanent, such as an oversized frame
  }
  return error.code === 'UNAVAILABLE' && (error.reason !== '' || !sent);
}

/** The backoff is reset if a call stays connected for this long. */
export const backoffResetMs = 5000;

/** Configures exponential backoff. */
export interface BackoffOptions {
  /** Upper bound of the first delay, in milliseconds. Default 100. */
  min?: number | undefined;
  /** Upper bound of any delay, in milliseconds. Default 5,000. */
  max?: number | undefined;
}

/** Exponential backoff with full jitter, so that clients do not reconnect in lockstep. */
export class Backoff {
  readonly #min: number;
  readonly #max: number;
  readonly #random: () => number;
  #attempts = 0;

  constructor(options: BackoffOptions = {}, random: () => number = Math.random) {
    this.#min = options.min ?? 100;
    this.#max = options.max ?? 5000;
    this.#random = random;
  }

  /** Returns the next delay in milliseconds: the server's requested delay (retryIn) plus a random backoff. */
  next(retryIn = 0): number {
    const bound = Math.min(this.#max, this.#min * 2 ** this.#attempts++);
    return retryIn + this.#random() * bound;
  }

  reset(): void {
    this.#attempts = 0;
  }
}

/** The maximum timer delay. Node fires a timer immediately if its delay is longer. */
export const maxTimerMs = 2 ** 31 - 1;

/** Resolves after the delay or when the signal is aborted. Never rejects. */
export function sleep(milliseconds: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(() => {
      unregister();
      resolve();
    }, Math.min(milliseconds, maxTimerMs));
    const unregister = onAbort(signal, () => {
      clearTimeout(timer);
      resolve();
    });
  });
}

// The server keeps a generated idempotency key for 15 minutes, after which a retry could
// store the frame or task again. Retries stop after 10 minutes to leave a safety margin.
export const generatedKeyRetryMs = 600_000;

/** Returns a function that throws once generatedKeyRetryMs has elapsed since its creation. */
function createKeyExpiryCheck(): () => void {
  // Check both clocks: the monotonic clock stops during a system suspend, and the wall
  // clock can be set back.
  const monotonic = performance.now();
  const wall = Date.now();
  return () => {
    if (Math.max(performance.now() - monotonic, Date.now() - wall) >= generatedKeyRetryMs) {
      throw new FanfareError('DEADLINE_EXCEEDED', 'retries timed out after 10 minutes; set idempotencyKey to retry for longer');
    }
  };
}

/**
 * One attempt of a call. Once connected, it must call markSent just before sending the
 * request. markSent throws if the request's generated key has expired.
 */
export type Attempt<T> = (signal: AbortSignal, markSent: () => void) => Promise<T>;

/** How to retry; see {@link withRetries}. */
export interface RetryOptions {
  /** Whether to retry a call that may already have taken effect. */
  idempotent: boolean;
  /** Whether the call changes nothing, so that it never fails with OUTCOME_UNKNOWN. */
  readOnly?: boolean;
  /** Whether the request has a generated idempotency key, which limits retries to 10 minutes. */
  generatedKey?: boolean;
  /** Set for a publisher that has worked, which also retries after a proxy's 404 or 403, or a failed token callback. */
  everAccepted?: boolean;
  /** Reports whether to retry immediately with a new token. */
  tryRefresh?: (error: FanfareError) => boolean;
  backoff: Backoff;
  /** Milliseconds allowed for all attempts together. */
  timeout: number;
  /** Aborting any of these cancels the call. */
  signals: readonly (AbortSignal | undefined)[];
}

/**
 * Retries a call until it succeeds, fails permanently or times out. If the call fails but
 * may have taken effect, the error is UNKNOWN with reason OUTCOME_UNKNOWN. It is never
 * UNAVAILABLE in that case, because that code tells callers that nothing happened.
 */
export async function withRetries<T>(attempt: Attempt<T>, { idempotent, readOnly, generatedKey, everAccepted, tryRefresh, backoff, timeout, signals }: RetryOptions): Promise<T> {
  const controller = new AbortController();
  const abort = () => controller.abort();
  const timer = setTimeout(abort, Math.min(timeout, generatedKey ? generatedKeyRetryMs : maxTimerMs));
  const throwIfKeyExpired = generatedKey ? createKeyExpiryCheck() : undefined;
  const cleanups = signals.map((signal) => onAbort(signal, abort));
  let maybeExecuted = false;
  try {
    for (;;) {
      let sent = false;
      let failure: FanfareError;
      try {
        throwIfKeyExpired?.();
        return await attempt(controller.signal, () => {
          throwIfKeyExpired?.();
          sent = true;
        });
      } catch (thrown) {
        failure = toFanfareError(thrown);
      }
      if (tryRefresh?.(failure)) {
        if (failure.retryIn) {
          await sleep(failure.retryIn, controller.signal);
        }
        if (!controller.signal.aborted) {
          continue;
        }
      }
      const ambiguous = sent && isAmbiguous(failure);
      maybeExecuted ||= ambiguous && !readOnly;
      const interrupted = everAccepted && (failure instanceof TokenError || mayBeProxyRefusal(failure));
      if (interrupted) {
        console.warn('fanfare: publisher interrupted: %s', failure.message);
      }
      if (ambiguous ? idempotent : interrupted || isTransientAndHadNoEffect(failure, sent)) {
        await sleep(backoff.next(failure.retryIn), controller.signal);
        if (!controller.signal.aborted) {
          continue;
        }
      }
      throw maybeExecuted ? afterAmbiguousAttempt(failure) : failure;
    }
  } finally {
    clearTimeout(timer);
    cleanups.forEach((unregister) => unregister());
  }
}

// These codes prove that neither this attempt nor an earlier attempt took effect. Either
// the request is invalid, or the server checked the idempotency key for an earlier
// success before it rejected the request.
const definitiveCodes: ReadonlySet<Code> = new Set(['INVALID_ARGUMENT', 'ALREADY_EXISTS', 'ABORTED', 'FAILED_PRECONDITION']);

/** Returns the final error of a request that an attempt may have carried out. */
export function afterAmbiguousAttempt(failure: FanfareError): FanfareError {
  return definitiveCodes.has(failure.code) ? failure : outcomeUnknown(failure);
}

export function outcomeUnknown(failure: FanfareError): FanfareError {
  if (failure.reason === 'OUTCOME_UNKNOWN') {
    return failure;
  }
  return new FanfareError('UNKNOWN', `${failure.message}; the request may or may not have been applied`, {
    reason: 'OUTCOME_UNKNOWN',
    cause: failure,
  });
}
