// Live rows and presence: a snapshot that frames keep current.

import { Backoff, notify, onAbort, sleep, Timer, withTimeout } from './async.js';
import { Clock } from './clock.js';
import { FanfareError, isFatal, readResult, withSetupHint } from './errors.js';
import { Position } from './frame.js';
import { findInvalidField } from './options.js';
import { StatusTracker } from './status.js';

/** @import { Frame, LiveRowsOptions, Member, Snapshot, Stream } from '../fanfare.js' */
/** @import { SubscribeOptions, Subscription } from '../fanfare.js' */
/** @import { Credentials } from './credentials.js' */
/** @import { Env, Source, ViewOptions } from './types.js' */

// A live view reports the changes of this period together, because each report copies all items.
const batchMs = 16;

// A live view forgets earlier reloads once it has needed none for this long.
const stableViewMs = 10_000;

// A live view reports a reload loop when this many snapshots in a row have led to a gap.
const maxGaps = 3;

/**
 * Loads a snapshot, follows a stream from the snapshot's position, and reloads when the
 * stream no longer suffices. Applications see only `handle`.
 */
export class LiveView {
  handle;
  #env;
  #source;
  #onchange;
  #subscribe;
  #controller = new AbortController();
  /** @type {Readonly<Record<string, any>>} */
  #state;
  /** @type {Map<string, unknown> | undefined} */
  #items;
  #itemsChanged = false;
  /** @type {Error | undefined} */
  #error;
  /** @type {Error | undefined} */
  #joinError;
  /**
   * A fault that a reload does not cure. It outlasts loads, until the view is stable.
   * @type {Error | undefined}
   */
  #streamError;
  #streamErrorTimer;
  #gaps = 0;
  #tracker = new StatusTracker();
  /** @type {Subscription | undefined} */
  #subscription;
  // True from the request for a load until it has finished. Further requests are redundant,
  // because the next subscription repeats whatever the snapshot lacks.
  #loading = true;
  #loadedAt = Infinity;
  #backoff;
  #batchTimer;

  /**
   * @param {Env} env
   * @param {Source} source
   * @param {ViewOptions} options
   * @param {AbortSignal} clientSignal
   * @param {(options: SubscribeOptions) => Subscription} subscribe
   */
  constructor(env, source, { onchange, signal }, clientSignal, subscribe) {
    this.#env = env;
    this.#source = source;
    this.#onchange = onchange;
    this.#subscribe = subscribe;
    this.#backoff = new Backoff(env);
    this.#batchTimer = new Timer(env);
    this.#streamErrorTimer = new Timer(env);
    this.#state = Object.freeze({ [source.field]: Object.freeze([]), loading: true, status: this.#tracker.state });
    const view = this;
    this.handle = {
      get state() {
        return view.#state;
      },
      close: () => this.#close(),
    };
    // No callback may run before the application has the handle.
    queueMicrotask(() => {
      const stopListening = onAbort([clientSignal], () => this.#fail(clientSignal.reason));
      onAbort([this.signal], stopListening);
      this.#load();
    });
    onAbort([this.signal], onAbort([signal], this.handle.close));
  }

  /** Aborted when the view ends. */
  get signal() {
    return this.#controller.signal;
  }

  /** @param {Error | undefined} error */
  setJoinError(error) {
    this.#joinError = error;
    this.#queueReport();
  }

  async #load() {
    try {
      const { items, position } = await withTimeout(this.#env, 'snapshot', this.signal, this.#source.load);
      this.#follow(Position.parse(position).text);
      [this.#items, this.#itemsChanged, this.#error] = [items, true, undefined];
      [this.#loading, this.#loadedAt] = [false, Clock.of(this.#env).now()];
      if (this.#streamError) {
        this.#streamErrorTimer.set(stableViewMs, () => this.#setStreamError(undefined));
      }
      this.#report();
    } catch (error) {
      [this.#loading, this.#loadedAt] = [false, Infinity];
      if (this.#source.isPermanent(error)) {
        this.#fail(error);
      } else {
        this.#reload(error instanceof Error ? error : FanfareError.from(error));
      }
    }
  }

  /**
   * The previous subscription has kept the old items as current as it could until now.
   * @param {string} after
   */
  #follow(after) {
    const previous = this.#subscription;
    this.#subscription = this.#subscribe({
      after,
      waitForCapacity: true,
      signal: this.signal,
      onframe: (frame) => frame.ephemeral || this.#apply(frame),
      ongap: ({ reason }) => reason === 'EPHEMERAL_MAYBE_MISSED' || this.#handleGap(reason),
      onclosed: ({ sealed }) => sealed || this.#reload(),
      onstatus: (status, subscription) => {
        if (subscription === this.#subscription) {
          // A subscription that ends while a reload is due is about to be replaced.
          this.#tracker.update(status.state === 'ended' && this.#loading ? { state: 'connecting' } : status);
          this.#queueReport();
        }
      },
      onerror: (error) => this.#fail(error),
    });
    previous?.close();
  }

  /** @param {string} reason */
  #handleGap(reason) {
    if (this.#loading) {
      return;
    }
    this.#gaps = this.#stable ? 1 : this.#gaps + 1;
    if (this.#gaps >= maxGaps) {
      const message = `reload loop: the stream does not continue from the snapshot's position (${reason}); the snapshot may be of another channel, scope or database, or come from a cache`;
      this.#setStreamError(new FanfareError(message));
    }
    this.#reload();
  }

