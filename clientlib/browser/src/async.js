// Timers, cancellation and calls to application callbacks.

import { Clock } from './clock.js';
import { FanfareError } from './errors.js';

/** @import { Timeout } from './clock.js' */
/** @import { Env } from './types.js' */

// The time allowed for a token, signUrl, query or snapshot callback.
const callbackTimeoutMs = 45_000;

// The time that a page gets after a wake to process the data that arrived in the meantime.
export const wakeGraceMs = 500;

// How often wakes can restart one call. A callback that blocks the page looks like a wake itself.
const maxRestarts = 3;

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

/** A timer with at most one pending callback. Time spent frozen or asleep counts toward its delay. */
export class Timer {
  #clock;
  /** @type {Timeout | undefined} */
  #timeout;

  /** @param {Env} env */
  constructor(env) {
    this.#clock = Clock.of(env);
  }

  get pending() {
    return this.#timeout !== undefined;
  }

  /**
   * @param {number} milliseconds
   * @param {() => void} f
   */
  set(milliseconds, f) {
    this.clear();
    const fire = () => {
      this.#timeout = undefined;
      f();
    };
    this.#timeout = this.#clock.setTimeout(fire, milliseconds);
  }

  clear() {
    if (this.#timeout) {
      this.#clock.clearTimeout(this.#timeout);
      this.#timeout = undefined;
    }
  }
}

/**
 * Returns a function that gives the milliseconds since this call, including system sleep.
 * @param {Env} env
 */
export function stopwatch(env) {
  const clock = Clock.of(env);
  const start = clock.now();
  return () => clock.now() - start;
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
 * A call that does not finish soon after a wake is aborted and repeated, because its connection
 * may have died.
 * @template T
 * @param {Env} env
 * @param {string} name
 * @param {AbortSignal} parent
 * @param {(signal: AbortSignal) => T} f
 * @returns {Promise<Awaited<T>>}
 */
export async function withTimeout(env, name, parent, f, restarts = 0) {
  parent.throwIfAborted();
  const [controller, timer] = [new AbortController(), new Timer(env)];
  const stopListening = onAbort([parent], () => controller.abort(parent.reason));
  timer.set(callbackTimeoutMs, () =>
    controller.abort(new FanfareError(`${name} timed out after ${callbackTimeoutMs} ms`)),
  );
  let restart = false;
  const stopListeningForWakes = Clock.of(env).onWake(() => {
    if (restarts < maxRestarts) {
      timer.set(wakeGraceMs, () => {
        restart = true;
        controller.abort();
      });
    }
  });
  try {
    return await abortable(controller.signal, f(controller.signal));
  } catch (error) {
    if (!restart) {
      throw error;
    }
  } finally {
    timer.clear();
    stopListening();
    stopListeningForWakes();
  }
  return withTimeout(env, name, parent, f, restarts + 1);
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
