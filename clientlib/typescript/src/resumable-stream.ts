/**
 * The interface of the npm package `resumable-stream`, on sealed Fanfare streams.
 *
 * @packageDocumentation
 */

// Each resumable stream is one Fanfare stream with these frames, named by their event types:
//
//   start      Frame 1. The process that stores it is the producer. The payload is its producerTimeout.
//   text       One or more chunks of the source.
//   heartbeat  The producer is alive, but its source is silent.
//   end        Seals a complete stream.
//   error      Seals an incomplete stream. The payload is the reason.
//
// A stream that is sealed without an end or error frame was stopped.
//
// Heartbeats are durable so that a reader can declare the producer dead with a conditional
// publish, which fails if the reader has merely missed frames. They also work in polling mode,
// which has no ephemeral frames.

import type { Client } from './client.js';
import { checkText, invalidField, toFanfareError, FanfareError, GapError } from './errors.js';
import { checkKeys } from './options.js';
import type { Publisher } from './publisher.js';
import { maxTimerMs, sleep } from './retry.js';
import { onAbort } from './signals.js';
import type { StreamName } from './streams.js';

/** Options for {@link createResumableStreamContext}. */
export interface CreateResumableStreamContextOptions {
  /** Its token needs the publish, subscribe and seal permissions on the channel. */
  client: Client;
  /**
   * The channel of the streams; a stream's ID is its scope. The channel's backlog must hold a whole
   * stream. Default `'resumable-stream'`.
   */
  channel?: string | undefined;
  /**
   * Keeps a serverless function alive until the promise resolves, as `after` from `next/server`
   * does. The promise never rejects. Pass null in a long-running server.
   */
  waitUntil: ((promise: Promise<unknown>) => void) | null;
  /**
   * Milliseconds without a frame after which readers declare the producer dead. While its source is
   * silent, a producer stores a heartbeat after each third of this time. Default 30,000.
   */
  producerTimeout?: number | undefined;
  /** Milliseconds that the source may be silent before the stream fails. Default 3,600,000. */
  sourceTimeout?: number | undefined;
  /**
   * Returns a last chunk, with which a reader ends instead of failing. Use it to report the error
   * within an HTTP response that has already begun. Default: readers fail.
   */
  errorChunk?: ((error: FanfareError) => string) | undefined;
  /**
   * Called in the producer's process if its source or a publish fails. It must not throw. Default:
   * logs with `console.warn`.
   */
  onError?: ((error: unknown, streamId: string) => void) | undefined;
}

/**
 * Creates the source of a stream. The stream already exists, so this is the place to save its ID for
 * other readers. If the stream is stopped or fails, the source is canceled and the signal is aborted.
 */
export type MakeStream = (signal: AbortSignal) => ReadableStream<string> | Promise<ReadableStream<string>>;

/**
 * Creates and reads resumable streams. A stream ID has 1 to 255 bytes, without control characters.
 *
 * A reader yields the source's text from the start, less `skipCharacters` UTF-16 code units. Chunk
 * boundaries are not kept, and unpaired surrogates become U+FFFD. A reader holds no resources until
 * its first read, and canceling it does not affect the producer.
 *
 * A reader ends normally only if the text is complete. Otherwise it fails with a
 * {@link FanfareError}, whose reason is `STOPPED`, `PRODUCER_FAILED`, `PRODUCER_TIMEOUT`, `TRIMMED`
 * or that of a failed subscription.
 */
export interface ResumableStreamContext {
  /**
   * Returns a reader, or null if the stream has ended. If the stream does not exist, one of the
   * concurrent callers in all processes runs `makeStream`, and stores its text in the background.
   */
  resumableStream(streamId: string, makeStream: MakeStream, skipCharacters?: number): Promise<ReadableStream<string> | null>;
  /** The same as {@link resumableStream}: it never overwrites an existing stream. */
  createNewResumableStream(streamId: string, makeStream: MakeStream, skipCharacters?: number): Promise<ReadableStream<string> | null>;
  /** Returns a reader, null if the stream has ended, or undefined if it does not exist. */
  resumeExistingStream(streamId: string, skipCharacters?: number): Promise<ReadableStream<string> | null | undefined>;
  /**
   * Returns null if the stream does not exist, `'DONE'` if it has ended for any reason, and true
   * otherwise. The stream of a dead producer ends only when a reader times out.
   */
  hasExistingStream(streamId: string): Promise<null | true | 'DONE'>;
  /** Returns a reader even if the stream has ended, or undefined if it does not exist. */
  replayStream(streamId: string, skipCharacters?: number): Promise<ReadableStream<string> | undefined>;
  /**
   * Stops a stream, whichever process produces it. The text stored so far stays readable. Stopping
   * a stream that has ended has no effect, and stopping one that does not exist keeps it from starting.
   */
  stopStream(streamId: string): Promise<void>;
}

