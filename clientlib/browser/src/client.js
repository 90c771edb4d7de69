import { Backoff, notify, Timer } from './async.js';
import { Connection } from './connection.js';
import { Credentials } from './credentials.js';
import { browser } from './env.js';
import { checkResult, FanfareError, isFatal } from './errors.js';
import {
  checkClientOptions,
  checkKeys,
  checkPresenceOptions,
  checkQueryOptions,
  presencePrefix,
  toStream,
} from './options.js';
import { PageMonitor } from './page.js';
import { publish, PublishQueue } from './publish.js';
import { Query } from './query.js';
import { planEntries, resumeHeaders, withStarts } from './request.js';
import { newStatus, statuses } from './status.js';
import { Subscriber } from './subscriber.js';
import { LiveView, memberSource, rowSource } from './view.js';

/** @import { ClientOptions, ClientStatus, FrameInput, LiveQueryOptions, LiveRowsOptions } from '../fanfare.js' */
/** @import { PresenceOptions, PublishOptions, Stream, StreamName, Streams } from '../fanfare.js' */
/** @import { SubscribeOptions, Subscription, SubscriptionStatus, WatchOptions } from '../fanfare.js' */
/** @import { Credential, Entry, EventBody, Source, ViewOptions } from './types.js' */

// A replaced connection may still have ephemeral frames in flight. It is read for overlapMs
// after its replacement has caught up, or for maxDrainMs if the replacement does not.
const [overlapMs, maxDrainMs] = [250, 5_000];

// The longest random wait before a reconnect when the network returns, which it may do for many pages at once.
const onlineJitterMs = 1_000;

/**
 * Carries all subscriptions over one connection.
 *
 * A connection's streams are fixed, so the client replaces it to change them or to renew
 * its credential. The replacement (#next) takes over from #current once it has started,
 * and the old connection (#draining) then delivers only its remaining ephemeral frames.
 * #next and #draining never exist together.
 */
export class Client {
  #env;
  #options;
  #credentials;
  #publishQueue;
  /** @type {PageMonitor | undefined} */
  #page;
  /** @type {Set<Subscriber>} */
  #subscribers = new Set();
  /** @type {Connection | undefined} */
  #current;
  /** @type {Connection | undefined} */
  #next;
  /** @type {Connection | undefined} */
  #draining;
  /** @type {ClientStatus} */
  #status = statuses.idle;
  #backoff;
  #retryTimer;
  /**
   * The status to report while #retryTimer is pending.
   * @type {SubscriptionStatus}
   */
  #retryStatus = statuses.waiting;
  // True if the latest attempt got a 401. A second one in a row stops the client.
  #rejected = false;
  #reconcileQueued = false;
  // Aborted when the client ends. The reason is the error for further calls.
  #lifetime = new AbortController();

  /**
   * `env` is for tests.
   * @param {ClientOptions} options
   */
  constructor(options = {}, env = browser) {
    this.#env = env;
    this.#options = checkClientOptions(options);
    this.#credentials = new Credentials(env, options, this.#lifetime.signal, (error) => this.#finish(error));
    this.#publishQueue = new PublishQueue(env);
    this.#backoff = new Backoff(env);
    this.#retryTimer = new Timer(env);
  }

  // Keeps Vue from wrapping instances in a Proxy, which cannot access private fields.
  get [Symbol.toStringTag]() {
    return 'Client';
  }

  get status() {
    return this.#status;
  }

  close() {
    this.#finish();
  }

