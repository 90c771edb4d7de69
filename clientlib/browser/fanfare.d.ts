// Type declarations for fanfare.js. See README.md for usage.

/**
 * Identifies a stream. The channel names a kind of event and the scope names one
 * instance, such as a room.
 */
export interface Stream {
  /** 1 to 255 bytes of UTF-8 without control characters. */
  readonly channel: string;
  /** 0 to 255 bytes of UTF-8 without control characters. */
  readonly scope: string;
}

/** A stream to subscribe to. */
export interface StreamName {
  channel: string;
  /** Default: empty. */
  scope?: string;
}

/** One stream or several. */
export type Streams = StreamName | readonly StreamName[];

/** The streams of a channel whose scopes start with a prefix. */
export interface Prefix {
  channel: string;
  /** No character is special, not even `*`. Empty selects the whole channel. */
  prefix: string;
}

/** Options for {@link Client}. */
export interface ClientOptions {
  /**
   * The server's origin and optional path prefix, such as `https://edge.example.com`.
   * Also applies to a signed URL that starts with a slash. Default: the Fanfare server
   * that served this module, or the page's origin if your application ships its own copy
   * of the module.
   */
  server?: string;
  /**
   * Returns a bearer token, or `null` to stop the client for good, as after a 401 or 403 from your
   * endpoint. The client caches the token.
   * It calls again, with `refresh: true`, before the token expires, after the server has
   * rejected it, and when an operation is denied with a token that is older than the operation.
   * A call that throws or takes over 45 seconds is retried with backoff.
   */
  token?: (request: { refresh: boolean }) => string | null | Promise<string | null>;
  /**
   * Returns a signed URL for exactly these streams, in this order, or `null` to stop the
   * client for good. `streams` is the field of that name in `POST /v1/signed-url`, and may
   * name a stream twice. The callback runs for each connection and each presence snapshot,
   * and is retried like `token`. Signed URLs do not authorize publishing.
   *
   * For live maps, `streams` is empty, and `watches` is the field to send instead.
   *
   * Return `false` if any stream is forbidden. The client then calls once per stream, and ends
   * the subscriptions to the forbidden ones with `PERMISSION_DENIED`.
   */
  signUrl?: (request: {
    streams: (Stream & { join?: string })[];
    watches?: Prefix[];
    refresh: boolean;
  }) => string | URL | false | null | Promise<string | URL | false | null>;
  /** The cookie policy, as for `fetch`. Default: `same-origin`. */
  credentials?: 'same-origin' | 'include' | 'omit';
  /**
   * Whether a hidden page gives up its connection while another tab of the origin is
   * visible. It catches up when it is visible again. A page that starts hidden does not
   * connect until then, or until the connected tab goes away. Default: true.
   */
  pauseWhenHidden?: boolean;
  /**
   * The idle timeout: reconnects after this many milliseconds without a frame or
   * heartbeat. Must be positive; `Infinity` disables it. Default: three heartbeat
   * intervals, normally 45,000. The effective minimum is two intervals, and 30,000 while
   * waiting for the response. When a page is shown again or the device wakes, one overdue
   * heartbeat is enough. Otherwise, one overdue heartbeat only changes the status to `waiting`.
   * `Infinity` disables both.
   */
  idleTimeout?: number;
  /** Called when the connection's state changes or a connection attempt fails. */
  onstatus?: (status: ClientStatus) => void;
  /** Called once if the whole client fails permanently. Each subscription ends with the same error. */
  onerror?: (error: FanfareError) => void;
}

/**
 * Carries all of a page's subscriptions over one connection, and its live maps over another. Each
 * exists only while it is needed. No callback runs before the method that received it has returned.
 */
