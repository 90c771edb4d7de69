import { notify } from './async.js';
import { Credentials } from './credentials.js';
import { browser } from './env.js';
import { checkResult, FanfareError } from './errors.js';
import { Link } from './link.js';
import { LiveMaps } from './map.js';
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
import { eventsRoute, watchRoute } from './request.js';
import { newStatus, statesByPriority, statuses } from './status.js';
import { Subscriber } from './subscriber.js';
import { LiveView, memberSource, rowSource } from './view.js';

/** @import { ClientOptions, ClientStatus, FrameInput, LiveQueryOptions, LiveRowsOptions } from '../fanfare.js' */
/** @import { LiveMapOptions, Prefix, PresenceOptions, PublishOptions, Stream, StreamName, Streams } from '../fanfare.js' */
/** @import { SubscribeOptions, Subscription, WatchOptions } from '../fanfare.js' */
/** @import { LinkOwner, Source, ViewOptions } from './types.js' */

/** Carries all subscriptions over one connection, and all live maps over another. */
export class Client {
  #env;
  #options;
  #credentials;
  #publishQueue;
  /** @type {PageMonitor | undefined} */
  #page;
  #subscriptions;
  #watches;
  #maps;
  /** @type {ClientStatus} */
  #status = statuses.idle;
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
    /** @type {LinkOwner} */
    const owner = {
      options,
      signal: this.#lifetime.signal,
      page: () => this.#monitorPage(),
      onStatus: () => this.#reportStatus(),
      finish: (error) => this.#finish(error),
    };
    this.#subscriptions = new Link(env, eventsRoute, this.#credentials, owner);
    this.#watches = new Link(env, watchRoute, this.#credentials, owner);
    this.#maps = new LiveMaps(env, this.#watches);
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
    const subscriber = new Subscriber(this.#env, stream, options, () => this.#subscriptions.queueReconcile());
    this.#subscriptions.add(subscriber);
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
    const [subscribe, onFetched] = [this.subscribe.bind(this), this.#subscriptions.interruptions.trackFetches()];
    return new Query(this.#env, streams, fetch, options, this.#lifetime.signal, subscribe, onFetched).handle;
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
   * @param {Prefix} prefix
   * @param {LiveMapOptions<any>} options
   */
  liveMap(prefix, options = {}) {
    return this.#maps.open(prefix, options);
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

  get #links() {
    return [this.#subscriptions, this.#watches];
  }

  #monitorPage() {
    return (this.#page ??= new PageMonitor(
      this.#env,
      this.#options,
      this.#lifetime.signal,
      () => this.#links.forEach((link) => link.handlePageChange()),
      () => this.#links.forEach((link) => link.handleOnline()),
    ));
  }

  // Reports the status of the less healthy link. A link that is only starting interrupts nothing.
  #reportStatus() {
    /** @param {Link} link */
    const health = ({ status: { state, listening }, starting }) =>
      state === 'idle'
        ? Infinity
        : starting
          ? statesByPriority.length
          : statesByPriority.indexOf(state) - (listening ? 0 : 0.5);
    const { status } = this.#links.reduce((worst, link) => (health(link) < health(worst) ? link : worst));
    if (status !== this.#status && !this.#lifetime.signal.aborted) {
      this.#status = status;
      notify(this.#env, this.#options.onstatus, status);
    }
  }

  /** @param {FanfareError} [error] */
  #finish(error) {
    if (this.#lifetime.signal.aborted) {
      return;
    }
    this.#status = newStatus('ended', error && { error });
    this.#lifetime.abort(error ?? new FanfareError('the client is closed', { code: 'CANCELLED' }));
    this.#subscriptions.end(error);
    this.#watches.end(this.#lifetime.signal.reason);
    notify(this.#env, this.#options.onstatus, this.#status);
    if (error) {
      notify(this.#env, this.#options.onerror, error);
    }
  }
}
