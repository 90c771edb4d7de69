/** @import { Env } from './types.js' */

// The longest delay that setTimeout supports. With a longer delay, it fires immediately.
const maxTimerMs = 2 ** 31 - 1;

// How often the clock is read while a timeout is pending. No event reports the end of system sleep.
const pollMs = 1_000;

// A longer time between two polls means that the page was frozen or asleep. A busy page or a
// throttled background tab can look the same, so reacting to a wake must be harmless.
const maxPollGapMs = 3_000;

// The wall clock may gain this much between two readings through rounding or adjustment.
const maxSkewMs = 1_000;

/** @typedef {{ id: number, deadline: number, callback: () => void }} Timeout */

/** @type {WeakMap<Env, Clock>} */
const clocks = new WeakMap();

/**
 * Measures time including system sleep, and detects a wake: the end of a freeze or of sleep.
 *
 * On most systems, performance.now and setTimeout stop during sleep. Date.now does not, but
 * can be set back. This clock follows the first, and adds the forward jumps of the second.
 */
export class Clock {
  #env;
  /** @type {{ monotonic: number, wall: number } | undefined} */
  #lastReading;
  #sleptMs = 0;
  #wakes = 0;
  /**
   * Maps each listener to the number of wakes that it has seen.
   * @type {Map<() => void, number>}
   */
  #listeners = new Map();
  /** @type {Set<Timeout>} */
  #timeouts = new Set();
  /** @type {number | undefined} */
  #pollId;

  /**
   * Returns the clock that all users of an environment share.
   * @param {Env} env
   */
  static of(env) {
    const clock = clocks.get(env) ?? new Clock(env);
    clocks.set(env, clock);
    return clock;
  }

  /** @param {Env} env */
  constructor(env) {
    this.#env = env;
  }

  /** Returns the milliseconds since an arbitrary start. */
  now() {
    const [monotonic, wall] = [this.#env.now(), this.#env.date()];
    const last = this.#lastReading ?? { monotonic, wall };
    this.#lastReading = { monotonic, wall };
    let elapsed = monotonic - last.monotonic;
    const skew = wall - last.wall - elapsed;
    if (skew > maxSkewMs) {
      this.#sleptMs += skew;
      elapsed += skew;
    }
    if (this.#pollId !== undefined && elapsed > maxPollGapMs) {
      this.#wakes++;
    }
    return monotonic + this.#sleptMs;
  }

  /** Returns the number of wakes so far. Sleep counts only if a timeout was pending. */
  countWakes() {
    this.now();
    return this.#wakes;
  }

  /**
   * Calls the listener after each later wake, before any timeout that has become due.
   * Returns a function that stops listening.
   * @param {() => void} listener
   */
  onWake(listener) {
    this.#listeners.set(listener, this.countWakes());
    return () => void this.#listeners.delete(listener);
  }

  /** Records a wake that the browser has announced. */
  wake() {
    this.#wakes++;
    this.#reportWakes();
  }

  /**
   * @param {() => void} callback
   * @param {number} milliseconds
   */
  setTimeout(callback, milliseconds) {
    const delay = Math.max(0, Math.min(milliseconds, maxTimerMs));
    // Polling alone is not enough, because background tabs may run repeating timers only once a minute.
    const id = this.#env.setTimeout(() => this.#fire(timeout), delay);
    /** @type {Timeout} */
    const timeout = { id, deadline: this.now() + delay, callback };
    this.#timeouts.add(timeout);
    this.#pollId ??= this.#env.setTimeout(() => this.#poll(), pollMs);
    return timeout;
  }

  /** @param {Timeout} timeout */
  clearTimeout(timeout) {
    this.#env.clearTimeout(timeout.id);
    this.#timeouts.delete(timeout);
    if (this.#timeouts.size === 0) {
      this.now(); // counts a wake that no poll has seen yet
      this.#env.clearTimeout(this.#pollId);
      this.#pollId = undefined;
    }
  }

  #poll() {
    this.#pollId = this.#env.setTimeout(() => this.#poll(), pollMs);
    this.#reportWakes();
    const now = this.now();
    [...this.#timeouts].filter(({ deadline }) => deadline <= now).forEach((timeout) => this.#fire(timeout));
  }

  /** @param {Timeout} timeout */
  #fire(timeout) {
    this.#reportWakes();
    if (this.#timeouts.has(timeout)) {
      this.clearTimeout(timeout);
      timeout.callback();
    }
  }

  #reportWakes() {
    const wakes = this.countWakes();
    for (const [listener, seen] of this.#listeners) {
      if (seen < wakes) {
        this.#listeners.set(listener, wakes);
        listener();
      }
    }
  }
}
