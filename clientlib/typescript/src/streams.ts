import { timestampDate } from '@bufbuild/protobuf/wkt';

import { checkText } from './errors.js';
import { frameFromProto, gapFromProto, positionFromProto, type DurableFrame, type Gap } from './events.js';
import type { ReadFramesResponse, Stream } from './gen/fanfare/v1/fanfare_pb.js';
import type { Position } from './position.js';

/** Identifies a stream. */
export interface StreamName {
  /** The stream's channel, 1 to 255 bytes. */
  channel: string;
  /** The stream's scope, 0 to 255 bytes. Default: empty. */
  scope?: string | undefined;
}

/** The state of a stream. Closing discards its frames and sealing keeps them; at most one applies. */
export interface StreamState {
  /** The stream's newest position. */
  readonly head: Position;
  /** The oldest sequence that can be replayed; head + 1 if there is none. */
  readonly oldest: bigint;
  readonly closed: boolean;
  readonly sealed: boolean;
  /** The store's time when the stream was created. */
  readonly created: Date;
  /** The store's time when the stream last changed. */
  readonly updated: Date;
}

/** Selects a page for {@link Client.readFrames}. */
export interface PageRequest extends StreamName {
  /** The position to read after. Default: start with the oldest retained frame. */
  after?: Position | string | undefined;
  /** The maximum number of frames, up to 1,000. Default 1,000. */
  limit?: number | undefined;
}

/** A part of a stream's backlog. */
export interface Page {
  /** Contiguous frames; empty if there are no more. */
  readonly frames: readonly DurableFrame[];
  /** Set if the read could not continue from `after`. */
  readonly gap: Gap | undefined;
  /** True if the read skipped frames that are no longer retained. */
  readonly trimmed: boolean;
  /** The position after which the next page, or a subscription, continues. */
  readonly next: Position;
  /** The stream's newest position; 0-0 if it does not exist. */
  readonly head: Position;
  readonly closed: boolean;
  readonly sealed: boolean;
}

export function streamToProto({ channel, scope = '' }: StreamName): { channel: string; scope: string } {
  checkText('channel', channel);
  checkText('scope', scope);
  return { channel, scope };
}

export function stateFromProto({ head, oldest, closed, sealed, created, updated }: Stream): StreamState {
  return { head: positionFromProto(head), oldest, closed, sealed, created: timestampDate(created!), updated: timestampDate(updated!) };
}

export function pageFromProto(wire: ReadFramesResponse, after: Position | undefined): Page {
  const next = positionFromProto(wire.next);
  const startsAtOldest = !after || wire.gap !== undefined;
  return {
    frames: wire.frames.map(frameFromProto) as DurableFrame[],
    gap: wire.gap && gapFromProto(wire.gap),
    trimmed: startsAtOldest && next.sequence > wire.frames.length,
    next,
    head: positionFromProto(wire.head),
    closed: wire.closed,
    sealed: wire.sealed,
  };
}
