'use client';

// React hooks for fanfare.js. See react.d.ts for the API.

import { createContext, createElement, useCallback, useContext, useEffect, useMemo, useSyncExternalStore } from 'react';

/** @import { Client, Frame, LiveQuery, LiveRowsOptions, LiveState } from './fanfare.js' */
/** @import { Presence, PresenceOptions, PresenceState, QueryFunction, QueryState } from './fanfare.js' */
/** @import { MapState, Prefix, RowsState, StreamName, Streams, WatchOptions } from './fanfare.js' */
/** @import { FramesState, UseStreamOptions } from './react.js' */
/** @import { ReactNode } from 'react' */

/**
 * @template State, Options
 * @typedef {object} Store
 * @property {Client} client
 * @property {StreamName[]} streams
 * @property {Options} options the options of the latest committed render
 * @property {State} state
 * @property {(state: State) => void} update
 * @property {() => State} getSnapshot
 * @property {() => State} getServerSnapshot
 * @property {(notify: () => void) => () => void} subscribe
 * @property {string} [position] where useStream resumes
 * @property {Presence} [presence]
 * @property {string} [info] the latest `join` that was passed to `presence`
 * @property {LiveQuery<any>} [query]
 */

/**
 * The state of useLiveQuery, with the dependencies that its result belongs to.
 * @typedef {QueryState<any> & { previousData: any, dependencies: readonly unknown[] }} KeyedState
 */

const defaultLimit = 1000;
// The longest time between two checks for expired frames, because timers stop during system sleep.
const expiryCheckMs = 1000;
/** @type {readonly never[]} */
const empty = Object.freeze([]);
/** @type {MapState<never>['data']} */
const emptyMap = new Map();

const ClientContext = createContext(/** @type {Client | undefined} */ (undefined));

/** @param {{ client: Client, children?: ReactNode }} props */
export function FanfareProvider({ client, children }) {
  return createElement(ClientContext.Provider, { value: client }, children);
}

export function useClient() {
  const client = useContext(ClientContext);
  if (!client) throw new Error('no Fanfare client; render this component inside <FanfareProvider client={client}>');
  return client;
}

/**
 * @param {StreamName | null | undefined} stream
 * @param {UseStreamOptions} options
 * @returns {FramesState}
 */
export function useStream(stream, options = {}) {
  const { after, last, from, limit = Math.max(defaultLimit, last ?? 0), maxAge = Infinity } = options;
  if (!(limit >= 0)) throw new TypeError(`invalid limit ${limit}; it must be 0 or more`);
  if (!(maxAge > 0)) throw new TypeError(`invalid maxAge ${maxAge}; it must be a positive number of milliseconds`);

  return useStore(stream, [after || null, last, from], { ...options, limit, maxAge }, { frames: empty }, followStream)
    .state;
}

/**
 * @param {Streams | null | undefined} streams
 * @param {QueryFunction<any>} fetch
 * @param {readonly unknown[]} dependencies
 * @param {WatchOptions} options
 */
export function useLiveQuery(streams, fetch, dependencies = empty, { jitter, interval } = {}) {
  const initial = { data: undefined, previousData: undefined, dependencies };
  const { state, store } = useStore(streams, [jitter, interval], { fetch, jitter, interval }, initial, followQuery);
  // Unlike a new store, a reset keeps the subscriptions.
  useEffect(() => {
    if (!store.query || areEqual(store.state.dependencies, dependencies)) return;
    const previousData = lastData(store.state);
    store.query.reset();
    store.update({ ...store.query.state, previousData, dependencies });
  });
  const refetch = useCallback(async () => store.query?.refetch(), [store]);
  // The effect runs only after a render with the new dependencies.
  const outdated = Boolean(streams) && !areEqual(state.dependencies, dependencies);
  return useMemo(() => {
    const { data, loading, status, error } = outdated ? { status: state.status, loading: true } : state;
    return { data, loading, status, error, previousData: loading ? lastData(state) : undefined, refetch };
  }, [state, outdated, refetch]);
}

