// Live maps: the newest frame of every stream under a prefix.

import { notify, onAbort, Timer } from './async.js';
import { errorFromEvent } from './errors.js';
import { Follower } from './follower.js';
import { Frame } from './frame.js';
import { ImmutableMap } from './immutable-map.js';
import { checkKeys, findInvalidField, prefixToStream } from './options.js';
import { statuses, StatusTracker } from './status.js';

/** @import { Live, LiveMapOptions, MapState, Prefix, Stream, SubscriptionStatus } from '../fanfare.js' */
/** @import { Link } from './link.js' */
/** @import { Entry, Env, EventBody } from './types.js' */

// A map reports the changes of this period together, so that a page renders once for them.
const batchMs = 16;

// A map stays open for this long while a replacement connection sends its set again.
const handOverMs = 2_000;

/** @type {ImmutableMap<MapEntry>} */
const noEntries = new ImmutableMap();

/** @type {MapState<any>} */
const initialState = Object.freeze({ data: noEntries, loading: true, status: 'connecting' });

/** A client's live maps. Those of one prefix share a watcher. */
export class LiveMaps {
  #env;
  #link;
  /** @type {Map<string, Watcher>} */
  #watchers = new Map();

  /**
   * @param {Env} env
   * @param {Link} link
   */
  constructor(env, link) {
    this.#env = env;
    this.#link = link;
  }

  /**
   * @param {Prefix} prefix
   * @param {LiveMapOptions<any>} options
   * @returns {Live<MapState<any>>}
   */
  open(prefix, options) {
    checkKeys('options', options, { onchange: true, signal: true });
    const watcher = this.#watcherOf(prefixToStream(prefix));
    let state = initialState;
    const update = () => {
      if (state !== watcher.state && watcher.listeners.has(update)) {
        state = watcher.state;
        notify(this.#env, options.onchange, state);
      }
    };
    const controller = new AbortController();
    const close = () => controller.abort();
    watcher.listeners.add(update);
    onAbort([controller.signal], () => {
      watcher.listeners.delete(update);
      // A component that replaces another in the same tick takes over its watcher.
      queueMicrotask(() => watcher.listeners.size === 0 && this.#remove(watcher));
    });
    onAbort([controller.signal], onAbort([options.signal], close));
    // No callback may run before the application has the handle.
    queueMicrotask(update);
    return {
      get state() {
        return state;
      },
      close,
    };
  }

  /** @param {Stream} stream */
  #watcherOf(stream) {
    const key = JSON.stringify(stream);
    let watcher = this.#watchers.get(key);
    if (!watcher || watcher.ended) {
      watcher = new Watcher(this.#env, stream, () => this.#link.queueReconcile());
      this.#watchers.set(key, watcher);
      this.#link.add(watcher);
    }
    return watcher;
  }

  /** @param {Watcher} watcher */
  #remove(watcher) {
    watcher.end();
    const key = JSON.stringify(watcher.stream);
    if (this.#watchers.get(key) === watcher) {
      this.#watchers.delete(key);
    }
  }
}

/** The copy of one prefix, which is the scope of `stream`. */
export class Watcher extends Follower {
  state = initialState;
  /** @type {Set<() => void>} */
  listeners = new Set();
  #data = noEntries;
  #loading = true;
  /**
   * The changes that #data lacks.
   * @type {Map<string, MapEntry | undefined>}
   */
  #changes = new Map();
  /**
   * The set that a new connection has sent so far; undefined once it is complete.
   * @type {Map<string, MapEntry | undefined> | undefined}
   */
  #incoming;
  #tracker = new StatusTracker();
  #batchTimer;
  #handOverTimer;
  #warn;

