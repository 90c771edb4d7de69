import type { Readable, Writable } from 'node:stream';

import { fromBinary, toBinary, type DescMessage, type DescMethodBiDiStreaming, type DescMethodServerStreaming, type DescMethodUnary, type MessageShape } from '@bufbuild/protobuf';
import type { Client, ClientReadableStream, Metadata, ServiceError } from '@grpc/grpc-js';

import { toFanfareError, FanfareError, IdleTimeoutError } from './errors.js';
import { maxTimerMs } from './retry.js';
import { onAbort } from './signals.js';

const idleGraceMs = 1_000;

/** Appended to the error message when a call times out without any response. */
export const http2StreamLimitHint = "the connection may have reached a proxy's limit on concurrent HTTP/2 streams; allow at least 100";

/** The serializer for requests, which are already encoded. */
const passThrough = (bytes: Buffer): Buffer => bytes;

/** Encodes a request, or throws INVALID_ARGUMENT. */
export function encode<I extends DescMessage>(schema: I, request: MessageShape<I>): Buffer {
  try {
    const bytes = toBinary(schema, request);
    return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  } catch (cause) {
    throw new FanfareError('INVALID_ARGUMENT', cause instanceof Error ? cause.message : String(cause), { cause });
  }
}

/** Decodes a response. Its bytes fields share memory with the input. */
function decode<O extends DescMessage>(schema: O, bytes: Buffer): MessageShape<O> {
  // Convert to a plain Uint8Array first. Otherwise payloads would be Buffers, and callers
  // could be surprised that Buffer.slice(), unlike Uint8Array.slice(), does not copy.
  return fromBinary(schema, new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.byteLength));
}

function methodPath(method: { parent: { typeName: string }; name: string }): string {
  return `/${method.parent.typeName}/${method.name}`;
}

export interface CallOptions {
  metadata: Metadata;
  /** Cancels the call when it is aborted. */
  signal: AbortSignal;
  /** Called as soon as a streaming call ends, even if the caller has not read all its responses. */
  onEnd?: () => void;
}

/** Makes a unary call with a timeout in milliseconds. Rejects with a FanfareError. */
export function callUnary<I extends DescMessage, O extends DescMessage>(
  client: Client,
  method: DescMethodUnary<I, O>,
  request: Buffer,
  { metadata, signal }: CallOptions,
  timeout: number,
): Promise<MessageShape<O>> {
  return new Promise((resolve, reject) => {
    const done = (error: ServiceError | null, response?: MessageShape<O>) => {
      removeAbortListener();
      if (error) {
        reject(toFanfareError(error));
      } else {
        resolve(response!);
      }
    };
    const call = client.makeUnaryRequest(
      methodPath(method), passThrough, (bytes: Buffer) => decode(method.output, bytes), request, metadata,
      timeout === Infinity ? {} : { deadline: Date.now() + timeout }, done);
    const removeAbortListener = onAbort(signal, () => call.cancel());
  });
}

/**
 * Makes a server-streaming call with backpressure. Throws a FanfareError if the call
 * fails or if neither a message nor a heartbeat arrives for idleTimeout milliseconds.
 */
export async function* callServerStreaming<I extends DescMessage, O extends DescMessage>(
  client: Client,
  method: DescMethodServerStreaming<I, O>,
  request: Buffer,
  options: CallOptions,
  idleTimeout: number,
): AsyncGenerator<MessageShape<O>, void, undefined> {
  const call = client.makeServerStreamRequest<Buffer, MessageShape<O>>(
    methodPath(method), passThrough, (bytes) => decode(method.output, bytes), request, options.metadata);
  yield* readResponses(call, options, idleTimeout);
}

/** Makes a bidirectional call from a stream of encoded requests. Errors are as for {@link callServerStreaming}. */
export async function* callBidiStreaming<I extends DescMessage, O extends DescMessage>(
  client: Client,
  method: DescMethodBiDiStreaming<I, O>,
  requests: Readable,
  options: CallOptions,
  idleTimeout: number,
): AsyncGenerator<MessageShape<O>, void, undefined> {
  const call = client.makeBidiStreamRequest<Buffer, MessageShape<O>>(
    methodPath(method), passThrough, (bytes) => decode(method.output, bytes), options.metadata);
  requests.pipe<Writable>(call);
  yield* readResponses<MessageShape<O>>(call, options, idleTimeout);
}

async function* readResponses<T>(call: ClientReadableStream<T>, { signal, onEnd }: CallOptions, idleTimeout: number): AsyncGenerator<T, void, undefined> {
  const cancel = () => call.cancel();
  // The iterator reports errors only while it is being read. Without this listener, a
  // later cancellation error would crash the process.
  call.on('error', () => {});
  call.on('status', () => onEnd?.());
  const removeAbortListener = onAbort(signal, cancel);
  let timedOut = false;
  let hint = `; ${http2StreamLimitHint}`;
  try {
    const responses = call[Symbol.asyncIterator]() as AsyncIterator<T>;
    for (;;) {
      let timer = setTimeout(() => {
        // Wait a little longer before canceling. If this process was busy or suspended,
        // messages may have arrived that it has not read yet.
        timer = setTimeout(() => {
          timedOut = true;
          cancel();
        }, idleGraceMs);
      }, Math.min(idleTimeout, maxTimerMs));
      const result = await responses.next().finally(() => clearTimeout(timer));
      if (result.done) {
        return;
      }
      hint = '';
      yield result.value;
    }
  } catch (thrown) {
    if (timedOut) {
      throw new IdleTimeoutError('UNAVAILABLE', `idle timeout: no frame or heartbeat for ${idleTimeout} ms${hint}`);
    }
    throw toFanfareError(thrown);
  } finally {
    removeAbortListener();
    cancel();
  }
}
