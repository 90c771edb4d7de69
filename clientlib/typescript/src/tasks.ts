import { randomUUID } from 'node:crypto';

import { create } from '@bufbuild/protobuf';
import { durationFromMs, timestampDate, type Duration } from '@bufbuild/protobuf/wkt';

import type { Task, TaskLease } from './claimed-task.js';
import { checkText, invalidField } from './errors.js';
import { EnqueueRequestSchema, FailTaskRequestSchema, type EnqueueRequest, type FailTaskRequest, type TaskClaim } from './gen/fanfare/v1/task_pb.js';
import { checkHeaders, toBytes, withoutSender, type RequestOptions } from './publish.js';

const maxDelayMs = 365 * 24 * 3_600_000;
// Error messages are truncated to this length. The server stores at most 4 KiB of a
// message, and a request above the server's size limit would make the RPC fail.
const maxErrorLength = 4096;

/** Options of `Client.enqueue`. */
export interface EnqueueOptions extends RequestOptions {
  /** The payload's format, by convention a media type. Default: empty. */
  contentType?: string | undefined;
  /** At most 32 entries and 8 KiB. */
  headers?: Readonly<Record<string, string>> | undefined;
  /** Milliseconds before the first attempt, up to 365 days. Default 0. */
  delay?: number | undefined;
  /** The number of failures after which the task is dead (no longer retried), 1 to 1,000. Default 10. */
  maxAttempts?: number | undefined;
  /**
   * Stores one task for all calls with this key, channel and group within 24 hours, even if the task has
   * finished. A call with different content rejects with `KEY_CONFLICT`. By default, the call gets a
   * random key, and is retried for at most 10 minutes. Pass `''` for no key.
   */
  idempotencyKey?: string | undefined;
  /** Prevents duplicates: the task is not enqueued if the group has a waiting or running task with this key. */
  uniqueKey?: string | undefined;
  /** Frees `uniqueKey`, which must be set, when the task is first claimed, so that a later enqueue stores a new task. Default false. */
  releaseKeyOnClaim?: boolean | undefined;
}

/** The result of `Client.enqueue`. */
export interface Enqueued {
  /** The ID of the new task or, for a duplicate, of the existing task. */
  readonly taskId: bigint;
  /**
   * True if nothing was stored, because `uniqueKey` is in use or `idempotencyKey` was already used.
   * With an `idempotencyKey`, a retry of this call also sets it.
   */
  readonly duplicate: boolean;
}

/** Options of `Client.claimTask` and `Client.extendTask`. */
export interface LeaseOptions extends RequestOptions {
  /** The lease's duration in milliseconds, from 100 ms to 24 hours. Default 30,000. */
  lease?: number | undefined;
}

/** Options of `Client.failTask`. */
export interface FailOptions extends RequestOptions {
  /**
   * Overrides the default backoff. A number is the delay in milliseconds, up to 365 days.
   * `'permanent'` marks the task as dead, so it is not retried. `'release'` lets the task be
   * claimed again immediately and does not count the attempt.
   */
  retry?: number | 'permanent' | 'release' | undefined;
}

/** Throw this in a handler to fail the task permanently, even if it has attempts left. */
export class PermanentFailure extends Error {
  override name = 'PermanentFailure';
}

/**
 * Throw this in a handler to fail the attempt and choose the retry delay. The worker passes it to
 * `onError` only on the last attempt, after which the task is dead.
 */
export class RetryAfter extends Error {
  override name = 'RetryAfter';
  /** Milliseconds before the next attempt, up to 365 days. */
  readonly delay: number;

  constructor(delay: number, message = `retry in ${delay} ms`, options?: { cause?: unknown }) {
    super(message, options);
    toDuration('delay', delay); // validates the range
    this.delay = delay;
  }
}

/** Converts milliseconds to a Duration. The server treats zero as the field's default. */
export function toDuration(field: string, milliseconds = 0): Duration {
  if (typeof milliseconds !== 'number' || !(milliseconds >= 0 && milliseconds <= maxDelayMs)) {
    throw invalidField(field, `must be a number of milliseconds, neither negative nor above 365 days, got ${milliseconds}`);
  }
  return durationFromMs(Math.ceil(milliseconds));
}

export function enqueueRequest(channel: string, group: string, payload: Uint8Array | string, options: EnqueueOptions): EnqueueRequest {
  const { contentType = '', headers, idempotencyKey, uniqueKey = '', releaseKeyOnClaim = false, maxAttempts = 0 } = options;
  if (payload === undefined) {
    throw invalidField('payload', "is missing; enqueue takes a channel, a group and a payload, which may be ''");
  }
  checkText('channel', channel);
  checkText('group', group);
  checkText('content_type', contentType);
  checkText('idempotency_key', idempotencyKey);
  checkText('unique_key', uniqueKey);
  checkHeaders('headers', headers);
  return create(EnqueueRequestSchema, {
    channel, group, contentType, uniqueKey, releaseKeyOnClaim, maxAttempts,
    idempotencyKey: idempotencyKey ?? randomUUID(),
    generatedKey: idempotencyKey == null,
    payload: toBytes(payload, 'payload'),
    headers: withoutSender(headers),
    delay: toDuration('delay', options.delay),
  });
}

export function leaseToProto({ id, leaseToken }: TaskLease): { taskId: bigint; leaseToken: string } {
  return { taskId: id, leaseToken };
}

export function failRequest(task: TaskLease, error: string, retry: FailOptions['retry']): FailTaskRequest {
  const request = create(FailTaskRequestSchema, { ...leaseToProto(task), error: String(error).slice(0, maxErrorLength) });
  if (retry === 'permanent' || retry === 'release') {
    request.retry = { case: retry, value: true };
  } else if (retry !== undefined) {
    request.retry = { case: 'retryAfter', value: toDuration('retry', retry) };
  }
  return request;
}

export function taskFromProto({ task, leaseToken }: TaskClaim): Task {
  const { id, channel, group, payload, contentType, headers, uniqueKey, attempt, maxAttempts, lastError, created } = task!;
  return { id, leaseToken, channel, group, payload, contentType, headers, uniqueKey, attempt, maxAttempts, lastError, created: timestampDate(created!) };
}