  get #stable() {
    return Clock.of(this.#env).now() - this.#loadedAt >= stableViewMs;
  }

  /** @param {Error | undefined} error */
  #setStreamError(error) {
    this.#streamError = error;
    this.#streamErrorTimer.clear();
    this.#queueReport();
  }

  /** @param {Frame} frame */
  #apply(frame) {
    try {
      if (this.#items && this.#source.apply(this.#items, frame)) {
        this.#itemsChanged = true;
        this.#queueReport();
      } else {
        this.#reload();
      }
    } catch (error) {
      this.#setStreamError(error);
      this.#reload();
    }
  }

  /** @param {Error & { retryIn?: number }} [error] */
  async #reload(error) {
    if (error) {
      this.#error = error;
      this.#queueReport();
    }
    if (this.#loading || this.signal.aborted) {
      return;
    }
    this.#loading = true;
    if (this.#stable) {
      this.#backoff.reset();
    }
    await sleep(this.#env, (error?.retryIn ?? 0) + this.#backoff.next(), this.signal);
    this.#load();
  }

  #queueReport() {
    if (!this.#batchTimer.pending && !this.signal.aborted) {
      this.#batchTimer.set(batchMs, () => this.#report());
    }
  }

  #report(loading = !this.#items) {
    const { field } = this.#source;
    const error =
      this.#tracker.accessError ?? this.#error ?? this.#streamError ?? this.#tracker.error ?? this.#joinError;
    const status = this.#tracker.state;
    if (
      this.signal.aborted ||
      (!this.#itemsChanged &&
        error === this.#state.error &&
        loading === this.#state.loading &&
        status === this.#state.status)
    ) {
      return;
    }
    const items = this.#items && this.#itemsChanged ? Object.freeze([...this.#items.values()]) : this.#state[field];
    this.#itemsChanged = false;
    this.#state = Object.freeze({ [field]: items, loading, status, ...(error && { error }) });
    notify(this.#env, this.#onchange, this.#state);
  }

  /** @param {FanfareError} error */
  #fail(error) {
    this.#error = error;
    this.#tracker.update({ state: 'ended', error });
    if (this.#tracker.denied) {
      [this.#items, this.#itemsChanged] = [new Map(), true];
    }
    this.#report(false);
    this.#close();
  }

  #close() {
    this.#controller.abort();
    this.#batchTimer.clear();
    this.#streamErrorTimer.clear();
  }
}

/**
 * Returns the LiveView source for a table whose changes fanfare.send_row publishes.
 * @param {Stream} stream
 * @param {Partial<LiveRowsOptions<any>>} options
 * @returns {Source}
 */