// A frame has at most 48 KiB of text, because a UTF-16 code unit takes up to three bytes.
const maxFrameLength = 16_384;
const flushIntervalMs = 50;

/**
 * Returns a context, which holds no resources of its own.
 *
 * @throws RangeError if a timeout is out of range.
 */
export function createResumableStreamContext(options: CreateResumableStreamContextOptions): ResumableStreamContext {
  checkKeys('options', options, {
    client: true, channel: true, waitUntil: true, producerTimeout: true, sourceTimeout: true, errorChunk: true, onError: true,
  });
  const { client, channel = 'resumable-stream', waitUntil, errorChunk, producerTimeout = 30_000, sourceTimeout = 3_600_000 } = options;
  const onError = options.onError ?? ((error, streamId) => console.warn('fanfare: resumable stream %j failed:', streamId, error));
  checkRange('producerTimeout', producerTimeout, 3 * flushIntervalMs, maxTimerMs);
  checkRange('sourceTimeout', sourceTimeout, 1, maxTimerMs);

  // Without this check, all callers that lack an ID would share the default scope, and read each other's text.
  function streamOf(streamId: string): StreamName {
    if (streamId == null || streamId === '') {
      throw invalidField('streamId', 'is missing or empty');
    }
    checkText('streamId', streamId);
    return { channel, scope: streamId };
  }

  function newReader(scope: string, skipCharacters = 0): ReadableStream<string> {
    checkRange('skipCharacters', skipCharacters, 0, Number.MAX_SAFE_INTEGER);
    return toReadableStream((signal) => readText(client, { channel, scope }, producerTimeout, signal), skipCharacters, errorChunk);
  }

  async function hasExistingStream(scope: string): Promise<null | true | 'DONE'> {
    try {
      const { closed, sealed } = await client.getStream(streamOf(scope));
      return closed ? null : sealed ? 'DONE' : true;
    } catch (error) {
      if (hasReason(error, 'STREAM_NOT_FOUND')) {
        return null;
      }
      throw error;
    }
  }

  async function resumableStream(scope: string, makeStream: MakeStream, skipCharacters?: number): Promise<ReadableStream<string> | null> {
    const reader = newReader(scope, skipCharacters);
    const producer = new Producer(client, streamOf(scope), producerTimeout, sourceTimeout);
    if (!(await producer.claim())) {
      return (await hasExistingStream(scope)) === true ? reader : null;
    }
    const finished = producer.run(makeStream, (error) => onError(error, scope));
    waitUntil?.(finished);
    return reader;
  }

  return {
    resumableStream,
    createNewResumableStream: resumableStream,
    hasExistingStream,
    async resumeExistingStream(scope, skipCharacters) {
      const state = await hasExistingStream(scope);
      return state === null ? undefined : state === 'DONE' ? null : newReader(scope, skipCharacters);
    },
    async replayStream(scope, skipCharacters) {
      return (await hasExistingStream(scope)) === null ? undefined : newReader(scope, skipCharacters);
    },
    async stopStream(scope) {
      await client.sealStream(streamOf(scope));
    },
  };
}

/** Copies a source to a stream. */
class Producer {
  readonly #client: Client;
  readonly #stream: StreamName;
  readonly #producerTimeout: number;
  readonly #sourceTimeout: number;
  readonly #publisher: Publisher;
  /** Aborted, with the cause as its reason, when the producer must stop reading the source. */
  readonly #interrupted = new AbortController();
  #buffer = '';
  #frames = 0n;
  #lastFrameAt = 0;
  /** When the pending read of the source began, or Infinity if there is none. */
  #waitingSince = Infinity;

  constructor(client: Client, stream: StreamName, producerTimeout: number, sourceTimeout: number) {
    this.#client = client;
    this.#stream = stream;
    this.#producerTimeout = producerTimeout;
    this.#sourceTimeout = sourceTimeout;
    this.#publisher = client.publisher();
  }

  /** Stores the first frame. Returns false if the stream already exists. */
  async claim(): Promise<boolean> {
    try {
      await this.#publish('start', String(this.#producerTimeout));
      return true;
    } catch (error) {
      if (isConflict(error)) {
        return false;
      }
      throw error;
    }
  }

