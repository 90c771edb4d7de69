import { timestampDate } from '@bufbuild/protobuf/wkt';

import { checkText } from './errors.js';
import { frameFromProto, gapFromProto, positionFromProto, type DurableFrame, type Gap } from './events.js';
import type { ReadFramesResponse, Stream } from './gen/fanfare/v1/fanfare_pb.js';
import { checkKeys } from './options.js';
import type { Position } from './position.js';

/** Identifies a stream. */
export interface StreamName {
  /** The stream's channel, 1 to 255 bytes. */
  channel: string;
  /** The stream's scope, 0 to 255 bytes. Default: empty. */
  scope?: string | undefined;
}

/** The state of a stream. A stream is never both closed and sealed. */
export interface StreamState {
  /**
   * The stream's newest position. For a closed stream, it comes after the close and has sequence 0. A
   * subscription that starts there waits for the stream to reopen.
   */
  readonly head: Position;
  /** The oldest sequence number that can be replayed, or `head.sequence + 1` if no frames are retained. */
  readonly oldest: bigint;
  /** True if the stream has ended and its frames were discarded. */
  readonly closed: boolean;
  /** True if the stream is complete and its frames remain readable. */
  readonly sealed: boolean;
  /** When the stream was created, by the database's clock. */
  readonly created: Date;
  /** When the stream last changed, by the database's clock. */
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
  /** Contiguous frames; empty if there are no more. An empty page can still have a gap. */
  readonly frames: readonly DurableFrame[];
  /** Set if the read could not continue from `after`. */
  readonly gap: Gap | undefined;
  /** True if the read skipped frames that are no longer retained. */
  readonly trimmed: boolean;
  /** The position to continue from, either by reading the next page or by subscribing. */
  readonly next: Position;
  /** The stream's newest position. Its epoch and sequence are 0 if the stream does not exist. */
  readonly head: Position;
  /** True if the stream has ended and its frames were discarded. */
  readonly closed: boolean;
  /** True if the stream is complete and its frames remain readable. */
  readonly sealed: boolean;
}

/** A larger object can name a stream. Without a scope, however, its other keys may be meant as one. */
export function checkStreamName(stream: StreamName): void {
  if (!('scope' in Object(stream))) {
    checkKeys('stream', stream, { channel: true, scope: true });
  }
}

export function streamToProto({ channel, scope = '' }: StreamName): { channel: string; scope: string } {
  checkText('channel', channel);
  checkText('scope', scope);
  return { channel, scope };
}

export function stateFromProto({ head, oldest, closed, sealed, created, updated }: Stream): StreamState {
  return { head: positionFromProto(head), oldest, closed, sealed, created: timestampDate(created!), updated: timestampDate(updated!) };
}

export function pageFromProto(response: ReadFramesResponse, after: Position | undefined): Page {
  const next = positionFromProto(response.next);
  const startsAtOldest = !after || response.gap !== undefined;
  return {
    frames: response.frames.map(frameFromProto) as DurableFrame[],
    gap: response.gap && gapFromProto(response.gap),
    // If the page starts at frame 1, next.sequence equals the number of frames in the page.
    // A larger value means that earlier frames are no longer retained.
    trimmed: startsAtOldest && next.sequence > response.frames.length,
    next,
    head: positionFromProto(response.head),
    closed: response.closed,
    sealed: response.sealed,
  };
}
