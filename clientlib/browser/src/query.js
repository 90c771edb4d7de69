import { Backoff, notify, onAbort, Timer, withTimeout } from './async.js';
import { Clock } from './clock.js';
import { FanfareError, readResult } from './errors.js';
import { checkQueryOptions, toStream } from './options.js';
import { statesByPriority, StatusTracker } from './status.js';

/** @import { LiveQuery, LiveQueryOptions, QueryState, Stream, Streams } from '../fanfare.js' */
/** @import { SubscribeOptions, Subscription } from '../fanfare.js' */
/** @import { Env } from './types.js' */

// How long the first fetch waits for the subscriptions, so that a page loads while Fanfare is down.
const firstFetchMs = 300;

/** Fetches a result again whenever its streams say that it may be out of date. Applications see only `handle`. */
export class Query {
  /** @type {LiveQuery<any>} */
  handle;
  #env;
  #clock;
  #fetch;
  #options;
  #subscribe;
  #onFetched;
  #controller = new AbortController();
  #trackers;
  // The streams that the first fetch waits for; undefined once that wait is over.
  /** @type {Set<StatusTracker> | undefined} */
  #unanswered;
  // True if the result may lack a change, and no fetch has started since.
  #dirty = true;
  /** @type {AbortController | undefined} */
  #running;
  // Starts the next fetch.
  #timer;
  // The earliest time for the next fetch, unless refetch() asks for it.
  #notBefore = 0;
  /**
   * Resolves the promises of refetch(). Each call aborts the running fetch, so the next fetch
   * to finish has started after all of them.
   * @type {(() => void)[]}
   */
  #waiters = [];
  #backoff;
  /** @type {{ data: unknown } | undefined} */
  #result;
  /** @type {Error | undefined} */
  #error;
  /** @type {QueryState<any>} */
  #state;