  /** Runs the source and seals the stream. Never rejects. */
  async run(makeStream: MakeStream, onError: (error: unknown) => void): Promise<void> {
    const source = new AbortController();
    const copied = new AbortController();
    // The source gets the standard AbortError, which callees such as fetch do not treat as a failure.
    onAbort(this.#interrupted.signal, () => source.abort());
    const interrupt = (error: unknown) => this.#interrupted.abort(error);
    const background = [this.#watch(copied.signal).catch(interrupt), this.#flushPeriodically(copied.signal).catch(interrupt)];
    await this.#copy(makeStream, source.signal).catch(interrupt);
    copied.abort();
    await Promise.all(background);
    // Store the remaining text even if the source has failed.
    await this.#flush(true).catch(interrupt);
    if (!source.signal.aborted) {
      await this.#publish('end', '', true).catch(interrupt);
    }
    const cause: unknown = this.#interrupted.signal.reason;
    if (!source.signal.aborted || cause === stopped || hasReason(cause, 'STREAM_SEALED')) {
      return;
    }
    onError(cause);
    // The cause is not stored, because readers may pass it on to users. If this publish fails too,
    // readers time out.
    await this.#client.publish({ ...this.#stream, eventType: 'error', payload: 'PRODUCER_FAILED', seal: true }).catch(() => {});
  }

  /** Reads the source. It waits while a full frame is being stored, which bounds memory. */
  async #copy(makeStream: MakeStream, signal: AbortSignal): Promise<void> {
    this.#waitingSince = performance.now();
    const opening = Promise.resolve(makeStream(signal)).then((source) => source.getReader());
    // Canceling also ends a pending read.
    onAbort(signal, () => void opening.then((reader) => reader.cancel(signal.reason)).catch(() => {}));
    const reader = await Promise.race([opening, new Promise<void>((resolve) => onAbort(signal, resolve))]);
    while (reader) {
      this.#waitingSince = performance.now();
      const { done, value: chunk } = await reader.read();
      this.#waitingSince = Infinity;
      if (done) {
        return;
      }
      if (typeof chunk !== 'string') {
        throw new TypeError(`the source must yield strings, got ${typeof chunk}; pipe bytes through a TextDecoderStream`);
      }
      // Split only chunks that exceed a frame, so that an incomplete stream ends with a whole chunk.
      if (this.#buffer.length + chunk.length > maxFrameLength) {
        await this.#flush();
      }
      this.#buffer += chunk;
      if (this.#buffer.length > maxFrameLength) {
        await this.#flush();
      }
    }
  }

  /** Throws as soon as another process ends the stream, even if the source is silent. */
  async #watch(signal: AbortSignal): Promise<void> {
    for await (const event of this.#client.subscribe({ ...this.#stream, start: { last: 1 }, signal })) {
      if (event.type === 'closed') {
        throw stopped;
      }
    }
    if (!signal.aborted) {
      throw clientClosedError();
    }
  }

  async #flushPeriodically(signal: AbortSignal): Promise<void> {
    for (; !signal.aborted; await sleep(flushIntervalMs, signal)) {
      await this.#flush();
      // Besides ending a hung source, this limit bounds the number of heartbeats.
      if (performance.now() - this.#waitingSince > this.#sourceTimeout) {
        throw new FanfareError('DEADLINE_EXCEEDED', `the source was silent for more than sourceTimeout (${this.#sourceTimeout} ms)`);
      }
      if (performance.now() - this.#lastFrameAt > this.#producerTimeout / 3) {
        await this.#publish('heartbeat');
      }
    }
  }

  /** Stores the buffer. Unless `final` is set, it keeps a trailing half of a surrogate pair. */
  async #flush(final = false): Promise<void> {
    for (;;) {
      let text = this.#buffer.slice(0, maxFrameLength);
      if (/[\ud800-\udbff]$/.test(text) && !(final && text === this.#buffer)) {
        text = text.slice(0, -1);
      }
      if (text === '') {
        return;
      }
      this.#buffer = this.#buffer.slice(text.length);
      const published = this.#publish('text', text);
      // Text that arrives during the publish waits for the next flush, so that it can be merged.
      const drained = this.#buffer === '';
      await published;
      if (drained) {
        return;
      }
    }
  }

  // Every frame names its predecessor. The producer therefore fails, rather than leave a hole in
  // the text, if the stream was closed or the database lost commits.
  async #publish(eventType: string, text = '', seal = false): Promise<void> {
    this.#lastFrameAt = performance.now();
    void this.#publisher.publish({ ...this.#stream, eventType, payload: Buffer.from(text), expected: { sequence: this.#frames++ }, seal });
    await this.#publisher.flush();
  }
}

