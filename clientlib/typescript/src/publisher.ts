import { encode } from './calls.js';
import { toFanfareError, FanfareError, OutOfOrderError } from './errors.js';
import { FrameInputSchema, type FrameInput as WireFrameInput } from './gen/fanfare/v1/fanfare_pb.js';
import { checkOneArgument } from './options.js';
import { maxCallBytes, maxCallFrames, type BatchOutcome } from './pipeline.js';
import { frameToProto, isIdempotent, type FrameInput, type Published } from './publish.js';
import { afterAmbiguousAttempt, isAmbiguous, isTransientAndHadNoEffect, outcomeUnknown } from './retry.js';

type Send = (frames: WireFrameInput[], bytes: number) => Promise<BatchOutcome>;

/** Runs `attempt` until it resolves, or until the retry policy for `frames` gives up. */
type Retry = (frames: WireFrameInput[], attempt: (send: Send) => Promise<FanfareError | undefined>) => Promise<FanfareError | undefined>;

interface QueuedFrame {
  wire: WireFrameInput;
  bytes: number;
  published?: Published;
  /** Whether an attempt that failed may have stored the frame. */
  maybeStored?: boolean;
  /** Whether an attempt has failed, so that a later result is that of a resend. */
  resent?: boolean;
  resolve: (result: Published) => void;
  reject: (error: FanfareError) => void;
}

// Limits the errors that a client keeps for a caller who never looks at them. Further ones are logged.
const maxUnreportedErrors = 100;

/** A client's publishers that have unacknowledged frames, or an error that the application has not seen. */
export class Publishers {
  /** Maps each publisher that is sending to a promise that resolves when its queue is empty. */
  readonly active = new Map<Publisher, Promise<void>>();
  readonly unreported = new Map<Publisher, FanfareError>();
  /** Set when the client starts to close. Publishers then take no more frames. */
  closed = false;