export function rowSource(stream, { snapshot, key } = {}) {
  let columns = [key ?? 'id'].flat();
  let deferrableKey = false;
  if (typeof snapshot !== 'function') {
    throw new TypeError('option "snapshot" must be a function');
  }
  if (columns.length === 0 || columns.some((column) => typeof column !== 'string')) {
    throw new TypeError('option "key" must be a column name or a non-empty array of column names');
  }
  // Keys are compared as text, because a database driver may return "5" where the trigger sends 5.
  /** @param {Record<string, unknown>} row */
  const keyOf = (row) => {
    const missing = columns.find((column) => row[column] === undefined);
    if (missing !== undefined) {
      throw new TypeError(
        `row has no key column "${missing}"; check the option "key" and the columns of the snapshot and the trigger`,
      );
    }
    const values = columns.map((column) => row[column]);
    return JSON.stringify(
      values.map((value) => (typeof value === 'object' && !(value instanceof Date) ? value : String(value))),
    );
  };
  return {
    field: 'rows',
    isPermanent: () => false,
    async load(signal) {
      /** @type {Snapshot<Record<string, unknown>>} */
      const {
        channel = stream.channel,
        scope = stream.scope,
        position,
        key: primaryKey,
        deferrable,
        rows,
      } = (await readResult(await snapshot({ signal }))) ?? {};
      // json_agg returns null if there are no rows.
      if (!(rows === null || Array.isArray(rows)) || typeof position !== 'string') {
        throw new TypeError('invalid snapshot: expected { rows: array, position: string }');
      }
      if (channel !== stream.channel || scope !== stream.scope) {
        throw new TypeError(
          `snapshot of another stream: got ${JSON.stringify({ channel, scope })}, but the page follows ${JSON.stringify(stream)}`,
        );
      }
      // A snapshot that the application builds with fanfare.head may have no key.
      if (key === undefined && primaryKey?.length) {
        columns = [primaryKey].flat();
      }
      deferrableKey = Boolean(deferrable);
      return { items: new Map(rows?.map((row) => [keyOf(row), row])), position };
    },
    // The snapshot may already contain a change. Applying it again by key is harmless,
    // because all later changes follow.
    apply(rows, frame) {
      const change = frame.json();
      if (change.truncated || change.op === 'truncate') {
        return false;
      }
      if (!['insert', 'update', 'delete'].includes(change.op) || !(change.old || change.new)) {
        throw new TypeError('frame is not a row change; pass "columns" to fanfare.stream_table, or use a live query');
      }
      const [oldKey, newKey] = [change.old, change.new].map((row) => row && keyOf(row));
      if (oldKey !== newKey) {
        // A deferrable key can be in use twice until the end of the transaction. With any other key,
        // an insert of a known row only repeats the snapshot.
        if ((oldKey || deferrableKey) && rows.has(newKey)) {
          return false;
        }
        rows.delete(oldKey);
      }
      if (newKey) {
        rows.set(newKey, change.new);
      }
      return true;
    },
  };
}

/**
 * Returns the LiveView source for a stream of presence changes.
 * @param {Env} env
 * @param {Credentials} credentials
 * @param {Stream} stream
 * @returns {Source}
 */
export function memberSource(env, credentials, stream) {
  /** @type {(members: Map<string, Member>, list: Member[]) => Map<string, Member>} */
  const store = (members, list) => list.reduce((map, { name, info = '' }) => map.set(name, { name, info }), members);
  const priorCredentials = credentials.requests;
  /** @type {Source} */
  const source = {
    field: 'members',
    isPermanent: (error) => isFatal(error, credentials.accepted) && error.status !== 401,
    async load(signal) {
      const invalid = findInvalidField({ stream });
      if (invalid) {
        throw invalid;
      }
      const credential = await credentials.get();
      const url = await credentials.presenceURL(credential, stream);
      try {
        const { members = [], position } = await credentials.fetchJSON(credential, url, {
          ...credentials.readInit(credential),
          cache: 'no-store',
          signal,
        });
        return { items: store(new Map(), members), position };
      } catch (error) {
        if (error.status === 403 && credentials.discardIfOlder(credential, priorCredentials)) {
          return source.load(signal);
        }
        throw withSetupHint(error, url, env.origin);
      }
    },
    apply(members, frame) {
      const { joined, updated, left } = frame.json();
      for (const name of left) {
        members.delete(name);
      }
      store(members, [...joined, ...updated]);
      return true;
    },
  };
  return source;
}
