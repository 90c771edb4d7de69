// Reads stored frames for the tail, outside its subscription.
import {
  epochOf,
  getStream,
  readFrames,
  sequenceOf,
  type Position,
  type StoredFrame,
  type StreamName,
} from './protocol';

/** The limits of one load of older frames. */
const maxFrames = 100n;
const maxBytes = 8 << 20;

/** Returns the frames just before the one at `position`, newest first. It fails if that frame is gone. */
export async function framesBefore(name: StreamName, position: Position, signal: AbortSignal): Promise<StoredFrame[]> {
  const end = sequenceOf(position);
  // The epoch is a guess, which is wrong if the database restarted in between. The server then
  // starts at the oldest frame.
  let after = end > maxFrames + 1n ? `${epochOf(position)}-${end - maxFrames - 1n}` : '';
  let limit = Number(maxFrames) + 1;
  const frames: StoredFrame[] = [];
  let bytes = 0;
  for (;;) {
    const page = await readFrames(name, after, limit, signal);
    if (page.gap) {
      frames.length = bytes = 0;
    }
    for (const frame of page.frames) {
      if (frame.position === position) {
        return frames;
      }
      frames.unshift(frame);
      bytes += frame.payload.length;
      while (frames.length > maxFrames || (bytes > maxBytes && frames.length > 1)) {
        bytes -= frames.pop()!.payload.length;
      }
    }
    if (page.frames.length === 0 || sequenceOf(page.next) >= end) {
      throw new Error('they are no longer stored');
    }
    after = page.next;
    limit = Math.min(Number(end - sequenceOf(after)), 1000);
  }
}

/**
 * Returns the position from which to follow a stream that was closed after `last`. That is the closed
 * stream's head, from which no frame can be missed. If the stream has already been reopened, it may
 * have been closed again too, so the result is `last`, for which the server reports a gap.
 */
export async function positionAfterClose(name: StreamName, last: Position, signal: AbortSignal): Promise<Position> {
  const stream = await getStream(name, signal);
  if (!stream?.closed) {
    return last;
  }
  const { gap } = await readFrames(name, last, 1, signal); // shows whether that was the same close
  return gap ? last : stream.head;
}