/**
 * @param {readonly unknown[]} a
 * @param {readonly unknown[]} b
 */
function areEqual(a, b) {
  return a.length === b.length && a.every((value, i) => Object.is(value, b[i]));
}

/** @param {KeyedState} state */
function lastData({ data, previousData, loading }) {
  return loading ? previousData : data;
}

/**
 * @param {StreamName | null | undefined} stream
 * @param {Pick<LiveRowsOptions<any>, 'snapshot' | 'key'>} options
 * @returns {RowsState<any>}
 */
export function useLiveRows(stream, options) {
  return useStore(stream, [options.key], options, { rows: empty }, followRows).state;
}

/**
 * @param {Prefix | null | undefined} prefix
 * @returns {MapState<any>}
 */
export function useLiveMap(prefix) {
  const name = /** @type {Prefix} */ ({ channel: prefix?.channel, prefix: prefix?.prefix });
  return useStore(prefix && { channel: prefix.channel }, [name.prefix], name, { data: emptyMap }, followMap).state;
}

/**
 * @param {StreamName | null | undefined} stream
 * @param {PresenceOptions} options
 * @returns {PresenceState}
 */
export function usePresence(stream, options = {}) {
  const { join, member } = options;
  const { state, store } = useStore(stream, [member], options, { members: empty }, followPresence);
  useEffect(() => {
    if (!store.presence || store.info === join) return;
    store.info = join;
    store.presence.update(join);
  }, [store, join]);
  return state;
}

/**
 * Holds the state of one hook for one stream. A store is replaced during the render in which
 * the client, the stream or a value in `restartOn` changes, so no render sees another
 * stream's data. Creating a store has no side effects, because React may discard a render.
 *
 * `follow(store, update)` runs while the component is mounted, and returns a function that
 * stops it. It can run again for the same store, under StrictMode or <Activity>.
 * @template {LiveState} State
 * @template Options
 * @param {Streams | null | undefined} stream
 * @param {unknown[]} restartOn
 * @param {Options} options
 * @param {Omit<State, 'loading' | 'status'>} initial
 * @param {(store: Store<State, Options>, update: (state: State) => void) => () => void} follow
 */
function useStore(stream, restartOn, options, initial, follow) {
  const client = useClient();
  const streams = [stream || []].flat().map(({ channel, scope }) => ({ channel, scope: scope ?? '' }));
  const key = stream ? JSON.stringify([streams, restartOn]) : null;
  const store = useMemo(() => {
    const status = streams.length > 0 ? 'connecting' : 'idle';
    const first = /** @type {State} */ ({ ...initial, loading: Boolean(stream), status });
    /** @type {Store<State, Options>} */
    const store = {
      client,
      streams,
      options,
      state: first,
      update: () => {},
      getSnapshot: () => store.state,
      getServerSnapshot: () => first,
      subscribe(notify) {
        if (!stream) return () => {};
        store.update = (state) => {
          store.state = state;
          notify();
        };
        return follow(store, store.update);
      },
    };
    return store;
  }, [client, key]);
  // The options belong to the store rather than to a ref, so that a late frame of the
  // previous stream cannot reach a callback that was created for the next one.
  useEffect(() => {
    store.options = options;
  });
  return { store, state: useSyncExternalStore(store.subscribe, store.getSnapshot, store.getServerSnapshot) };
}

// When each frame arrived, by this machine's clock. frame.created uses the database's clock.
const arrivals = new WeakMap();

/**
 * @param {Store<FramesState, UseStreamOptions & { limit: number, maxAge: number }>} store
 * @param {(state: FramesState) => void} update
 */
