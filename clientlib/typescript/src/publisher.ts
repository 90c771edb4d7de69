import { encode } from './calls.js';
import { toFanfareError, FanfareError, type Code } from './errors.js';
import { FrameInputSchema, type FrameInput as WireFrameInput } from './gen/fanfare/v1/fanfare_pb.js';
import { frameToProto, isIdempotent, type FrameInput, type Published } from './publish.js';

const maxBatchFrames = 1000;
const maxBatchBytes = 1 << 20;

// Error codes that a single frame can cause. When a batch fails with one of these codes,
// none of its frames were stored, so it is safe to split the batch and send it again.
const frameErrorCodes: ReadonlySet<Code> = new Set(['INVALID_ARGUMENT', 'ALREADY_EXISTS', 'ABORTED', 'FAILED_PRECONDITION', 'PERMISSION_DENIED']);

interface QueuedFrame {
  wire: WireFrameInput;
  bytes: number;
  resolve: (result: Published) => void;
  reject: (error: FanfareError) => void;
}

/**
 * Publishes frames in call order, without making the caller wait for each one. Only one
 * request is in flight at a time, so retries cannot reorder frames. Frames that are queued
 * in the meantime form the next batch.
 *
 * The publisher stops at the first frame that fails. It therefore never skips a frame or
 * seals an incomplete stream. Use separate publishers for streams that should fail
 * independently; an idle publisher holds no resources.
 */
export class Publisher {
  readonly #send: (frames: WireFrameInput[]) => Promise<Published[]>;
  /** The unacknowledged frames, starting with the batch in flight. */
  readonly #queue: QueuedFrame[] = [];
  /** Resolves when the newest queued frame has succeeded or failed. */
  #lastFrameSettled: Promise<unknown> = Promise.resolve();
  #failure: FanfareError | undefined;

  /** Use {@link Client.publisher}. @internal */
  constructor(send: (frames: WireFrameInput[]) => Promise<Published[]>) {
    this.#send = send;
  }

  /** The number of unacknowledged frames. To limit memory, await {@link flush} when this number is high. */
  get pending(): number {
    return this.#queue.length;
  }

  /**
   * Queues a frame. Do not modify its payload until it is published. Results, retries and
   * errors are as for {@link Client.publish}, plus `ABORTED` if an earlier frame failed.
   * The promise may be ignored, because {@link flush} also reports the failure.
   */
  publish(frame: FrameInput): Promise<Published> {
    const lengthBefore = this.#queue.length;
    const result = new Promise<Published>((resolve, reject) => this.#queue.push({ ...this.#prepare(frame), resolve, reject }));
    const settled = result.catch(() => {});
    // If #prepare threw, the frame was not queued and result is already rejected.
    if (this.#queue.length > lengthBefore) {
      this.#lastFrameSettled = settled;
      if (lengthBefore === 0) {
        void this.#drain();
      }
    }
    return result;
  }

  /** Waits for the frames queued so far. Rejects with the error that stopped the publisher. */
  async flush(): Promise<void> {
    await this.#lastFrameSettled;
    if (this.#failure) {
      throw this.#failure;
    }
  }

  #prepare(frame: FrameInput): Pick<QueuedFrame, 'wire' | 'bytes'> {
    if (this.#failure) {
      throw stoppedError(this.#failure);
    }
    try {
      const wire = frameToProto(frame);
      return { wire, bytes: encode(FrameInputSchema, wire).length };
    } catch (thrown) {
      this.#failure = toFanfareError(thrown);
      throw this.#failure;
    }
  }

  async #drain(): Promise<void> {
    let limit = maxBatchFrames;
    while (this.#queue.length > 0) {
      const batch = this.#nextBatch(limit);
      try {
        const results = await this.#send(batch);
        this.#queue.splice(0, batch.length).forEach(({ resolve }, i) => resolve(results[i]!));
        limit = Math.min(2 * limit, maxBatchFrames);
      } catch (thrown) {
        const error = toFanfareError(thrown);
        if (batch.length > 1 && frameErrorCodes.has(error.code)) {
          // Retry with half of the batch to find the rejected frame. Splitting also helps
          // if the batch was rejected because it mixed already published frames with new
          // ones.
          limit = Math.floor(batch.length / 2);
          continue;
        }
        this.#failure = error;
        const unsentError = stoppedError(error);
        this.#queue.splice(0).forEach(({ reject }, i) => reject(i < batch.length ? error : unsentError));
      }
    }
  }

  /**
   * Returns up to `limit` frames from the front of the queue. Frames with and without
   * idempotency keys go in separate batches, for two reasons. A durable frame without a key
   * would make the whole batch unsafe to retry. An ephemeral frame, which has no key, would be
   * skipped by the server if the durable frames in its batch were duplicates.
   */
  #nextBatch(limit: number): WireFrameInput[] {
    const batch: WireFrameInput[] = [];
    let total = 0;
    for (const { wire, bytes } of this.#queue) {
      total += bytes;
      if (batch[0] && (batch.length === limit || total > maxBatchBytes || isIdempotent([wire]) !== isIdempotent([batch[0]]))) {
        break;
      }
      batch.push(wire);
    }
    return batch;
  }
}

function stoppedError(cause: FanfareError): FanfareError {
  return new FanfareError('ABORTED', `frame not published because an earlier frame failed: ${cause.message}`, { cause });
}