export class Client {
  /**
   * Starts nothing, so it is safe during server rendering.
   * @throws TypeError if an option is invalid.
   */
  constructor(options?: ClientOptions);
  /** The status last passed to `onstatus`; initially `idle`. */
  readonly status: ClientStatus;
  /**
   * Subscribes to a stream. A client can follow 50 streams; subscriptions with the same
   * stream, position and join count once. Their names and joins must fit in a URL of 7,500
   * bytes. A subscription over either limit ends with
   * `LIMIT_REACHED`, and one with an invalid name with `INVALID_FIELD`.
   *
   * @throws TypeError if an argument has the wrong type or the start is invalid.
   */
  subscribe(stream: StreamName, options?: SubscribeOptions): Subscription;
  /**
   * Publishes a frame and resolves once it is committed. Transient errors are retried if
   * the frame has an idempotency key or was definitely not published. At most 100 publishes
   * per stream, and 250 in all, are active at a time. Further ones wait, and their timeout includes that wait.
   *
   * @throws FanfareError If the reason is `OUTCOME_UNKNOWN`, the frame may have been
   * published. After any other failure, the frame was not published.
   */
  publish(frame: FrameInput, options?: PublishOptions): Promise<Published>;
  /**
   * Calls `fetch` whenever its result may be out of date: after the streams have been
   * subscribed to, and after each frame, gap or close. The first call waits at most 300 ms for
   * the subscriptions. Calls do not overlap, and are throttled as {@link WatchOptions} describes.
   *
   * A Response must have status 200, and its body is parsed with {@link parseJSON}. A call that
   * fails or takes over 45 seconds is retried with backoff. After a Response whose error is
   * {@link FanfareError.final}, such as 403 or 404, the query instead waits for the next frame or
   * `refetch`. A call that was running while the page was frozen or asleep is aborted and repeated,
   * unless it finishes within 500 ms of the return.
   *
   * The query must read the primary database and bypass HTTP caches, or it can miss the change
   * that caused the call.
   *
   * @throws TypeError if an argument has the wrong type or an option is out of range.
   */
  liveQuery<Data = any>(
    streams: Streams,
    fetch: QueryFunction<Data>,
    options?: LiveQueryOptions<Parsed<Data>>,
  ): LiveQuery<Parsed<Data>>;
  /**
   * Like {@link Client.liveQuery}, for a function that stores the result itself, such as in a
   * query cache. The promise that `refresh` returns must not resolve before the fetch has finished.
   *
   * To report a failure, throw or return the Response. Any 2xx status is a success, whatever the
   * body is and whether or not `refresh` has read it. Other return values are ignored.
   */
  watch(streams: Streams, refresh: QueryFunction<unknown>, options?: WatchOptions): Watch;
  /** Loads a snapshot of rows and keeps it current from a `fanfare.send_row` stream. */
  liveRows<Row = Record<string, any>>(stream: StreamName, options: LiveRowsOptions<Row>): Live<RowsState<Row>>;
  /**
   * Follows the newest stored frame of every stream under a prefix. A client can watch 50 prefixes;
   * maps of the same prefix count once, and further ones wait. Adding or removing a prefix loads the
   * other maps again. Over 10,000 streams or 16 MiB, the map ends with `LIMIT_REACHED`.
   *
   * @throws TypeError if an argument has the wrong type.
   */
  liveMap<Value = any>(prefix: Prefix, options?: LiveMapOptions<Value>): Live<MapState<Value>>;
  /** Watches a stream's members, and optionally joins them. Joining counts as a second stream. */
  presence(stream: StreamName, options?: PresenceOptions): Presence;
  /** Ends all subscriptions. Live views, publishes and later calls fail with `CANCELLED`. It is idempotent. */
  close(): void;
}

/** Options for {@link Client.subscribe}. Set at most one of `after`, `last` and `from`. */
export interface SubscribeOptions {
  /** Starts after this position. `null` and `''` mean unset. */
  after?: string | null;
  /** Starts with the last N frames. */
  last?: number;
  /** Starts with the oldest retained frame (the default) or the next frame published. */
  from?: 'oldest' | 'live';
  /** Joins the stream's members with this info, of 0 to 1,024 bytes. */
  join?: string;
  /** The member's name on a server without authentication. All of a client's joins must use the same name. */
  member?: string;
  /**
   * Whether a subscription over the client's limits waits for others to end, instead of failing.
   * Its status is then `waiting`, with `LIMIT_REACHED`. Live values and hooks always wait. Default: false.
   */
  waitForCapacity?: boolean;
  /** Ends the subscription. */
  signal?: AbortSignal;

