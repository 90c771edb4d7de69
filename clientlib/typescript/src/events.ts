import { timestampDate } from '@bufbuild/protobuf/wkt';

import type { FanfareError } from './errors.js';
import { GapReason as WireGapReason } from './gen/fanfare/v1/fanfare_pb.js';
import type { Frame as WireFrame, Gap as WireGap, Position as WirePosition, Subscribed as WireSubscribed } from './gen/fanfare/v1/fanfare_pb.js';
import { parseJSON } from './json.js';
import { Position } from './position.js';

/** The channel of the feeds. The scope is the name of the channel whose frames are copied. */
export const FEED_CHANNEL = 'fanfare.feed';

/** Where a feed's frame was published. */
export interface Source {
  readonly scope: string;
  /**
   * The frame's position in that stream. For a marker frame, whose event type is
   * `fanfare.source_sealed` or `fanfare.source_closed`, it is the stream's final position.
   */
  readonly position: Position;
}

/** The server sets this header, and rejects a request that contains it. */
export const senderHeader = 'fanfare.sender';

/** The fields shared by durable and ephemeral frames. */
export interface FrameContent {
  readonly type: 'frame';
  /** The published bytes. They share memory with the received message. */
  readonly payload: Uint8Array;
  /** The content type, or empty. */
  readonly contentType: string;
  /** The event type, or empty. */
  readonly eventType: string;
  /** The headers set by the publisher and the server. */
  readonly headers: Readonly<Record<string, string>>;
  /**
   * The subject of the publisher's token, which the server has verified. It is empty if the frame
   * was published through SQL, without a token, or with a token that has no subject. The value
   * comes from the header `fanfare.sender`. Publishing and enqueuing omit that header, so
   * `headers` can be passed on.
   */
  readonly sender: string;
  /** When the frame was stored (or published, if ephemeral), by the database's clock. */
  readonly created: Date;
  /** Present only in the frames of a feed; see {@link FEED_CHANNEL}. */
  readonly source?: Source;
  /**
   * Parses the payload with {@link parseJSON}, which keeps large integers and exact decimals.
   *
   * @throws SyntaxError if the payload is not JSON.
   */
  json<T = unknown>(): T;
}

// structuredClone and postMessage reject an object that has a function as its own property.
class ReceivedFrame {
  json<T>(this: FrameContent): T {
    return parseJSON<T>(this.payload);
  }
}

/** A frame that is stored. */
export interface DurableFrame extends FrameContent {
  readonly ephemeral: false;
  /** The frame's position in its stream. */
  readonly position: Position;
}

/** A frame that is not stored. It is never replayed and does not advance the position. */
export interface EphemeralFrame extends FrameContent {
  readonly ephemeral: true;
  readonly position: undefined;
}

/** A frame of the stream. */
export type Frame = DurableFrame | EphemeralFrame;

/**
 * The subscription is active: frames committed from now on will be delivered, or reported in
 * a `gap` event. This event is sent again after each reconnect.
 */
export interface Subscribed {
  readonly type: 'subscribed';
  /** The stream's newest position, or `Position.zero` if the stream does not exist. */
  readonly head: Position;
  /** The oldest sequence that a new subscription could replay, or `head.sequence + 1` if no frames are retained. */
  readonly oldest: bigint;
  /** Delivery begins after this position, unless a {@link Gap} event changes it. */
  readonly resumeAfter: Position;
  /** True if the subscription started from a position and no frames after that position are missing. */
  readonly resumed: boolean;
  /** Whether the stream has ever carried an ephemeral frame. */
  readonly ephemeral: boolean;
  /** True if the stream's first frames are no longer retained, so a replay from `'oldest'` is incomplete. */
  readonly trimmed: boolean;
  /** True if the stream is currently closed. The next publish reopens it. */
  readonly closed: boolean;
  /** True if the stream is sealed, so a `closed` event follows the replay. */
  readonly sealed: boolean;
}