function followStream(store, update) {
  /** @param {Partial<FramesState>} changes */
  const set = (changes) => update({ ...store.state, ...changes });
  /** @type {number | undefined} */
  let timer;

  /**
   * Stores the frames that are within the limits, and schedules the next expiry.
   * @param {readonly Frame[]} frames
   */
  function retain(frames) {
    const { limit, maxAge } = store.options;
    const now = Date.now();
    /** @param {Frame} frame */
    const remaining = (frame) => arrivals.get(frame) + maxAge - now;
    frames = frames.slice(Math.max(0, frames.length - limit));
    clearTimeout(timer);
    if (maxAge !== Infinity) {
      frames = frames.filter((frame) => remaining(frame) > 0);
      if (frames.length > 0)
        timer = setTimeout(() => retain(store.state.frames), Math.min(remaining(frames[0]), expiryCheckMs));
    }
    const previous = store.state.frames;
    if (frames.length !== previous.length || frames.at(-1) !== previous.at(-1)) set({ frames });
  }

  retain(store.state.frames);
  if (store.state.closed) return () => clearTimeout(timer);
  /** @type {UseStreamOptions} */
  const { after, last, from } = store.position ? { after: store.position } : store.options;
  let stopped = false;
  let hasOpened = false;
  const subscription = store.client.subscribe(store.streams[0], {
    after,
    last,
    from,
    waitForCapacity: true,
    onframe(frame) {
      const { latestBy, onframe } = store.options;
      let { frames } = store.state;
      if (latestBy) {
        const key = latestBy(frame);
        frames = frames.filter((other) => latestBy(other) !== key);
      }
      arrivals.set(frame, Date.now());
      retain([...frames, frame]);
      onframe?.(frame);
    },
    ongap(gap) {
      if (gap.reason !== 'EPHEMERAL_MAYBE_MISSED') set({ gap });
    },
    oncaughtup() {
      if (store.state.loading) set({ loading: false });
    },
    onclosed: ({ last, sealed }) => set({ closed: { last, sealed } }),
    onstatus({ state, error, listening }) {
      if (stopped) return;
      hasOpened ||= state === 'open';
      if (!listening) state = 'waiting';
      // The same rules as in StatusTracker: a loss of access clears the data, and reconnects of a stream
      // that has worked are not errors.
      const denied = error?.status === 401 || error?.status === 403;
      if (state === 'ended') set({ status: state, error, loading: false, ...(denied && { frames: empty }) });
      else if (error && (!hasOpened || error.revoked || error.reason === 'LIMIT_REACHED'))
        set({ status: state, error });
      else if (state !== store.state.status) set({ status: state, ...(state === 'open' && { error: undefined }) });
    },
  });
  return () => {
    stopped = true;
    clearTimeout(timer);
    store.position = subscription.position;
    subscription.close();
  };
}

/**
 * @param {Store<KeyedState, WatchOptions & { fetch: QueryFunction<any> }>} store
 * @param {(state: KeyedState) => void} update
 */
function followQuery(store, update) {
  const { jitter, interval } = store.options;
  const query = store.client.liveQuery(store.streams, (request) => store.options.fetch(request), {
    jitter,
    interval,
    // After <Activity> has shown the component again, the old data stays until the first result.
    onchange: ({ data, loading, status, error }) =>
      update({ ...store.state, ...(!loading && { data, loading }), status, error }),
  });
  store.query = query;
  return () => query.close();
}

/**
 * @param {Store<RowsState<any>, LiveRowsOptions<any>>} store
 * @param {(state: RowsState<any>) => void} update
 */
function followRows(store, update) {
  const live = store.client.liveRows(store.streams[0], {
    key: store.options.key,
    snapshot: (request) => store.options.snapshot(request),
    onchange: update,
  });
  return () => live.close();
}

/**
 * @param {Store<MapState<any>, Prefix>} store
 * @param {(state: MapState<any>) => void} update
 */
function followMap(store, update) {
  const live = store.client.liveMap(store.options, {
    // After <Activity> has shown the component again, the old data stays until the first set.
    onchange: (state) => update(state.loading ? { ...store.state, status: state.status, error: state.error } : state),
  });
  return () => live.close();
}

/**
 * @param {Store<PresenceState, PresenceOptions>} store
 * @param {(state: PresenceState) => void} update
 */
function followPresence(store, update) {
  const { join, member } = store.options;
  store.info = join;
  store.presence = store.client.presence(store.streams[0], { join, member, onchange: update });
  return () => store.presence?.close();
}
