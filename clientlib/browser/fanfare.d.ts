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

/**
 * A stream, up to 50 distinct streams, a stream URL, or a callback that returns a signed
 * URL. The callback runs before each connection, and again before the time in the URL's
 * `expires` parameter (Unix seconds). Every URL that the callback returns must name the
 * same streams. After a 401 response, the callback is called with `refresh: true` until
 * it returns a new URL.
 */
export type Source =
  | StreamName
  | { streams: readonly StreamName[] }
  | string
  | URL
  | { url(request: { refresh: boolean }): string | URL | Promise<string | URL> };

/** Options shared by {@link subscribe} and {@link publish}. */
export interface ConnectionOptions {
  /**
   * The server's origin and optional path prefix, such as `https://edge.example.com`.
   * Also applies to a stream URL that starts with a slash. Default: the Fanfare server
   * that served this module, or the page's origin if your application ships its own copy
   * of the module.
   */
  server?: string;
  /**
   * Returns a bearer token. The callback runs before each connection, so it should cache
   * its result. After a 401, it is called with `refresh: true` until it returns a new
   * token. If the callback throws, it is called again. For a subscription, the callback
   * is also retried if it takes too long (see `maxSilence`).
   */
  token?: (request: { refresh: boolean }) => string | Promise<string>;
  /** The cookie policy, as for `fetch`. Default: `same-origin`. */
  credentials?: 'same-origin' | 'include' | 'omit';
  /** Cancels the subscription or publish. */
  signal?: AbortSignal;
}

/** Options for {@link subscribe}. Set at most one of `after`, `last` and `from`. */
export interface SubscribeOptions extends ConnectionOptions {
  /**
   * Starts after this position. For several streams, join their positions with commas,
   * in order. `null` and `''` mean unset.
   */
  after?: string | null;
  /** Starts with the last N frames of each stream. */
  last?: number;
  /** Starts with the oldest retained frame (the default) or the next frame published. */
  from?: 'oldest' | 'live';

  /**
   * Called once for each stream on every connection, before that stream's frames.
   * `trimmed` is true if the stream's first frames are no longer retained. `resumed` is
   * true if delivery continues from a position without a gap.
   */
  onsubscribed?: (subscribed: { readonly stream: Stream; readonly resumed: boolean; readonly trimmed: boolean }, subscription: Subscription) => void;
  /** Receives each frame. Durable frames arrive once, in order. */
  onframe?: (frame: Frame, subscription: Subscription) => void;
  /** Called when frames were missed. */
  ongap?: (gap: Gap, subscription: Subscription) => void;
  /** Called when the backlog replay is complete, once per stream and connection. */
  oncaughtup?: (caughtUp: { readonly stream: Stream; readonly position: string }, subscription: Subscription) => void;
  /** Called when a stream is closed or sealed, with its final position if known. */
  onclosed?: (closed: { readonly stream: Stream; readonly last: string | undefined; readonly sealed: boolean }, subscription: Subscription) => void;
  /** Called when the state changes or a connection attempt fails. */
  onstatus?: (status: SubscriptionStatus, subscription: Subscription) => void;
  /** Called when the subscription fails permanently. No callback follows. */
  onerror?: (error: FanfareError, subscription: Subscription) => void;

  /**
   * Disconnects after the page has been hidden for this many milliseconds, and catches
   * up when it becomes visible. Default: never.
   */
  pauseWhenHidden?: number;
  /**
   * The idle timeout: reconnects after this many milliseconds without a frame or
   * heartbeat. Must be positive; `Infinity` disables it. Default: three heartbeat
   * intervals, normally 45,000. The effective minimum is two intervals.
   *
   * This option is also the timeout for response headers and for the `token` and `url`
   * callbacks. That timeout is at least 30,000 ms, plus any reconnect delay that the
   * server requested.
   */
  maxSilence?: number;
  /** Forces `fetch` instead of EventSource. */
  transport?: 'fetch';
}

/** The state of a subscription. */
export interface SubscriptionStatus {
  /**
   * - `connecting`: no stream data has arrived on this attempt yet.
   * - `open`: frames are being delivered.
   * - `waiting`: backing off before a reconnect.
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
  /** Milliseconds until the next attempt. Unset while EventSource manages the retry. */
  readonly retryIn?: number;
}

/** Subscribes to one or more streams. No callback runs before this function returns. */
export function subscribe(source: Source, options?: SubscribeOptions): Subscription;

/** A subscription, made by {@link subscribe}. */
export class Subscription {
  private constructor();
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
  /** When the frame was published, by the store's clock. */
  readonly created: Date;
  /** The payload as text. Invalid UTF-8 becomes U+FFFD. */
  readonly text: string;
  /** The exact published bytes. Each access returns a new copy. */
  readonly payload: Uint8Array;
  /** Parses the payload. @throws SyntaxError if it is not JSON. */
  json(): any;
}

/** Frames after `requested` are unavailable. Reload your state from its source. */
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
  /** The oldest sequence that can be replayed. */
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
  /** True if retrying the same request cannot succeed. */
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

/** Options for {@link publish}. */
export interface PublishOptions extends ConnectionOptions {
  /** Milliseconds allowed, including retries. Default: 30,000. */
  timeout?: number;
}

/**
 * Publishes a frame and resolves once it is committed. Transient errors are retried if
 * the frame has an idempotency key or was definitely not published.
 *
 * @throws FanfareError If the reason is `OUTCOME_UNKNOWN`, the frame may have been
 * published. After any other failure, the frame was not published.
 */
export function publish(
  frame: FrameInput,
  options?: PublishOptions,
): Promise<{
  /** Undefined if the frame is ephemeral. */
  readonly position: string | undefined;
  /** True if the idempotency key was already used. `position` then refers to the original frame. */
  readonly duplicate: boolean;
}>;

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
