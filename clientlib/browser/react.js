'use client';

// React hooks for fanfare.js. See react.d.ts for the API.

import { createContext, createElement, useContext, useEffect, useMemo, useSyncExternalStore } from 'react';

const defaultLimit = 1000;
// The longest delay that setTimeout accepts, in milliseconds.
const maxTimerMs = 2 ** 31 - 1;
const empty = Object.freeze([]);

const ClientContext = createContext(undefined);

export function FanfareProvider({ client, children }) {
  return createElement(ClientContext.Provider, { value: client }, children);
}

export function useClient() {
  const client = useContext(ClientContext);
  if (!client) throw new Error('no Fanfare client; render this component inside <FanfareProvider client={client}>');
  return client;
}

export function useStream(stream, options = {}) {
  const { after, last, from, limit = Math.max(defaultLimit, last ?? 0), maxAge = Infinity } = options;
  if (!(limit >= 0)) throw new TypeError(`invalid limit ${limit}; it must be 0 or more`);
  if (!(maxAge > 0)) throw new TypeError(`invalid maxAge ${maxAge}; it must be a positive number of milliseconds`);
  const initial = { frames: empty, status: stream ? 'connecting' : 'idle' };
  return useStore(stream, [after || null, last, from], { ...options, limit, maxAge }, initial, followStream).state;
}

export function useLiveRows(stream, options) {
  return useStore(stream, [options.key], options, { rows: empty }, followRows).state;
}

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
 */
function useStore(stream, restartOn, options, initial, follow) {
  const client = useClient();
  const key = stream ? JSON.stringify([stream.channel, stream.scope ?? '', restartOn]) : null;
  const store = useMemo(() => {
    const first = { ...initial, loading: Boolean(stream) };
    const store = {
      client,
      stream: stream && { channel: stream.channel, scope: stream.scope },
      options,
      state: first,
      getSnapshot: () => store.state,
      getServerSnapshot: () => first,
      subscribe(notify) {
        if (!stream) return () => {};
        return follow(store, (state) => {
          store.state = state;
          notify();
        });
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

function followStream(store, update) {
  const set = (changes) => update({ ...store.state, ...changes });
  let timer;

  // Stores the frames that are within the limits, and schedules the next expiry.
  function retain(frames) {
    const { limit, maxAge } = store.options;
    const now = Date.now();
    const remaining = (frame) => arrivals.get(frame) + maxAge - now;
    frames = frames.slice(Math.max(0, frames.length - limit));
    clearTimeout(timer);
    if (maxAge !== Infinity) {
      frames = frames.filter((frame) => remaining(frame) > 0);
      if (frames.length > 0) timer = setTimeout(() => retain(store.state.frames), Math.min(remaining(frames[0]), maxTimerMs));
    }
    const previous = store.state.frames;
    if (frames.length !== previous.length || frames.at(-1) !== previous.at(-1)) set({ frames });
  }

  retain(store.state.frames);
  if (store.state.closed) return () => clearTimeout(timer);
  const { after, last, from } = store.position ? { after: store.position } : store.options;
  let stopped = false;
  const subscription = store.client.subscribe(store.stream, {
    after,
    last,
    from,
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
    onstatus({ state, error }) {
      if (stopped) return;
      if (state === 'ended') set({ status: state, error, loading: false });
      else if (state !== store.state.status) set({ status: state, error: undefined });
    },
  });
  return () => {
    stopped = true;
    clearTimeout(timer);
    store.position = subscription.position;
    subscription.close();
  };
}

function followRows(store, update) {
  const live = store.client.liveRows(store.stream, {
    key: store.options.key,
    snapshot: (request) => store.options.snapshot(request),
    onchange: update,
  });
  return () => live.close();
}

function followPresence(store, update) {
  const { join, member } = store.options;
  store.info = join;
  store.presence = store.client.presence(store.stream, { join, member, onchange: update });
  return () => store.presence.close();
}