  /**
   * @param {Env} env
   * @param {Stream} stream
   * @param {() => void} onChange
   */
  constructor(env, stream, onChange) {
    super(env, stream, onChange, (status) => this.#handleStatus(status));
    this.invalid = findInvalidField({ stream }, 'prefix');
    this.#batchTimer = new Timer(env);
    this.#handOverTimer = new Timer(env);
    this.#warn = env.warn;
  }

  /** Records that the connection has been closed in favor of a new one. */
  expectSet() {
    if (this.entry && !this.#handOverTimer.pending) {
      this.#handOverTimer.set(handOverMs, () => this.setStatus(statuses.connecting));
    }
  }

  detach() {
    this.#incoming = undefined;
    this.#handOverTimer.clear();
    super.detach();
  }

  /**
   * @param {Entry} entry
   * @param {string} type
   * @param {EventBody} body
   */
  receive(entry, type, body) {
    if (this.ended) {
      return;
    }
    switch (type) {
      case 'fanfare.subscribed':
        if (!this.entry) {
          this.setStatus(statuses.connecting);
        }
        this.attach(entry);
        this.#incoming = new Map();
        break;
      case 'message':
        this.#set(body.stream.scope, new MapEntry(body));
        break;
      case 'fanfare.removed':
        this.#set(body.stream.scope, undefined);
        break;
      case 'fanfare.synced':
        this.#swapInSet();
        break;
      case 'fanfare.status':
        if (!this.#incoming) {
          this.setStatus(body.listening ? statuses.open : statuses.notListening);
        }
        break;
      case 'fanfare.error':
        if (body.retry_in_ms === undefined) {
          this.end(errorFromEvent(body));
        } else {
          this.retry(errorFromEvent(body));
        }
        break;
    }
  }

  /**
   * @param {string} scope
   * @param {MapEntry | undefined} entry
   */
  #set(scope, entry) {
    // An unchanged entry keeps its identity, and thus its parsed value.
    const known = this.#data.get(scope);
    (this.#incoming ?? this.#changes).set(scope, known?.position === entry?.position ? known : entry);
    if (!this.#incoming) {
      this.#queueReport();
    }
  }

  #swapInSet() {
    if (!this.#incoming) {
      return;
    }
    this.#changes = this.#incoming;
    this.#incoming = undefined;
    this.#data.forEach((_, scope) => this.#changes.has(scope) || this.#changes.set(scope, undefined));
    if (this.#loading && this.#changes.size === 0 && this.stream.scope.endsWith('*')) {
      this.#warn(`fanfare: the prefix ${JSON.stringify(this.stream.scope)} has no streams; omit the "*" of a pattern`);
    }
    this.#loading = false;
    this.#handOverTimer.clear();
    this.backoff.reset();
    this.setStatus(statuses.open);
    this.#queueReport();
  }

  /** @param {SubscriptionStatus} status */
  #handleStatus(status) {
    this.#tracker.update(status);
    if (this.#tracker.denied) {
      this.#data = noEntries;
      this.#changes.clear();
    }
    if (this.ended) {
      this.#loading = false;
      this.#report();
    } else {
      this.#queueReport();
    }
  }

  #queueReport() {
    if (!this.#batchTimer.pending && !this.ended) {
      this.#batchTimer.set(batchMs, () => this.#report());
    }
  }

  #report() {
    this.#batchTimer.clear();
    const data = (this.#data = ImmutableMap.change(this.#data, this.#changes));
    this.#changes.clear();
    const [{ state: status, error }, loading, old] = [this.#tracker, this.#loading, this.state];
    if (data !== old.data || loading !== old.loading || status !== old.status || error !== old.error) {
      this.state = Object.freeze({ data, loading, status, ...(error && { error }) });
      [...this.listeners].forEach((listener) => listener());
    }
  }
}

/** A stream's newest frame. */
class MapEntry extends Frame {
  /** @type {{ value?: unknown } | undefined} */
  #parsed;

  /** @param {EventBody} body */
  constructor(body) {
    super(body);
    this.sequence = Number(body.position.split('-')[1]);
    this.streamEpoch = body.stream_epoch;
  }

  get value() {
    try {
      this.#parsed ??= { value: this.json() };
    } catch {
      this.#parsed = {};
    }
    return this.#parsed.value;
  }
}