  /**
   * Called when delivery starts, and when it resumes after an interruption.
   * `trimmed` is true if the stream's first frames are no longer retained. `resumed` is
   * true if delivery continues from a position without a gap.
   */
  onsubscribed?: (
    subscribed: { readonly stream: Stream; readonly resumed: boolean; readonly trimmed: boolean },
    subscription: Subscription,
  ) => void;
  /** Receives each frame. Durable frames arrive once, in order. */
  onframe?: (frame: Frame, subscription: Subscription) => void;
  /** Called when frames were missed. */
  ongap?: (gap: Gap, subscription: Subscription) => void;
  /** Called when the backlog replay is complete, and again after each interruption or gap. */
  oncaughtup?: (caughtUp: { readonly stream: Stream; readonly position: string }, subscription: Subscription) => void;
  /** Called when the stream is closed or sealed, with its final position. The subscription then ends. */
  onclosed?: (
    closed: { readonly stream: Stream; readonly last: string; readonly sealed: boolean },
    subscription: Subscription,
  ) => void;
  /** Called when the state changes or a connection attempt fails. */
  onstatus?: (status: SubscriptionStatus, subscription: Subscription) => void;
  /** Called when the subscription fails permanently. No callback follows. */
  onerror?: (error: FanfareError, subscription: Subscription) => void;
}

/** The state of a subscription. */
export interface SubscriptionStatus {
  /**
   * - `connecting`: no stream data has arrived on this attempt yet.
   * - `open`: frames are being delivered.
   * - `waiting`: backing off before a reconnect, or a heartbeat is overdue.
   * - `paused`: the page is hidden, frozen or in the back/forward cache.
   * - `ended`: the final state.
   */
  readonly state: 'connecting' | 'open' | 'waiting' | 'paused' | 'ended';
  /**
   * False while the server's LISTEN connection is down: durable frames are delayed and
   * ephemeral frames may be missed.
   */
  readonly listening: boolean;
  /** The cause of the `waiting` or `ended` state. */
  readonly error?: FanfareError;
  /** Milliseconds until the next attempt. */
  readonly retryIn?: number;
}

/** The state of the less healthy of a client's connections. It is `idle` while it needs none. */
export interface ClientStatus extends Omit<SubscriptionStatus, 'state'> {
  readonly state: 'idle' | SubscriptionStatus['state'];
}

/** A subscription, made by {@link Client.subscribe}. */
export interface Subscription {
  /**
   * The position that the subscription has reached. To resume from there, pass it as
   * {@link SubscribeOptions.after}. Undefined until the start position is known.
   */
  readonly position: string | undefined;
  /** The status last passed to `onstatus`. */
  readonly status: SubscriptionStatus;
  /** Ends the subscription, with one final `onstatus` call. It is idempotent. */
  close(): void;
}

/** A value that the client keeps current. */
export interface Live<State> {
  /** The state last passed to `onchange`. It is immutable, and replaced on each change. */
  readonly state: State;
  /** Stops following changes. No callback follows. It is idempotent. */
  close(): void;
}

/** The part of the state that all live values share. */
export interface LiveState {
  /** True until the first snapshot has loaded or the error is permanent. Reloads keep the old data. */
  readonly loading: boolean;
  /**
   * The {@link SubscriptionStatus.state} of the stream, or of the least healthy of several, or
   * `idle` without a stream. It is also `waiting` while the server cannot reach its database.
   * Changes arrive only while it is `open`.
   */
  readonly status: ClientStatus['state'];
  /**
   * The latest failure, until a retry succeeds. A forbidden stream or an ended client is not retried.
   * A failure to connect is reported until the stream has first opened, and names its likely
   * causes. Later reconnects show only in `status`. The data may be present beside an error.
   *
   * A revocation is reported, with {@link FanfareError.revoked}, until the stream is open again. If
   * the stream has been open and then ends with status 401 or 403, the data is dropped.
   */
  readonly error?: Error & { readonly revoked?: boolean };
}

/** Fetches a result. `signal` is aborted when the result is no longer wanted. */
export type QueryFunction<Data> = (request: { signal: AbortSignal }) => Response | Data | Promise<Response | Data>;

/** The type of a query's `data`. Without a type argument, TypeScript infers Response where the body is meant. */
export type Parsed<Data> = Data extends Response ? any : Data;