  /**
   * @param {Env} env
   * @param {Streams} streams
   * @param {(request: { signal: AbortSignal }) => unknown} fetch
   * @param {LiveQueryOptions<any>} options
   * @param {AbortSignal} clientSignal
   * @param {(stream: Stream, options: SubscribeOptions) => Subscription} subscribe
   * @param {(start: number, error?: Error) => void} onFetched
   */
  constructor(env, streams, fetch, options, clientSignal, subscribe, onFetched) {
    const names = [streams].flat().map(toStream);
    this.#env = env;
    this.#clock = Clock.of(env);
    this.#fetch = fetch;
    this.#options = checkQueryOptions(fetch, options);
    this.#subscribe = subscribe;
    this.#onFetched = onFetched;
    this.#timer = new Timer(env);
    this.#backoff = new Backoff(env);
    this.#trackers = names.map(() => new StatusTracker());
    this.#unanswered = new Set(this.#trackers);
    this.#state = this.#currentState();
    const query = this;
    this.handle = {
      get state() {
        return query.#state;
      },
      refetch: () => this.#refetchAndWait(),
      reset: () => this.#reset(),
      close: () => this.#controller.abort(),
    };
    const { signal } = this.#controller;
    this.#timer.set(names.length > 0 ? firstFetchMs : 0, () => this.#run());
    names.forEach((stream, i) => this.#follow(stream, this.#trackers[i]));
    onAbort([signal], () => {
      this.#cancel();
      this.#resolveWaiters();
    });
    onAbort([signal], onAbort([options.signal], this.handle.close));
    // No callback may run before the application has the handle.
    queueMicrotask(() => {
      const stopListening = onAbort([clientSignal], () => this.#handleClientEnd(clientSignal.reason));
      onAbort([signal], stopListening);
    });
  }

  /**
   * @param {Stream} stream
   * @param {StatusTracker} tracker
   */
  #follow(stream, tracker) {
    let closed = false;
    this.#subscribe(stream, {
      from: 'live',
      waitForCapacity: true,
      signal: this.#controller.signal,
      onsubscribed: ({ resumed }) => {
        // A resumed subscription replays the frames that it missed.
        if (!resumed) {
          this.#markDirty();
        }
        this.#handleAnswer(tracker);
      },
      onframe: () => this.#markDirty(),
      ongap: () => this.#markDirty(),
      onclosed: ({ sealed }) => {
        closed = true;
        this.#markDirty();
        if (sealed) {
          const message = `stream ${JSON.stringify(stream)} is sealed, so the result is no longer kept current`;
          const error = new FanfareError(message, { code: 'FAILED_PRECONDITION', reason: 'STREAM_SEALED' });
          tracker.update({ state: 'ended', error });
          this.#report();
        } else {
          this.#follow(stream, tracker);
        }
      },
      onstatus: (status) => {
        if (!closed) {
          tracker.update(status);
          if (tracker.denied) {
            this.#dropResult();
          }
          this.#report();
        }
      },
      onerror: (error) => {
        // A watch often has no onchange, and its page would look current.
        if (!this.#options.onchange) {
          this.#env.warn('fanfare: subscription failed:', stream, error);
        }
      },
    });
  }

  /** @param {StatusTracker} tracker */
  #handleAnswer(tracker) {
    if (this.#unanswered?.delete(tracker) && this.#unanswered.size === 0) {
      this.#refetch();
    }
  }

  /**
   * A client that has failed does not stop the query, because the application's API may still work.
   * @param {FanfareError} error
   */
  #handleClientEnd(error) {
    if (error.code === 'CANCELLED') {
      this.#error = error;
      this.#trackers.forEach((tracker) => tracker.update({ state: 'ended' }));
      this.#result ??= { data: undefined };
      this.#report();
      this.#controller.abort();
    }
  }

  #markDirty() {
    this.#dirty = true;
    this.#schedule();
  }

  #schedule() {
    if (this.#dirty && !this.#running && !this.#timer.pending && !this.#controller.signal.aborted) {
      const delay = Math.max(this.#env.random() * this.#options.jitter, this.#notBefore - this.#clock.now());
      this.#timer.set(delay, () => this.#run());
    }
  }

  // Starts a fetch without the usual waits. The calls of one tick share it.
  #refetch() {
    this.#cancel();
    const request = (this.#running = new AbortController());
    queueMicrotask(() => request.signal.aborted || this.#controller.signal.aborted || this.#run(request));
  }

  /** @returns {Promise<void>} */
  #refetchAndWait() {
    if (this.#controller.signal.aborted) {
      return Promise.resolve();
    }
    return new Promise((resolve) => {
      this.#waiters.push(resolve);
      this.#refetch();
    });
  }

  #reset() {
    if (this.#controller.signal.aborted) {
      this.#state = Object.freeze({ ...this.#state, data: undefined });
      return;
    }
    this.#result = this.#error = undefined;
    this.#refetch();
    this.#report();
  }

  #dropResult() {
    this.#cancel();
    [this.#result, this.#error, this.#dirty] = [{ data: undefined }, undefined, false];
    this.#resolveWaiters();
  }

  #resolveWaiters() {
    this.#waiters.splice(0).forEach((resolve) => resolve());
  }

  #cancel() {
    this.#timer.clear();
    this.#running?.abort();
    this.#running = undefined;
  }

  async #run(request = new AbortController()) {
    this.#running = request;
    this.#unanswered = undefined;
    // The mark is cleared first, because the fetch may miss a change that is signaled while it runs.
    this.#dirty = false;
    const [start, wakes] = [this.#clock.now(), this.#clock.countWakes()];
    let data, error;
    try {
      data = await withTimeout(this.#env, 'query', request.signal, async (signal) =>
        readResult(await this.#fetch({ signal })),
      );
    } catch (cause) {
      error = cause instanceof Error ? cause : FanfareError.from(cause);
    }
    if (request.signal.aborted) {
      return;
    }
    // Resting for as long as the fetch took halves the load on an API that has become slow.
    // The duration says nothing about the API if the page was frozen or asleep meanwhile.
    const end = this.#clock.now();
    const rest = this.#clock.countWakes() === wakes ? end - start : 0;
    this.#notBefore = Math.max(start + this.#options.interval, end + rest);
    this.#running = undefined;
    this.#error = error;
    if (this.#trackers.some(({ state }) => state !== 'ended')) {
      this.#onFetched(start, error);
    }
    if (error) {
      const { final, retryIn = 0 } = FanfareError.from(error);
      if (final) {
        this.#result ??= { data: undefined }; // nothing is loading until the next signal
      } else {
        this.#dirty = true;
      }
      this.#notBefore = Math.max(this.#notBefore, end + retryIn + this.#backoff.next());
    } else {
      this.#result = { data };
      this.#backoff.reset();
    }
    this.#schedule();
    // The waiters continue after the report. A refetch() from within onchange must wait for another fetch.
    this.#resolveWaiters();
    this.#report();
  }

  /** @returns {QueryState<any>} */
  #currentState() {
    const status = statesByPriority.find((state) => this.#trackers.some((tracker) => tracker.state === state));
    const error =
      this.#trackers.find((tracker) => tracker.accessError)?.error ??
      this.#error ??
      this.#trackers.find((tracker) => tracker.error)?.error;
    return Object.freeze({ data: this.#result?.data, loading: !this.#result, status: status ?? 'idle', error });
  }

  #report() {
    const [previous, next] = [this.#state, this.#currentState()];
    const fields = /** @type {const} */ (['data', 'loading', 'status', 'error']);
    if (!this.#controller.signal.aborted && fields.some((field) => next[field] !== previous[field])) {
      this.#state = next;
      notify(this.#env, this.#options.onchange, next);
    }
  }
}