  get #pending(): number {
    return [...this.active.keys()].reduce((sum, { pending }) => sum + pending, 0);
  }

  /**
   * Waits for the queued frames, and rejects with an error that the application has not seen. Calls
   * `cancel` once the frames have results, or if none gets one within `timeout` milliseconds.
   */
  async close(timeout: number, cancel: () => void): Promise<void> {
    this.closed = true;
    if (this.active.size > 0) {
      let before = this.#pending;
      const timer = setInterval(() => (this.#pending === before ? cancel() : (before = this.#pending)), timeout);
      const warn = () => console.warn('fanfare: exiting with %d unacknowledged frames, which may be lost; await client.close()', this.#pending);
      process.once('exit', warn);
      await Promise.all(this.active.values());
      process.off('exit', warn);
      clearInterval(timer);
    }
    cancel();
    await Promise.resolve(); // lets a flush that is waiting report its error first
    const [error] = this.unreported.values();
    this.unreported.clear();
    if (error) {
      throw error;
    }
  }
}

/** A frame's promise, which tells its publisher when the application waits for an error from it. */
class Result extends Promise<Published> {
  /** Derived promises need no tracking. */
  static override readonly [Symbol.species] = Promise;
  onRejectionHandled = () => {};

  // Both `await` and `catch` call this method.
  override then<A = Published, B = never>(
    onFulfilled?: ((value: Published) => A | PromiseLike<A>) | null,
    onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    return super.then<A, B>(onFulfilled, (error: unknown) => {
      this.onRejectionHandled();
      return onRejected ? onRejected(error) : Promise.reject(error);
    });
  }
}

/**
 * Publishes frames in call order, without making the caller wait for each one. Only one
 * request is in flight at a time, so retries cannot reorder batches. Frames that are queued
 * in the meantime form the next batch.
 *
 * The publisher stops at the first frame that fails, and never seals an incomplete stream.
 * After a database failure or `STREAM_SEALED`, later frames of the same batch may have been
 * stored, as their promises report. A frame with an expectation or your own idempotency key
 * ends its batch. If a retry after lost responses has reordered frames, the frame that was
 * stored too early fails with {@link OutOfOrderError}.
 *
 * Use separate publishers for streams that should fail independently. A client's publishers
 * share PublishPipeline calls, and an idle publisher holds no resources.
 */
export class Publisher {
  readonly #retry: Retry;
  readonly #publishers: Publishers;
  /** Records that the application has seen the error, so that closing the client does not report it. */
  readonly #markReported = () => void this.#publishers.unreported.delete(this);
  /** The unacknowledged frames, starting with the batch in flight. */
  readonly #queue: QueuedFrame[] = [];
  /** Resolves when the newest queued frame has succeeded or failed. */
  #lastFrameSettled: Promise<unknown> = Promise.resolve();
  #failure: FanfareError | undefined;

  /** Use {@link Client.publisher}. @internal */
  constructor(publishers: Publishers, retry: Retry) {
    this.#publishers = publishers;
    this.#retry = retry;
  }

  /** The number of unacknowledged frames. To limit memory, await {@link flush} when this number is high. */
  get pending(): number {
    return this.#queue.length;
  }

  /**
   * Queues a copy of a frame. Results, retries and errors are as for {@link Client.publish},
   * plus `ABORTED` if an earlier frame failed.
   * The promise may be ignored, because {@link flush} and {@link Client.close} also report the
   * failure. A frame that fails client-side validation is also logged with `console.warn`.
   */
  publish(frame: FrameInput): Promise<Published> {
    const lengthBefore = this.#queue.length;
    const result = new Result((resolve, reject) => this.#queue.push({ ...this.#prepare(frame, arguments), resolve, reject }));
    result.onRejectionHandled = this.#markReported;
    const settled = Promise.prototype.then.call(result, undefined, () => {});
    // If #prepare threw, the frame was not queued and result is already rejected.
    if (this.#queue.length > lengthBefore) {
      this.#lastFrameSettled = settled;
      if (lengthBefore === 0) {
        this.#publishers.active.set(this, this.#drain());
      }
    }
    return result;
  }

  /** Waits for the frames queued so far. Rejects with the error that stopped the publisher. */
  async flush(): Promise<void> {
    await this.#lastFrameSettled;
    if (this.#failure) {
      this.#markReported();
      throw this.#failure;
    }
  }

  #prepare(frame: FrameInput, args: IArguments): Pick<QueuedFrame, 'wire' | 'bytes'> {
    if (this.#failure) {
      throw stoppedError(this.#failure);
    }
    if (this.#publishers.closed) {
      this.#fail(new FanfareError('CANCELLED', 'the client is closed'));
      throw this.#failure;
    }
    try {
      checkOneArgument(args, 'publish takes one object with the stream, the payload and the other fields of the frame');
      const wire = frameToProto(frame);
      if (typeof frame.payload === 'object') {
        wire.payload = new Uint8Array(wire.payload); // the caller may reuse its buffer
      }
      return { wire, bytes: encode(FrameInputSchema, wire).length };
    } catch (thrown) {
      const error = toFanfareError(thrown);
      this.#fail(error);
      // The caller may ignore the promise and not flush for a long time, and all later frames fail too.
      console.warn('fanfare: publisher stopped by an invalid frame: %s', error.message);
      throw error;
    }
  }

  async #drain(): Promise<void> {
    while (this.#queue.length > 0) {
      const batch = this.#nextBatch();
      const error = await this.#retry(batch.map(({ wire }) => wire), (send) => attemptBatch(batch, send)).catch(toFanfareError);
      const errors = findOutOfOrder(batch);
      const first = batch.find(({ published }) => !published);
      if (error && first) {
        errors.set(first, first.maybeStored ? afterAmbiguousAttempt(error) : error);
      }
      const failure = batch.map((frame) => errors.get(frame)).find(Boolean);
      if (failure) {
        this.#fail(failure);
      }
      for (const frame of this.#queue.splice(0, failure ? Infinity : batch.length)) {
        if (errors.has(frame)) {
          frame.reject(errors.get(frame)!);
        } else if (frame.published) {
          frame.resolve(frame.published);
        } else {
          frame.reject(frame.maybeStored ? outcomeUnknown(error!) : stoppedError(failure!));
        }
      }
    }
    this.#publishers.active.delete(this);
  }

  #fail(error: FanfareError): void {
    this.#failure = error;
    if (this.#publishers.unreported.size < maxUnreportedErrors) {
      this.#publishers.unreported.set(this, error);
    } else {
      console.warn('fanfare: publisher failed: %s', error.message);
    }
  }

  /**
   * Returns the frames at the front of the queue that can be sent together. A batch is not
   * atomic. A sealing frame therefore waits for the results of earlier frames, and a frame
   * that can conflict (it has an expectation or the caller's own key) ends its batch. Frames
   * with and without idempotency keys go in separate batches, because a frame without a key
   * makes its batch unsafe to retry.
   */
  #nextBatch(): QueuedFrame[] {
    const batch: QueuedFrame[] = [];
    let total = 0;
    for (const frame of this.#queue) {
      total += frame.bytes;
      const full = batch.length === maxCallFrames || total > maxCallBytes;
      if (batch[0] && (full || frame.wire.seal || isIdempotent([frame.wire]) !== isIdempotent([batch[0].wire]))) {
        break;
      }
      batch.push(frame);
      const hasOwnKey = frame.wire.idempotencyKey !== '' && !frame.wire.generatedKey;
      if (hasOwnKey || frame.wire.expectedSequence !== undefined) {
        break;
      }
    }
    return batch;
  }
}

