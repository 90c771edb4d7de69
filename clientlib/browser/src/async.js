// Timers, cancellation and calls to application callbacks.

import { FanfareError } from './errors.js';

/** @import { Env } from './types.js' */

// The longest delay that setTimeout supports. With a longer delay, it fires immediately.
const maxTimerMs = 2 ** 31 - 1;

// The time allowed for a token, signUrl or snapshot callback.
const callbackTimeoutMs = 45_000;

/** Exponential backoff with full jitter, so that clients do not retry in lockstep. */
export class Backoff {
  #env;
  #minMs;
  #maxMs;
  #failures = 0;

  /** @param {Env} env */
  constructor(env, minMs = 100, maxMs = 5_000) {
    this.#env = env;
    this.#minMs = minMs;
    this.#maxMs = maxMs;
  }

  /** Returns the next delay in milliseconds. */
  next() {
    return this.#env.random() * Math.min(this.#maxMs, this.#minMs * 2 ** this.#failures++);
  }

  reset() {
    this.#failures = 0;
  }
}

/** A timer with at most one pending callback. */
export class Timer {
  #env;
  /** @type {number | undefined} */
  #id;

  /** @param {Env} env */
  constructor(env) {
    this.#env = env;
  }

  get pending() {
    return this.#id !== undefined;
  }

  /**
   * @param {number} milliseconds
   * @param {() => void} f
   */
  set(milliseconds, f) {
    this.clear();
    const fire = () => {
      this.#id = undefined;
      f();
    };
    this.#id = this.#env.setTimeout(fire, Math.max(0, Math.min(milliseconds, maxTimerMs)));
  }

  clear() {
    this.#env.clearTimeout(this.#id);
    this.#id = undefined;
  }
}

/**
 * Returns a function that gives the milliseconds since this call. It reads two clocks, because
 * the monotonic clock may stop during system sleep, and the wall clock may be set back.
 * @param {Env} env
 */
export function stopwatch(env) {
  const [monotonicStart, wallStart] = [env.now(), env.date()];
  return () => Math.max(env.now() - monotonicStart, env.date() - wallStart);
}

/**
 * Calls f when any of the optional signals is aborted, or at once if one already is.
 * Returns a function that stops listening.
 * @param {(AbortSignal | undefined)[]} signals
 * @param {() => void} f
 */
export function onAbort(signals, f) {
  signals.forEach((signal) => signal?.addEventListener('abort', f));
  if (signals.some((signal) => signal?.aborted)) {
    f();
  }
  return () => signals.forEach((signal) => signal?.removeEventListener('abort', f));
}

/**
 * Resolves after the delay, or earlier on abort.
 * @param {Env} env
 * @param {number} milliseconds
 * @param {AbortSignal} signal
 */
export async function sleep(env, milliseconds, signal) {
  const timer = new Timer(env);
  await abortable(signal, new Promise((resolve) => timer.set(milliseconds, () => resolve(undefined)))).catch(() =>
    timer.clear(),
  );
}

/**
 * Awaits a promise that does not support cancellation, but rejects on abort.
 * @template T
 * @param {AbortSignal} signal
 * @param {T} promise
 * @returns {Promise<Awaited<T>>}
 */
export function abortable(signal, promise) {
  let stopListening;
  const aborted = new Promise((_, reject) => (stopListening = onAbort([signal], () => reject(signal.reason))));
  return Promise.race([aborted, promise]).finally(stopListening);
}

/**
 * Awaits f(signal) for at most callbackTimeoutMs, and only until the parent signal is aborted.
 * @template T
 * @param {Env} env
 * @param {string} name
 * @param {AbortSignal} parent
 * @param {(signal: AbortSignal) => T} f
 */
export async function withTimeout(env, name, parent, f) {
  parent.throwIfAborted();
  const [controller, timer] = [new AbortController(), new Timer(env)];
  const stopListening = onAbort([parent], () => controller.abort(parent.reason));
  timer.set(callbackTimeoutMs, () =>
    controller.abort(new FanfareError(`${name} timed out after ${callbackTimeoutMs} ms`)),
  );
  try {
    return await abortable(controller.signal, f(controller.signal));
  } finally {
    timer.clear();
    stopListening();
  }
}

/**
 * Runs an application callback. Exceptions are reported as for an event listener.
 * @template {unknown[]} Args
 * @param {Env} env
 * @param {((...args: Args) => void) | undefined} callback
 * @param {Args} args
 */
export function notify(env, callback, ...args) {
  try {
    callback?.(...args);
  } catch (error) {
    env.reportError(error);
  }
}
