import { PassThrough } from 'node:stream';

import { create } from '@bufbuild/protobuf';
import type { Client } from '@grpc/grpc-js';

import { callBidiStreaming, encode, type CallOptions } from './calls.js';
import { errorFromProto, toFanfareError, FanfareError } from './errors.js';
import { FanfareService, PublishPipelineRequestSchema, type FrameInput as WireFrameInput } from './gen/fanfare/v1/fanfare_pb.js';
import { publishedFromProto, type Published } from './publish.js';
import { maxTimerMs } from './retry.js';
import { onAbort } from './signals.js';

// A call takes new batches until it reaches one of these limits, and then ends after the last
// response. The time limit frees idle calls and lets one timer serve as the timeout of the
// call's batches. The size limits are within the server's window, so a locked stream cannot
// block the call. They also give an oversized frame a call of its own to abort.
const callMs = 1_000;
export const maxCallFrames = 1000;
export const maxCallBytes = 1 << 20;

/** The outcome of one attempt to publish a batch. */
export interface BatchOutcome {
  /** The server's response to each frame, if it arrived. */
  responses: (Published | FanfareError | undefined)[];
  /** The reason that responses are missing. */
  callError?: FanfareError;
}

/**
 * Lets all publishers on a connection share a PublishPipeline call, so that they need few
 * HTTP/2 streams and little quota. Calls may overlap without reordering frames, because a
 * publisher has only one batch in flight.
 */
export class Pipeline {
  readonly #client: Client;
  /** The calls that take new batches, by timeout. */
  readonly #calls = new Map<number, Call>();
  readonly #closed = new AbortController();

  constructor(client: Client) {
    this.#client = client;
  }

  /** Makes one attempt to publish frames whose total size is `bytes`. Never rejects. */
  send(frames: readonly WireFrameInput[], bytes: number, { metadata, signal }: CallOptions, timeout: number): Promise<BatchOutcome> {
    const token = String(metadata.get('authorization'));
    let call = this.#calls.get(timeout);
    if (call?.token !== token || !call.hasRoom(frames.length, bytes)) {
      call?.close();
      call = new Call(token, () => this.#calls.delete(timeout));
      this.#calls.set(timeout, call);
      void call.run(this.#client, { metadata, signal: this.#closed.signal }, timeout + callMs);
    }
    return call.send(frames, bytes, signal);
  }

  /** Lets the open calls finish their batches, and makes later batches start new calls. */
  endCalls(): void {
    this.#calls.forEach((call) => call.close());
  }

  /** Cancels the calls. */
  close(): void {
    this.#closed.abort();
  }
}

class Call {
  readonly token: string;
  readonly #onClose: () => void;
  readonly #requests = new PassThrough({ objectMode: true });
  readonly #closeAt = performance.now() + callMs;
  /** Maps the request ID of each unanswered frame to the function that takes its response. */
  readonly #waiting = new Map<number, (response: Published | FanfareError) => void>();
  /** Ends each unfinished batch with the call's error. */
  readonly #batches = new Set<(error: FanfareError) => void>();
  #frames = 0;
  #bytes = 0;

  constructor(token: string, onClose: () => void) {
    this.token = token;
    this.#onClose = onClose;
  }

  hasRoom(frames: number, bytes: number): boolean {
    return this.#frames + frames <= maxCallFrames && this.#bytes + bytes <= maxCallBytes && performance.now() < this.#closeAt;
  }

  send(frames: readonly WireFrameInput[], bytes: number, signal: AbortSignal): Promise<BatchOutcome> {
    const firstId = this.#frames;
    this.#frames += frames.length;
    this.#bytes += bytes;
    // Each publisher checks its own seal. The server would also count other publishers' failures.
    const request = create(PublishPipelineRequestSchema, {
      requestId: BigInt(firstId), frame: frames[0]!, moreFrames: frames.slice(1), allowIncompleteSeal: true,
    });
    this.#requests.write(encode(PublishPipelineRequestSchema, request));
    let unregister: () => void;
    return new Promise<BatchOutcome>((resolve) => {
      const responses: BatchOutcome['responses'] = [];
      const fail = (callError: FanfareError) => resolve({ responses, callError });
      let missing = frames.length;
      frames.forEach((_, i) => this.#waiting.set(firstId + i, (response) => {
        responses[i] = response;
        if (--missing === 0) {
          this.#batches.delete(fail);
          resolve({ responses });
        }
      }));
      this.#batches.add(fail);
      unregister = onAbort(signal, () => fail(new FanfareError('CANCELLED', 'the call was canceled')));
    }).finally(() => unregister());
  }

  /** Half-closes the call. */
  close(): void {
    if (!this.#requests.writableEnded) {
      this.#requests.end();
      this.#onClose();
    }
  }

  async run(client: Client, { metadata, signal }: CallOptions, timeout: number): Promise<void> {
    const controller = new AbortController();
    const unregister = onAbort(signal, () => controller.abort());
    const closeTimer = setTimeout(() => this.close(), callMs);
    const abortTimer = setTimeout(() => controller.abort(), Math.min(timeout, maxTimerMs));
    let error = new FanfareError('CANCELLED', 'the call ended without a response');
    try {
      const options = { metadata, signal: controller.signal };
      const messages = callBidiStreaming(client, FanfareService.method.publishPipeline, this.#requests, options, Infinity);
      for await (const message of messages) {
        for (const { requestId, outcome } of [message, ...message.moreResponses]) {
          const settle = this.#waiting.get(Number(requestId));
          settle?.(outcome.case === 'error' ? errorFromProto(outcome.value) : publishedFromProto(outcome.value!));
          this.#waiting.delete(Number(requestId));
        }
      }
    } catch (thrown) {
      const timedOut = controller.signal.aborted && !signal.aborted;
      error = timedOut ? new FanfareError('DEADLINE_EXCEEDED', `no response within ${timeout} ms`) : toFanfareError(thrown);
    }
    unregister();
    clearTimeout(closeTimer);
    clearTimeout(abortTimer);
    this.close();
    this.#batches.forEach((fail) => fail(error));
  }
}