/**
 * Sends a batch's unpublished frames and records the results. If a frame fails, rejects so
 * that the retry policy takes over. However, if a retry could store a rejected frame after a
 * later frame of its stream, resolves to the error instead.
 */
async function attemptBatch(batch: QueuedFrame[], send: Send): Promise<FanfareError | undefined> {
  const frames = batch.filter(({ published }) => !published);
  const { responses, callError } = await send(frames.map(({ wire }) => wire), frames.reduce((sum, { bytes }) => sum + bytes, 0));
  const errors: FanfareError[] = [];
  const rejectedStreams = new Set<string>();
  const unansweredStreams = new Set<string>();
  let overtaken = false;
  for (const [i, frame] of frames.entries()) {
    const result = responses[i] ?? callError!;
    if (result instanceof FanfareError) {
      errors.push(result);
      frame.maybeStored ||= isAmbiguous(result);
      frame.resent = true;
      overtaken ||= !responses[i] && isAmbiguous(result) && rejectedStreams.has(streamOf(frame));
      (responses[i] ? rejectedStreams : unansweredStreams).add(streamOf(frame));
    } else {
      frame.published = result;
      overtaken ||= errors.length > 0 && (rejectedStreams.has(streamOf(frame)) || unansweredStreams.has(streamOf(frame)));
    }
  }
  const [error] = errors;
  if (error && !overtaken) {
    throw isTransientAndHadNoEffect(error, true) ? errors.find(isAmbiguous) ?? error : error;
  }
  return error;
}

/**
 * Returns an error for each resent frame that an earlier attempt stored without a frame before
 * it. Epochs are ignored, because they change when the database restarts.
 */
function findOutOfOrder(batch: QueuedFrame[]): Map<QueuedFrame, FanfareError> {
  const errors = new Map<QueuedFrame, FanfareError>();
  const highestSequences = new Map<string, bigint>();
  for (const frame of batch) {
    if (!frame.resent || !frame.published?.position) {
      continue;
    }
    const { position, duplicate } = frame.published;
    if (position.sequence >= (highestSequences.get(streamOf(frame)) ?? 0n)) {
      highestSequences.set(streamOf(frame), position.sequence);
    } else if (duplicate) {
      errors.set(frame, new OutOfOrderError(position));
    }
  }
  return errors;
}

function streamOf({ wire }: QueuedFrame): string {
  return JSON.stringify([wire.channel, wire.scope]);
}

function stoppedError(cause: FanfareError): FanfareError {
  return new FanfareError('ABORTED', `frame not published because an earlier frame failed: ${cause.message}`, { cause });
}
