import { randomUUID } from 'node:crypto';

import { create, type MessageInitShape } from '@bufbuild/protobuf';

import { checkText, invalidField } from './errors.js';
import { senderHeader } from './events.js';
import { positionFromProto } from './events.js';
import { FrameInputSchema, type FrameInput as WireFrameInput, type PublishResponse } from './gen/fanfare/v1/fanfare_pb.js';
import { checkKeys, checkObject, type Keys } from './options.js';
import type { Position } from './position.js';

/** A frame to publish. */
export interface FrameInput {
  /** The stream's channel, 1 to 255 bytes. */
  channel: string;
  /** The stream's scope, 0 to 255 bytes. Default: empty. */
  scope?: string | undefined;
  /** Bytes, or text, which is published as UTF-8. Default: empty. */
  payload?: Uint8Array | string | undefined;
  /** The payload's format, usually a media type such as `application/json`. Default: empty. */
  contentType?: string | undefined;
  /** An application-defined frame type. Default: empty. */
  eventType?: string | undefined;
  /** At most 32 entries and 8 KiB. */
  headers?: Readonly<Record<string, string>> | undefined;
  /**
   * Makes retries safe: a repeated key returns the original frame's position. Supply your
   * own key to deduplicate across processes, or pass `''` for at-most-once publishing. By
   * default, each durable frame gets a random key, and the publish is retried for at most 10
   * minutes.
   */
  idempotencyKey?: string | undefined;
  /**
   * Publishes the frame only if the stream's newest position matches. `epoch` is compared
   * only if it is set. Sequence 0 matches a stream that has no frames or is closed.
   */
  expected?: { readonly sequence: bigint; readonly epoch?: bigint | undefined } | undefined;
  /** Delivers the frame to current subscribers without storing it. */
  ephemeral?: boolean | undefined;
  /** Atomically seals the stream after this durable frame; see {@link Client.sealStream}. */
  seal?: boolean | undefined;
}

/** The result of publishing a frame. */
export interface Published {
  /** The frame's position; undefined if it is ephemeral. */
  readonly position: Position | undefined;
  /**
   * True if an earlier call, or an earlier attempt within this call, already stored the
   * frame.
   */
  readonly duplicate: boolean;
}

/** Options of a publish or another unary call. */
export interface RequestOptions {
  /**
   * Cancels the call. The server may still carry out a canceled call. For a deadline, use `timeout` or
   * `AbortSignal.timeout`, which also make later calls leave a replica that has stopped answering.
   */
  signal?: AbortSignal | undefined;
  /** Overrides the client's timeout, in milliseconds. */
  timeout?: number | undefined;
}

const frameKeys: Keys<FrameInput> = {
  channel: true, scope: true, payload: true, contentType: true, eventType: true, headers: true, idempotencyKey: true, expected: true,
  ephemeral: true, seal: true,
};

/** Validates and converts a frame. `path` prefixes the field names in errors. */
export function frameToProto(frame: FrameInput, path = 'frame'): WireFrameInput {
  checkKeys(path, frame, frameKeys);
  checkText(`${path}.channel`, frame.channel);
  checkText(`${path}.scope`, frame.scope);
  checkText(`${path}.content_type`, frame.contentType);
  checkText(`${path}.event_type`, frame.eventType);
  checkText(`${path}.idempotency_key`, frame.idempotencyKey);
  checkHeaders(`${path}.headers`, frame.headers);
  const wire: MessageInitShape<typeof FrameInputSchema> = {
    channel: frame.channel,
    scope: frame.scope ?? '',
    payload: toBytes(frame.payload ?? new Uint8Array(), `${path}.payload`),
    contentType: frame.contentType ?? '',
    eventType: frame.eventType ?? '',
    headers: withoutSender(frame.headers),
    idempotencyKey: frame.idempotencyKey ?? (frame.ephemeral ? '' : randomUUID()),
    generatedKey: frame.idempotencyKey == null && !frame.ephemeral,
    ephemeral: frame.ephemeral ?? false,
    seal: frame.seal ?? false,
  };
  if (frame.expected !== undefined) {
    if (frame.expected?.sequence == null) {
      throw invalidField(`${path}.expected`, 'must be a Position or { sequence }');
    }
    checkKeys(`${path}.expected`, frame.expected, { sequence: true, epoch: true });
    wire.expectedSequence = frame.expected.sequence;
    if (frame.expected.epoch !== undefined) {
      wire.expectedEpoch = frame.expected.epoch;
    }
  }
  return create(FrameInputSchema, wire);
}

/** Copies the headers, without the sender and without entries that have no value. */
export function withoutSender(headers: FrameInput['headers']): Record<string, string> {
  return Object.fromEntries(Object.entries(headers ?? {}).filter(([name, value]) => name !== senderHeader && value != null));
}

export function checkHeaders(field: string, headers: FrameInput['headers']): void {
  if (!headers) {
    return;
  }
  checkObject(field, headers);
  for (const [name, value] of Object.entries(headers)) {
    checkText(field, name);
    if (typeof value !== 'boolean') { // unlike a name, a header may well be 'true' or 'false'
      checkText(`${field}[${JSON.stringify(name)}]`, value);
    }
  }
}

export function toBytes(payload: Uint8Array | string, field: string): Uint8Array {
  if (typeof payload === 'string') {
    checkText(field, payload);
    return new TextEncoder().encode(payload);
  }
  // Check Symbol.toStringTag, because instanceof rejects arrays that were created in another
  // JavaScript context, such as a test runner's sandbox.
  if (payload?.[Symbol.toStringTag] !== 'Uint8Array') {
    throw invalidField(field, 'must be a Uint8Array or a string');
  }
  return payload;
}

export function publishedFromProto(wire: PublishResponse): Published {
  return { position: wire.position && positionFromProto(wire.position), duplicate: wire.duplicate };
}

/**
 * Reports whether resending the frames is safe. Ephemeral frames need no idempotency key:
 * if every durable frame in a batch is a duplicate, the server skips the whole batch.
 */
export function isIdempotent(frames: readonly WireFrameInput[]): boolean {
  const durable = frames.filter(({ ephemeral }) => !ephemeral);
  return durable.length > 0 && durable.every(({ idempotencyKey }) => idempotencyKey !== '');
}