/** Yields a stream's text. Unless the signal is aborted, it throws if the text is incomplete. */
async function* readText(client: Client, stream: StreamName, producerTimeout: number, signal: AbortSignal): AsyncGenerator<string, void, undefined> {
  const subscription = client.subscribe({ ...stream, signal });
  let sequence = 0n;
  let failure: FanfareError | undefined;
  // On success, the subscription delivers the error frame. After a conflict, it delivers the
  // frames that it has missed.
  const declareDead = () => client
    .publish({ ...stream, eventType: 'error', payload: 'PRODUCER_TIMEOUT', expected: { sequence }, seal: true }, { signal })
    .catch((cause: unknown) => {
      if (!isConflict(cause)) {
        failure = incompleteError('PRODUCER_TIMEOUT', cause);
        void subscription.close();
      }
    });
  let timer = setInterval(declareDead, producerTimeout);
  try {
    for await (const event of subscription) {
      if (event.type === 'subscribed' && event.trimmed && sequence === 0n) {
        throw incompleteError('TRIMMED');
      } else if (event.type === 'gap' && event.reason !== 'EPHEMERAL_MAYBE_MISSED') {
        throw event.reason === 'TRIMMED' ? incompleteError('TRIMMED') : new GapError(event);
      } else if (event.type === 'closed') {
        throw incompleteError('STOPPED');
      } else if (event.type !== 'frame' || event.ephemeral) {
        continue;
      }
      // The timer does not run while the consumer is busy.
      clearInterval(timer);
      sequence = event.position.sequence;
      const text = Buffer.from(event.payload).toString();
      switch (event.eventType) {
        case 'start':
          producerTimeout = Number(text) || producerTimeout;
          break;
        case 'text':
          yield text;
          break;
        case 'end':
          return;
        case 'error':
          throw incompleteError(text === 'PRODUCER_TIMEOUT' ? text : 'PRODUCER_FAILED');
      }
      timer = setInterval(declareDead, producerTimeout);
    }
  } finally {
    clearInterval(timer);
  }
  if (!signal.aborted) {
    throw failure ?? clientClosedError();
  }
}

function toReadableStream(read: (signal: AbortSignal) => AsyncGenerator<string, void, undefined>, skip: number, errorChunk: CreateResumableStreamContextOptions['errorChunk']): ReadableStream<string> {
  const canceled = new AbortController();
  const texts = read(canceled.signal);
  return new ReadableStream<string>({
    async pull(controller) {
      try {
        let next = await texts.next();
        for (; !next.done && next.value.length <= skip; next = await texts.next()) {
          skip -= next.value.length;
        }
        if (!next.done) {
          controller.enqueue(next.value.slice(skip));
          skip = 0;
          return;
        }
      } catch (error) {
        if (errorChunk === undefined || canceled.signal.aborted) {
          throw error;
        }
        controller.enqueue(errorChunk(toFanfareError(error)));
      }
      if (!canceled.signal.aborted) {
        controller.close();
      }
    },
    async cancel() {
      canceled.abort();
      await texts.return();
    },
    // Without a queue, a reader subscribes only when it is read, and an error discards no text.
  }, { highWaterMark: 0 });
}

/** The cause of an interruption that is not a failure. */
const stopped = Symbol('stopped');

const incompleteReasons = {
  STOPPED: ['CANCELLED', 'the stream was stopped before it was complete'],
  PRODUCER_FAILED: ['ABORTED', "the stream's producer failed; see the producer's log"],
  PRODUCER_TIMEOUT: ['DEADLINE_EXCEEDED', "the stream's producer sent no frame within producerTimeout"],
  TRIMMED: ['DATA_LOSS', "the stream's earlier frames are no longer retained; raise the channel's backlog or retention age"],
} as const;

function incompleteError(reason: keyof typeof incompleteReasons, cause?: unknown): FanfareError {
  const [code, message] = incompleteReasons[reason];
  return new FanfareError(code, message, { reason, cause });
}

function clientClosedError(): FanfareError {
  return new FanfareError('CANCELLED', 'the client is closed');
}

// This avoids instanceof, because the client may come from another copy of the package, as when a
// bundler gives each route its own.
function hasReason(error: unknown, reason: string): boolean {
  return (error as Partial<FanfareError> | null)?.reason === reason;
}

/** Reports whether a conditional publish failed because another process wrote first. */
function isConflict(error: unknown): boolean {
  return hasReason(error, 'EXPECTATION_FAILED') || hasReason(error, 'STREAM_SEALED');
}

function checkRange(name: string, value: number, min: number, max: number): void {
  if (!(Number.isInteger(value) && value >= min && value <= max)) {
    throw new RangeError(`${name} must be an integer from ${min} to ${max}, got ${value}`);
  }
}