/** Options for {@link Client.watch}. After each call, the client also rests for as long as the call took. */
export interface WatchOptions {
  /**
   * The longest random wait before a refetch, in milliseconds. Raise it for large audiences, whose
   * requests would otherwise arrive together. Default: 100.
   */
  jitter?: number;
  /** The minimum time between the starts of two fetches, in milliseconds. Default: 1,000. */
  interval?: number;
  /** Receives each new state. */
  onchange?: (state: LiveState) => void;
  /** Stops following changes. */
  signal?: AbortSignal;
}

/** Options for {@link Client.liveQuery}. */
export interface LiveQueryOptions<Data> extends Omit<WatchOptions, 'onchange'> {
  /** Receives each new state. */
  onchange?: (state: QueryState<Data>) => void;
}

/**
 * The state of {@link Client.liveQuery}. If a stream is refused or sealed (`STREAM_SEALED`),
 * `error` says so and `data` is still fetched, but is no longer kept current.
 */
export interface QueryState<Data> extends LiveState {
  /** The latest successful result; undefined until there is one. */
  readonly data: Data | undefined;
}

/** Made by {@link Client.watch}. */
export interface Watch<State = LiveState> extends Live<State> {
  /**
   * Fetches now, without throttling. A fetch in progress is aborted and its result discarded.
   *
   * The promise never rejects. It resolves once a fetch that started after this call has put its
   * result or error in `state`, or when the query is closed. After a write, await it before you
   * remove an optimistic update.
   */
  refetch(): Promise<void>;
}

/** Made by {@link Client.liveQuery}. */
export interface LiveQuery<Data> extends Watch<QueryState<Data>> {
  /**
   * Drops the result and the error of the last fetch, and fetches now. Call it when an input of the
   * fetch changes, such as an ID. With `refetch`, the old result would pass for that of the new input.
   */
  reset(): void;
}

/**
 * The state of {@link Client.liveRows}. `error` also reports a snapshot of another stream, a row
 * without its key, and a reload loop: three snapshots in a row that the stream does not continue.
 */
export interface RowsState<Row> extends LiveState {
  /** The rows in the snapshot's order, followed by those inserted since. */
  readonly rows: readonly Row[];
}

/** The result of `fanfare.snapshot`, or rows and the result of `fanfare.head` from the same or an earlier SQL statement. */
export interface Snapshot<Row> {
  /** If set, `channel` and `scope` must name the stream that the page follows. */
  channel?: string;
  scope?: string;
  /** The primary key's columns. */
  key?: readonly string[] | null;
  /** Set this if the key is `DEFERRABLE`. An insert of a key that is in use then reloads the rows. */
  deferrable?: boolean;
  /** `null`, which `json_agg` returns for no rows, means empty. */
  rows: readonly Row[] | null;
  position: string;
}

/** Options for {@link Client.liveRows}. */
export interface LiveRowsOptions<Row> {
  /**
   * Loads the rows, with the same columns as the trigger sends. A Response must have status
   * 200 and a {@link Snapshot} as its body, which is parsed with {@link parseJSON}. A call
   * that fails or takes over 45 seconds is retried with backoff.
   */
  snapshot: (request: { signal: AbortSignal }) => Response | Snapshot<Row> | Promise<Response | Snapshot<Row>>;
  /** The primary key's columns. Values are compared as text. Default: the snapshot's `key`, or else `id`. */
  key?: string | readonly string[];
  /** Receives each new state. Changes within 16 ms are reported together. */
  onchange?: (state: RowsState<Row>) => void;
  /** Stops following changes. */
  signal?: AbortSignal;
}

/** The payload of a `fanfare.send_row` frame. If `truncated` is set, the rows hold at most their primary key. */
export type RowChange<Row = Record<string, any>> = { readonly table: string } & (
  | { readonly op: 'insert'; readonly old: null; readonly new: Row; readonly truncated?: undefined }
  | { readonly op: 'update'; readonly old: Row; readonly new: Row; readonly truncated?: undefined }
  | { readonly op: 'delete'; readonly old: Row; readonly new: null; readonly truncated?: undefined }
  | { readonly op: 'truncate'; readonly old: null; readonly new: null; readonly truncated?: undefined }
  | {
      readonly op: 'insert' | 'update' | 'delete';
      readonly old: Partial<Row> | null;
      readonly new: Partial<Row> | null;
      readonly truncated: true;
    }
);

