import { Backoff, Timer } from './async.js';
import { newStatus, statuses } from './status.js';

/** @import { Stream, SubscriptionStatus } from '../fanfare.js' */
/** @import { FanfareError } from './errors.js' */
/** @import { Position } from './frame.js' */
/** @import { Entry, Env, EventBody } from './types.js' */

/** What a link needs to know of a subscription or a watch. It outlasts connections. */
export class Follower {
  stream;
  /** @type {string | undefined} */
  join;
  /** @type {string | undefined} */
  member;
  /** @type {Position | undefined} */
  position;
  /**
   * The error to end with if the server would reject the stream, join or member.
   * @type {FanfareError | undefined}
   */
  invalid;
  /**
   * The entry that serves this follower, if any.
   * @type {Entry | undefined}
   */
  entry;
  /** The number of credentials that were requested before this follower began. */
  priorCredentials = 0;
  waitForCapacity = true;
  /** True from a refusal for the client's limits until a request has room for this follower. */
  refused = false;
  /** True from such a refusal until another follower ends. */
  awaitsCapacity = false;
  ended = false;
  backoff;
  #onChange;
  #onStatus;
  /** @type {SubscriptionStatus | undefined} */
  #status;
  /**
   * The status that applies unless the connection's heartbeat is overdue.
   * @type {SubscriptionStatus}
   */
  #ownStatus = statuses.connecting;
  #overdue = false;
  #retryTimer;

  /**
   * @param {Env} env
   * @param {Stream} stream
   * @param {() => void} onChange called when the link may have to replace its connection
   * @param {(status: SubscriptionStatus) => void} onStatus
   */
  constructor(env, stream, onChange, onStatus) {
    this.stream = stream;
    this.#onChange = onChange;
    this.#onStatus = onStatus;
    // Each retry replaces the connection of all followers, so retries are less frequent.
    this.backoff = new Backoff(env, 1_000, 30_000);
    this.#retryTimer = new Timer(env);
  }

  /**
   * The start parameter for the next connection.
   * @returns {Entry['start']}
   */
  get start() {
    return {};
  }

  /** @returns {SubscriptionStatus} */
  get status() {
    return this.#status ?? (this.ended ? statuses.ended : statuses.connecting);
  }

  get needsConnection() {
    return !this.ended && !this.entry && !this.#retryTimer.pending && !this.awaitsCapacity;
  }

  /** @param {SubscriptionStatus} status */
  setStatus(status) {
    this.#ownStatus = status;
    if (this.#overdue) {
      status = statuses.waiting;
    }
    if (status !== this.#status && !this.ended) {
      this.#status = status;
      this.#onStatus(status);
    }
  }

  /** @param {boolean} overdue whether the connection has missed a heartbeat */
  setOverdue(overdue) {
    if (this.entry) {
      this.#overdue = overdue;
      this.setStatus(this.#ownStatus);
    }
  }

  /**
   * Handles an event. `overlap` is true while the link has two connections.
   * @abstract
   * @type {(entry: Entry, type: string, body: EventBody, overlap: boolean) => void}
   */
  receive() {}

  /**
   * Handles a request that has no room for this follower.
   * @param {FanfareError} error
   */
  refuse(error) {
    if (this.waitForCapacity) {
      this.refused = this.awaitsCapacity = true;
      this.detach();
      this.setStatus(newStatus('waiting', { error }));
    } else {
      this.end(error);
    }
  }

  /** @param {Entry} entry */
  attach(entry) {
    this.entry = entry;
    this.#overdue = false;
    this.#retryTimer.clear();
  }

  /** Records that delivery has been interrupted. */
  detach() {
    this.entry = undefined;
    this.#overdue = false;
    this.#retryTimer.clear();
  }

  /** @param {FanfareError} error */
  retry(error) {
    const retryIn = Math.round((error.retryIn ?? 0) + this.backoff.next());
    this.detach();
    this.#retryTimer.set(retryIn, this.#onChange);
    this.#onChange();
    this.setStatus(newStatus('waiting', { error, retryIn }));
  }

  /** @param {FanfareError} [error] */
  end(error) {
    if (!this.ended) {
      this.ended = true;
      this.detach();
      this.#onChange();
      this.#status = newStatus('ended', error && { error });
      this.#onStatus(this.#status);
    }
  }
}