/** All frames stored before the subscription began have been delivered. */
export interface CaughtUp {
  readonly type: 'caughtUp';
  /** The last position delivered, or the starting position if no frames were replayed. */
  readonly position: Position;
}

/**
 * Why frames are missing; see {@link Gap}. Unknown reasons map to `'UNSPECIFIED'`; treat
 * that as data loss.
 */
export type GapReason = keyof typeof WireGapReason;

/** Frames after {@link Gap.requested} are not available; delivery continues after {@link Gap.resumeAfter}. */
export interface Gap {
  readonly type: 'gap';
  /**
   * - `TRIMMED`: the frames are no longer retained.
   * - `EPOCH_CHANGED`: the stream was closed and reopened, or the database lost commits (as in a failover).
   * - `AHEAD`: the position is past the stream's newest frame because the database lost commits.
   * - `EPHEMERAL_MAYBE_MISSED`: only ephemeral frames may be missing.
   */
  readonly reason: GapReason;
  /** The position from which the subscription tried to continue. */
  readonly requested: Position;
  /** The oldest sequence that can be replayed. */
  readonly oldest: bigint;
  /** The stream's newest position. */
  readonly head: Position;
  /** The subscription's new position. */
  readonly resumeAfter: Position;
}

/**
 * The server lost or regained the database connection that notifies it of new frames.
 * Frames are delayed while that connection is down.
 */
export interface Status {
  readonly type: 'status';
  readonly listening: boolean;
}

/** The stream was closed or sealed. This is the subscription's last event. */
export interface Closed {
  readonly type: 'closed';
  /** The stream's final position. */
  readonly last: Position;
  /** True if the stream is complete and its frames remain readable. */
  readonly sealed: boolean;
}

/**
 * The call failed and will be retried, on another server if one is configured. Ephemeral
 * frames published before the next {@link Subscribed} are missed; durable frames are replayed.
 */
export interface Interrupted {
  readonly type: 'interrupted';
  /** The cause of the interruption. */
  readonly error: FanfareError;
  /** Milliseconds until the next attempt. */
  readonly retryIn: number;
}

/** A subscription event, discriminated by `type`. */
export type Event = Frame | Subscribed | CaughtUp | Gap | Status | Closed | Interrupted;

/** Returns `Position.zero` if the position is unset. */
export function positionFromProto(wire: WirePosition | undefined): Position {
  return wire === undefined ? Position.zero : new Position(wire.epoch, wire.sequence);
}

export function frameFromProto(wire: WireFrame): Frame {
  const sourcePosition = wire.headers['fanfare.position'];
  const content = {
    type: 'frame',
    payload: wire.payload,
    contentType: wire.contentType,
    eventType: wire.eventType,
    headers: wire.headers,
    sender: wire.headers[senderHeader] ?? '',
    created: wire.created === undefined ? new Date(0) : timestampDate(wire.created),
    ...(sourcePosition !== undefined && { source: { scope: wire.headers['fanfare.scope'] ?? '', position: Position.parse(sourcePosition) } }),
  } as const;
  return wire.ephemeral
    ? Object.assign(new ReceivedFrame(), content, { ephemeral: true, position: undefined } as const)
    : Object.assign(new ReceivedFrame(), content, { ephemeral: false, position: positionFromProto(wire.position) } as const);
}

export function subscribedFromProto(wire: WireSubscribed): Subscribed {
  return {
    type: 'subscribed',
    head: positionFromProto(wire.head),
    oldest: wire.oldest,
    resumeAfter: positionFromProto(wire.resumeAfter),
    resumed: wire.resumed,
    ephemeral: wire.ephemeral,
    trimmed: wire.oldest > 1n,
    closed: wire.closed,
    sealed: wire.sealed,
  };
}

export function gapFromProto(wire: WireGap): Gap {
  return {
    type: 'gap',
    reason: (WireGapReason[wire.reason] ?? 'UNSPECIFIED') as GapReason,
    requested: positionFromProto(wire.requested),
    oldest: wire.oldest,
    head: positionFromProto(wire.head),
    resumeAfter: positionFromProto(wire.resumeAfter),
  };
}
