// Type declarations for react.js, which supports React 18 and 19.
//
// These rules apply to every hook that takes a stream:
//
// - Streams and options are compared by value, and the latest callbacks are used. Objects
//   and functions can therefore be written inline.
// - When the stream changes, the same render returns the initial state of the new stream.
// - If the stream is null or undefined, the result is empty and `loading` is false.
// - On a server, a hook returns its initial state and makes no request.

import type { ReactElement, ReactNode } from 'react';

import type {
  Client,
  FanfareError,
  Frame,
  Gap,
  LiveRowsOptions,
  MapState,
  Parsed,
  Prefix,
  PresenceOptions,
  PresenceState,
  QueryFunction,
  QueryState,
  RowsState,
  StreamName,
  Streams,
  WatchOptions,
} from './fanfare.js';

/** Makes a client available to the hooks. Unmounting the provider does not close the client. */
export function FanfareProvider(props: { client: Client; children?: ReactNode }): ReactElement;

/**
 * Returns the client of the nearest {@link FanfareProvider}, for example to publish.
 *
 * @throws Error if there is no provider.
 */
export function useClient(): Client;

/**
 * Options for {@link useStream}. Set at most one of `after`, `last` and `from`. Changing one
 * of those three empties the list and subscribes again.
 */
export interface UseStreamOptions {
  /** Starts after this position. `null` and `''` mean unset. */
  after?: string | null;
  /** Starts with the last N frames. */
  last?: number;
  /** Starts with the oldest retained frame (the default) or the next frame published. */
  from?: 'oldest' | 'live';
  /**
   * The most frames to keep; older ones are dropped. With 0, frames cause no render.
   * Default: 1,000, or `last` if that is larger.
   */
  limit?: number;
  /** Drops each frame this many milliseconds after it arrived. Must be positive. Default: never. */
  maxAge?: number;
  /** Keeps only the newest frame for each value that this function returns, such as the sender. */
  latestBy?: (frame: Frame) => string | number;
  /** Receives every frame, whether or not the list keeps it. Durable frames arrive once, in order. */
  onframe?: (frame: Frame) => void;
}

/** The result of {@link useStream}. */
export interface FramesState {
  /** Durable and ephemeral frames, oldest first. */
  readonly frames: readonly Frame[];
  /** True until the backlog has been replayed or the subscription has ended. */
  readonly loading: boolean;
  /** The subscription's state, `waiting` while the server cannot reach its database, or `idle` if there is no stream. */
  readonly status: 'idle' | 'connecting' | 'open' | 'waiting' | 'paused' | 'ended';
  /** The latest gap in the durable frames, if any. Delivery continues after a gap. */
  readonly gap?: Gap;
  /** Set once the stream has been closed or sealed. */
  readonly closed?: { readonly last: string; readonly sealed: boolean };
  /**
   * Set if the subscription failed permanently, for example because the stream is forbidden; then
   * `status` is `ended`. Also set while the stream has never opened or is over a limit, and after a
   * revocation until it is open again. A loss of access also empties `frames`.
   */
  readonly error?: FanfareError;
}

/**
 * Subscribes to a stream and returns its recent frames.
 *
 * @throws TypeError if `limit` or `maxAge` is out of range.
 */
export function useStream(stream: StreamName | null | undefined, options?: UseStreamOptions): FramesState;

/**
 * Returns the result of `fetch` and keeps it current. See {@link Client.liveQuery}.
 *
 * List the values that `fetch` uses in `dependencies`, as for `useEffect`. A change clears `data`
 * and `error` and sets `loading` in the same render, and fetches at once. Unlike a change of the
 * streams or options, it keeps the subscriptions.
 */
export function useLiveQuery<Data = any>(
  streams: Streams | null | undefined,
  fetch: QueryFunction<Data>,
  dependencies?: readonly unknown[],
  options?: Pick<WatchOptions, 'jitter' | 'interval'>,
): QueryState<Parsed<Data>> & {
  /**
   * While `loading` after a change of the dependencies, the result for the earlier ones. A search
   * box can show `data ?? previousData`, so that its list does not flicker.
   */
  readonly previousData: Parsed<Data> | undefined;
  /**
   * Fetches now, and discards older results. The promise never rejects. It resolves once the hook
   * has the new result or error, or has stopped following these streams. The function's identity
   * changes only with the streams or options.
   */
  readonly refetch: () => Promise<void>;
};

/**
 * Returns the rows of a table and keeps them current. See {@link Client.liveRows}. Passing a
 * different `snapshot` function does not cause a reload; the next reload uses it.
 */
export function useLiveRows<Row = Record<string, any>>(
  stream: StreamName | null | undefined,
  options: Pick<LiveRowsOptions<Row>, 'snapshot' | 'key'>,
): RowsState<Row>;

/** Returns the newest frame of every stream under a prefix. See {@link Client.liveMap}. */
export function useLiveMap<Value = any>(prefix: Prefix | null | undefined): MapState<Value>;

/**
 * Returns the members of a stream, and joins it if `join` is set. See {@link Client.presence}.
 * A new value of `join` updates the member's info without a leave.
 */
export function usePresence(
  stream: StreamName | null | undefined,
  options?: Pick<PresenceOptions, 'join' | 'member'>,
): PresenceState;