/** The state of {@link Client.liveMap}. */
export interface MapState<Value> extends LiveState {
  /**
   * The entries by their whole scope, in order of first appearance. Each change makes a new map, which
   * shares the other entries with the old one. It is not an instance of Map; `new Map(data)` is.
   */
  readonly data: ReadonlyMap<string, MapEntry<Value>>;
}

/** A stream's newest frame. It stays the same object until the stream has a newer one. */
export interface MapEntry<Value = any> extends Frame {
  readonly position: string;
  /** The payload, parsed once with {@link parseJSON}; undefined if it is not JSON. */
  readonly value: Value;
  /** The frame's number in its stream. Within one `streamEpoch`, a difference counts the frames in between. */
  readonly sequence: number;
  /** Changes when the stream starts again at sequence 1. Unlike a position's epoch, it survives a database restart. */
  readonly streamEpoch: string;
}

/** Options for {@link Client.liveMap}. */
export interface LiveMapOptions<Value> {
  /** Receives each new state. Changes within 16 ms are reported together. */
  onchange?: (state: MapState<Value>) => void;
  /** Stops following changes. */
  signal?: AbortSignal;
}

/** A member of a stream. */
export interface Member {
  /** The subject of the member's token. Without authentication, the member chooses it. */
  readonly name: string;
  /** Chosen by the member, so treat it as untrusted input. */
  readonly info: string;
}

/** The state of {@link Client.presence}. `error` also reports a failed join, such as `LIMIT_REACHED` for a full room. */
export interface PresenceState extends LiveState {
  readonly members: readonly Member[];
}

/** Options for {@link Client.presence}. Omit `join` to watch without joining. */
export interface PresenceOptions extends Pick<SubscribeOptions, 'join' | 'member' | 'signal'> {
  /** Receives each new state. Changes within 16 ms are reported together. */
  onchange?: (state: PresenceState) => void;
}

/** The members of a stream, made by {@link Client.presence}. */
export interface Presence extends Live<PresenceState> {
  /** Joins, or changes the info without leaving. `undefined` leaves but keeps watching. */
  update(info: string | undefined): void;
}

/**
 * Like `JSON.parse`, but keeps every digit. An integer outside the safe range, or a decimal
 * that would not survive conversion to a number and back, becomes a string. Trailing zeros
 * do not count, so `1.50` is the number 1.5.
 *
 * @throws SyntaxError if the text is not JSON.
 */
export function parseJSON<T = any>(text: string): T;

/** A delivered frame. */
export class Frame {
  private constructor();
  readonly stream: Stream;
  /** The frame's position; undefined if it is ephemeral. */
  readonly position: string | undefined;
  /** True if the frame was not stored and cannot be replayed. */
  readonly ephemeral: boolean;
  /** The content type, or empty. */
  readonly contentType: string;
  /** The event type, or empty. */
  readonly eventType: string;
  /** The publisher's headers. */
  readonly headers: Readonly<Record<string, string>>;
  /** The subject of the publisher's token, as verified by the server, or empty. */
  readonly sender: string;
  /** When the frame was published, by the store's clock. */
  readonly created: Date;
  /** The payload as text. Invalid UTF-8 becomes U+FFFD. */
  readonly text: string;
  /** The exact published bytes. Each access returns a new copy. */
  readonly payload: Uint8Array;
  /** Parses the payload with {@link parseJSON}. @throws SyntaxError if it is not JSON. */
  json<T = any>(): T;
}

/**
 * Frames after `requested` are unavailable. Unless `reason` is `EPHEMERAL_MAYBE_MISSED`, reload your
 * state from its source. Delivery continues meanwhile, so hold back later frames and gaps until the
 * reload ends.
 */