  /**
   * @param {StreamName} stream
   * @param {SubscribeOptions} options
   * @returns {Subscription}
   */
  subscribe(stream, options = {}) {
    const subscriber = new Subscriber(this.#env, stream, options, () => this.#queueReconcile());
    subscriber.priorCredentials = this.#credentials.requests;
    this.#subscribers.add(subscriber);
    this.#queueReconcile();
    return subscriber.handle;
  }

  /**
   * @param {FrameInput} frame
   * @param {PublishOptions} options
   */
  publish(frame, options = {}) {
    return publish(this.#env, this.#credentials, this.#publishQueue, frame, options, this.#lifetime.signal);
  }

  /**
   * @param {Streams} streams
   * @param {(request: { signal: AbortSignal }) => unknown} refresh
   * @param {WatchOptions} options
   */
  watch(streams, refresh, options = {}) {
    checkQueryOptions(refresh, options);
    return this.liveQuery(streams, async (request) => checkResult(await refresh(request)), options);
  }

  /**
   * @param {Streams} streams
   * @param {(request: { signal: AbortSignal }) => unknown} fetch
   * @param {LiveQueryOptions<any>} options
   */
  liveQuery(streams, fetch, options = {}) {
    return new Query(this.#env, streams, fetch, options, this.#lifetime.signal, this.subscribe.bind(this)).handle;
  }

  /**
   * @param {StreamName} stream
   * @param {LiveRowsOptions<any>} options
   */
  liveRows(stream, options) {
    checkKeys('options', options, { snapshot: true, key: true, onchange: true, signal: true });
    const name = toStream(stream);
    return this.#follow(name, rowSource(name, options), options).handle;
  }

  /**
   * @param {StreamName} room
   * @param {PresenceOptions} options
   */
  presence(room, options = {}) {
    const { member } = checkPresenceOptions(options);
    const { channel, scope } = toStream(room);
    const stream = { channel: presencePrefix + channel, scope };
    const view = this.#follow(stream, memberSource(this.#env, this.#credentials, stream), options);
    // The join is a separate subscription, so that it outlasts the view's reloads and a
    // full room can still be watched.
    /** @type {Subscription | undefined} */
    let membership;
    /** @param {string | undefined} join */
    const update = (join) => {
      membership?.close();
      view.setJoinError(undefined);
      if (join !== undefined) {
        membership = this.subscribe(stream, {
          from: 'live',
          join,
          member,
          waitForCapacity: true,
          signal: view.signal,
          onclosed: () => update(join),
          onstatus: ({ state, error }) => (error || state === 'open') && view.setJoinError(error),
        });
      }
    };
    update(options.join);
    return Object.assign(view.handle, { update });
  }

  /**
   * @param {Stream} stream
   * @param {Source} source
   * @param {ViewOptions} options
   */
  #follow(stream, source, options) {
    return new LiveView(this.#env, source, options, this.#lifetime.signal, (callbacks) =>
      this.subscribe(stream, callbacks),
    );
  }

  // Batches the changes of one tick, and keeps callbacks from reentering #reconcile.
  #queueReconcile() {
    if (!this.#reconcileQueued) {
      this.#reconcileQueued = true;
      queueMicrotask(() => {
        this.#reconcileQueued = false;
        this.#reconcile();
      });
    }
  }

  // Brings the connections and statuses in line with the subscribers and the page.
  #reconcile() {
    const { aborted, reason } = this.#lifetime.signal;
    for (const subscriber of this.#subscribers) {
      if (aborted || subscriber.invalid) {
        subscriber.end(subscriber.invalid ?? reason);
      }
      if (subscriber.ended) {
        this.#subscribers.delete(subscriber);
        this.#subscribers.forEach((other) => (other.awaitsCapacity = false));
      }
    }
    if (this.#lifetime.signal.aborted) {
      return;
    }
    if (this.#subscribers.size === 0) {
      this.#suspend(statuses.idle);
      return;
    }
    this.#page ??= new PageMonitor(
      this.#env,
      this.#options,
      this.#lifetime.signal,
      () => this.#handlePageChange(),
      () => this.#handleOnline(),
    );
    if (this.#page.paused) {
      this.#suspend(statuses.paused);
      return;
    }
    if (this.#current?.entries.every(({ ended }) => ended)) {
      this.#dropCurrent();
    }
    this.#checkDrain();
    if (!this.#next && !this.#draining && !this.#retryTimer.pending && this.#needsConnection()) {
      this.#connect();
    }
    this.#report(
      this.#retryTimer.pending
        ? this.#retryStatus
        : this.#next || this.#current
          ? statuses.connecting
          : statuses.waiting,
    );
  }

  #needsConnection() {
    /** @param {Entry} entry */
    const isUnused = (entry) => !entry.ended && !entry.subscribers.some((subscriber) => subscriber.entry === entry);
    return (
      [...this.#subscribers].some(({ needsConnection }) => needsConnection) ||
      this.#current?.expiring ||
      this.#current?.entries.some(isUnused)
    );
  }

  /**
   * Reports the status of whatever is not connected.
   * @param {ClientStatus} status
   */
  #report(status) {
    const subscribers = [...this.#subscribers];
    // The status is idle only if there are no subscribers.
    const pending = /** @type {SubscriptionStatus} */ (status);
    subscribers.forEach((subscriber) => subscriber.needsConnection && subscriber.setStatus(pending));
    if (this.#current) {
      status = subscribers.every(({ handle }) => handle.status.listening) ? statuses.open : statuses.notListening;
    }
    if (status !== this.#status && !this.#lifetime.signal.aborted) {
      this.#status = status;
      notify(this.#env, this.#options.onstatus, status);
    }
  }

  // After any change of the page or the network, retrying at once is worthwhile, and the
  // connections may have died unnoticed.
  #handlePageChange() {
    this.#retryTimer.clear();
    [this.#current, this.#next].forEach((connection) => connection?.expectHeartbeat());
    this.#queueReconcile();
  }

  #handleOnline() {
    const delay = this.#env.random() * onlineJitterMs;
    [this.#current, this.#next].forEach((connection) => connection?.abandon(delay));
    this.#handlePageChange();
  }

  async #connect() {
    const connection = new Connection(this.#env, this.#options.idleTimeout, {
      start: () => this.#promote(connection),
      event: (entry, type, body) => this.#dispatch(connection, entry, type, body),
      expiring: () => this.#renew(connection),
    });
    this.#next = connection;
    try {
      const credential = await this.#credentials.get();
      connection.signal.throwIfAborted();
      const { entries, member } = planEntries(this.#subscribers);
      if (entries.length === 0) {
        this.#dropNext();
        return;
      }
      const url = await this.#eventsURL(credential, entries, member);
      await connection.read(
        credential,
        entries,
        withStarts(url, entries),
        // Service workers use the Accept header to leave event streams alone.
        this.#credentials.readInit(credential, { Accept: 'text/event-stream', ...resumeHeaders(entries) }),
      );
    } catch (error) {
      if (!connection.signal.aborted) {
        this.#handleFailure(connection, FanfareError.from(error));
      }
    } finally {
      this.#queueReconcile();
    }
  }

  /**
   * One signature covers all streams. If it is refused, each stream is tried alone, so that
   * the next connection can do without the forbidden ones.
   * @param {Credential} credential
   * @param {Entry[]} entries
   * @param {string | undefined} member
   */
  async #eventsURL(credential, entries, member) {
    try {
      return await this.#credentials.eventsURL(credential, entries, member);
    } catch (error) {
      if (error.status !== 403) {
        throw error;
      }
      /** @type {(entry: Entry) => (cause: FanfareError) => void} */
      const endIfDenied = (entry) => (cause) =>
        cause.status === 403 && entry.subscribers.forEach((subscriber) => subscriber.end(cause));
      await Promise.all(
        entries.map((entry) => this.#credentials.eventsURL(credential, [entry]).catch(endIfDenied(entry))),
      );
      throw new FanfareError(error.message); // not final
    }
  }

  /** @param {Connection} connection */
  #promote(connection) {
    [this.#draining, this.#current, this.#next] = [this.#current, connection, undefined];
    this.#draining?.closeTimer.set(maxDrainMs, () => this.#endDrain());
    this.#credentials.accepted = true;
    this.#backoff.reset();
    this.#rejected = false;
  }

  /**
   * @param {Connection} connection
   * @param {Entry} entry
   * @param {string} type
   * @param {EventBody} body
   */
  #dispatch(connection, entry, type, body) {
    const ephemeral = body.ephemeral || body.reason === 'EPHEMERAL_MAYBE_MISSED';
    if (connection === this.#draining && !ephemeral) {
      return;
    }
    if (type === 'fanfare.gap' && !ephemeral) {
      this.#dropNext(); // it would resume from before the gap
    }
    const denied = type === 'fanfare.error' && body.reason === 'PERMISSION_DENIED';
    for (const subscriber of entry.subscribers) {
      if (
        denied &&
        !subscriber.ended &&
        this.#credentials.discardIfOlder(connection.credential, subscriber.priorCredentials)
      ) {
        subscriber.detach();
      } else {
        subscriber.receive(entry, type, body, Boolean(this.#next ?? this.#draining));
      }
    }
    if (type !== 'message') {
      this.#queueReconcile();
    }
  }

  // The subscribers that have moved from the draining connection to the current one.
  get #moved() {
    return this.#draining?.entries.flatMap(({ subscribers }) => subscribers).filter(({ entry }) => entry) ?? [];
  }

  #checkDrain() {
    const moved = this.#moved;
    if (!this.#draining || moved.length === 0) {
      this.#endDrain();
    } else if (!this.#draining.overtaken && moved.every(({ entry }) => entry?.caughtUp)) {
      this.#draining.overtaken = true;
      this.#draining.closeTimer.set(overlapMs, () => this.#endOrExtendDrain());
    }
  }

  // The replacement may have delivered an ephemeral frame just now, a moment before the old
  // connection does. That is no sign of a lag unless it lasts for another overlapMs.
  #endOrExtendDrain() {
    if (this.#moved.filter((subscriber) => subscriber.expectRepeats()).length > 0) {
      this.#draining?.closeTimer.set(overlapMs, () => this.#endDrain(true));
    } else {
      this.#endDrain(true);
    }
  }

  /** @param {boolean} complete whether the old connection was read for as long as planned */
  #endDrain(complete = false) {
    if (this.#draining) {
      const [moved, suspect] = [this.#moved, !complete || this.#draining.suspect];
      this.#draining.close();
      this.#draining = undefined;
      moved.forEach((subscriber) => subscriber.endOverlap(suspect));
      this.#queueReconcile();
    }
  }

  /**
   * The old credential stays in use until there is a new one.
   * @param {Connection} connection
   */
  async #renew(connection) {
    while (!connection.expiring && !connection.signal.aborted) {
      try {
        await this.#credentials.renew(connection.credential);
        connection.expiring = true;
        this.#queueReconcile();
      } catch {
        // Credentials backs off before it calls the token callback again.
      }
    }
  }

  /**
   * @param {Connection} connection
   * @param {FanfareError} error
   */
  #handleFailure(connection, error) {
    if (connection === this.#draining) {
      this.#endDrain();
      return;
    }
    if (error.status === 401 || error.reason === 'TOKEN_EXPIRED') {
      this.#credentials.reject(connection.credential, error.retryIn);
    }
    if (connection === this.#current) {
      this.#dropCurrent();
    } else {
      this.#dropNext();
    }
    // A 401 with a retry time follows a revocation, and a later token may be accepted.
    const rejected = error.status === 401 && error.retryIn === undefined && !this.#current;
    const fatal = isFatal(error, this.#credentials.accepted);
    const permanent = error.status === 401 ? rejected && this.#rejected : fatal && !this.#current;
    this.#rejected = rejected;
    if (permanent) {
      this.#finish(error);
    } else if (!this.#next) {
      const retryIn = Math.round((error.retryIn ?? connection.retryIn) + this.#backoff.next());
      this.#retryStatus = newStatus('waiting', { error, retryIn });
      this.#retryTimer.set(retryIn, () => this.#queueReconcile());
    }
  }

  #dropNext() {
    this.#next?.close();
    this.#next = undefined;
  }

  #dropCurrent() {
    this.#current?.close();
    this.#current = undefined;
    this.#subscribers.forEach((subscriber) => subscriber.entry && subscriber.detach());
    this.#endDrain();
  }

  /**
   * Closes all connections and forgets earlier failures.
   * @param {ClientStatus} status
   */
  #suspend(status) {
    this.#dropNext();
    this.#dropCurrent();
    this.#retryTimer.clear();
    this.#backoff.reset();
    this.#rejected = false;
    this.#subscribers.forEach((subscriber) => subscriber.detach());
    this.#report(status);
  }

  /** @param {FanfareError} [error] */
  #finish(error) {
    if (this.#lifetime.signal.aborted) {
      return;
    }
    this.#status = newStatus('ended', error && { error });
    this.#lifetime.abort(error ?? new FanfareError('the client is closed', { code: 'CANCELLED' }));
    [...this.#subscribers].forEach((subscriber) => subscriber.end(error));
    this.#suspend(this.#status);
    notify(this.#env, this.#options.onstatus, this.#status);
    if (error) {
      notify(this.#env, this.#options.onerror, error);
    }
  }
}