export interface Gap {
  readonly stream: Stream;
  /**
   * - `TRIMMED`: the frames are no longer retained.
   * - `EPOCH_CHANGED`: the stream was closed and reopened, or the store lost commits.
   * - `AHEAD`: the position is past the head because the store lost commits.
   * - `EPHEMERAL_MAYBE_MISSED`: only ephemeral frames may be missing.
   *
   * Treat any other reason as data loss.
   */
  readonly reason: 'TRIMMED' | 'EPOCH_CHANGED' | 'AHEAD' | 'EPHEMERAL_MAYBE_MISSED' | (string & {});
  /** The position from which delivery could not continue. */
  readonly requested: string;
  /** The oldest sequence that can be replayed. It may be 0 for `EPHEMERAL_MAYBE_MISSED`. */
  readonly oldest: bigint;
  /** The stream's newest position. */
  readonly head: string;
  /** The position after which delivery continues. */
  readonly resumeAfter: string;
}

/**
 * A parsed position. Its parts are bigints because they range up to 2^63-1. Compare
 * positions only for equality, since the epoch may change between frames.
 */
export class Position {
  private constructor();
  readonly epoch: bigint;
  /** The frame's number in its stream, contiguous from 1. */
  readonly sequence: bigint;
  /** The text form, EPOCH-SEQUENCE. */
  readonly text: string;
  /** @throws TypeError if the text is malformed. */
  static parse(text: string): Position;
  toString(): string;
  toJSON(): string;
}

/** The error of a failed subscription or publish. */
export class FanfareError extends Error {
  /** The HTTP status, or 0 if there was no response. */
  readonly status: number;
  /** The gRPC status name, such as `ABORTED`, or empty if unknown. */
  readonly code: string;
  /**
   * The server's error reason, such as `EXPECTATION_FAILED`, or empty. With status 401,
   * `TOKEN_EXPIRED` means that the token must be refreshed, and `UNAUTHENTICATED` means
   * that the user must log in.
   */
  readonly reason: string;
  /** The path of the invalid field, or empty. */
  readonly field: string;
  /** The retry delay suggested by the server, in milliseconds. */
  readonly retryIn: number | undefined;
  /** True if the token was revoked. The reason is then `TOKEN_EXPIRED`, and a new token may work. */
  readonly revoked: boolean;
  /** If the issuer may backdate its tokens, the milliseconds to wait before trying another after a revocation. */
  readonly reissueIn: number | undefined;
  /** True if retrying the same request cannot succeed, as with a 4xx status other than 408, 425 and 429. */
  readonly final: boolean;
}

/** A frame to publish. */
export interface FrameInput {
  channel: string;
  /** Default: empty. */
  scope?: string;
  /** At most the server's limit, 1 MiB by default. Default: empty. */
  payload?: string | Uint8Array | ArrayBuffer;
  /**
   * A value to send as JSON instead of `payload`. The content type defaults to
   * application/json.
   */
  json?: unknown;
  contentType?: string;
  /** Must not start with `fanfare.`. */
  eventType?: string;
  headers?: Record<string, string>;
  /** Delivers the frame to current subscribers without storing it. */
  ephemeral?: boolean;
  /** Marks the stream as complete after this durable frame. Needs the seal permission. */
  seal?: boolean;
  /**
   * Prevents a retry from storing the frame twice. Use `''` for no key. By default, a
   * durable frame gets a random key, and the publish is retried for at most 10 minutes.
   */
  idempotencyKey?: string;
  /** Publishes only if the stream's newest position has this sequence and, if given, this epoch. */
  expected?: { sequence: bigint | number; epoch?: bigint };
}

/** Options for {@link Client.publish}. */
export interface PublishOptions {
  /** Milliseconds allowed, including retries and time spent frozen or asleep. Default: 30,000. */
  timeout?: number;
  /** Cancels the publish. */
  signal?: AbortSignal;
}

/** The result of {@link Client.publish}. */
export interface Published {
  /** Undefined if the frame is ephemeral. */
  readonly position: string | undefined;
  /** True if the idempotency key was already used. `position` then refers to the original frame. */
  readonly duplicate: boolean;
}

/** An incremental text/event-stream parser. Chunks may be split at any byte. */
export class EventStreamParser {
  constructor(
    on: {
      event(event: { readonly type: string; readonly data: string; readonly lastEventId: string }): void;
      /** Called for an event that has no data field. Such an event may still change the last event ID. */
      id?(lastEventId: string): void;
      retry?(milliseconds: number): void;
    },
    lastEventId?: string,
  );
  push(bytes: Uint8Array): void;
}
