import assert from 'node:assert/strict';
import { on } from 'node:events';
import { addAbortSignal, PassThrough } from 'node:stream';
import { test, type TestContext } from 'node:test';
import { setImmediate } from 'node:timers/promises';

import { create, fromBinary, type MessageInitShape } from '@bufbuild/protobuf';
import { status } from '@grpc/grpc-js';

import { FanfareError } from '../src/errors.js';
import { ErrorReason } from '../src/gen/fanfare/v1/fanfare_pb.js';
import { WorkRequestSchema, WorkResponseSchema } from '../src/gen/fanfare/v1/task_pb.js';
import type { Backoff } from '../src/retry.js';
import { RetryAfter } from '../src/tasks.js';
import { Worker, type TaskHandler, type WorkOptions } from '../src/worker.js';
import { waitUntil } from './server.js';

const options = { timeout: 30_000 };

/** Runs a worker against an in-memory server. Leases last 100 ms, and the backoff is an hour. */
async function setUp(t: TestContext, workOptions: WorkOptions = {}, handler: TaskHandler = () => {}) {
  const sent = new PassThrough({ objectMode: true });
  const received = on(sent, 'data');
  let responses: PassThrough;
  const respond = (item: NonNullable<MessageInitShape<typeof WorkResponseSchema>['item']>) => responses.write(create(WorkResponseSchema, { item }));
  const next = async () => fromBinary(WorkRequestSchema, (await received.next()).value![0]);
  const errors: unknown[] = [];
  const stop = new AbortController();
  const done = new Worker('c', 'g', handler, { stopTimeout: Infinity, onError: (error) => errors.push(error), ...workOptions }, {
    open(requests, signal) {
      requests.read(); // the start request
      requests.pipe(sent, { end: false });
      responses = addAbortSignal(signal, new PassThrough({ objectMode: true }));
      requests.on('end', () => responses.end());
      respond({ case: 'started', value: { lease: { nanos: 100e6 } } });
      return responses;
    },
    tryRefresh: () => false,
    backoff: { next: () => 3_600_000, reset() {} } as unknown as Backoff,
    releaseTimeout: 0,
    clientClosed: t.signal,
  }).run(stop.signal);
  await next(); // the first credit
  const runTask = (attempt = 1) => {
    respond({ case: 'claim', value: { task: { id: 1n, attempt, maxAttempts: 2, created: {}, due: {} } } });
    return next();
  };
  return { respond, next, runTask, errors, stop, done, disconnect: () => responses.destroy(new FanfareError('UNAVAILABLE', 'lost')) };
}

test('a result outlasts its lease until the server refuses it', options, async (t) => {
  const { respond, next, runTask, errors, stop, done, disconnect } = await setUp(t);
  const { requestId } = await runTask();
  await waitUntil('the lease expires', () => errors.length > 0);
  respond({ case: 'result', value: { requestId, error: { code: status.UNAVAILABLE } } });
  assert.equal((await next()).action.case, 'complete');
  disconnect();
  const resent = await next();
  assert.equal(resent.action.case, 'complete');
  respond({ case: 'result', value: { requestId: resent.requestId, error: { code: status.INVALID_ARGUMENT } } });
  stop.abort();
  await done;
});

test('the number of unconfirmed results is limited', options, async (t) => {
  const { respond, next, runTask } = await setUp(t);
  for (let i = 0; i < 1000; i++) {
    assert.equal((await runTask()).credits, 1);
  }
  const { requestId, credits } = await runTask();
  assert.equal(credits, 0);
  respond({ case: 'result', value: { requestId } });
  assert.equal((await next()).credits, 1);
});

test('RetryAfter is reported only on the last attempt', options, async (t) => {
  const { runTask, errors } = await setUp(t, {}, () => new RetryAfter(0));
  const reported = () => errors.filter((error) => error instanceof RetryAfter).length;
  await runTask(1);
  assert.equal(reported(), 0);
  await runTask(2);
  assert.equal(reported(), 1);
});

for (const [name, workOptions, expected] of [
  ['one warning every 30 s', { onError: undefined }, 2],
  ["a call of the application's onError for every error", { onError: (error: unknown) => console.warn(error) }, 100],
] as const) {
  test(`a database outage causes ${name}`, options, async (t) => {
    let now = 0;
    t.mock.method(performance, 'now', () => now);
    const warn = t.mock.method(console, 'warn', () => {}).mock;
    const { respond, next, runTask } = await setUp(t, workOptions);
    let { requestId } = await runTask();
    for (let i = 0; i < 50; i++) {
      respond({ case: 'error', value: { code: status.UNAVAILABLE } });
      respond({ case: 'result', value: { requestId, error: { code: status.UNAVAILABLE } } });
      await setImmediate();
      now += 1_000;
      respond({ case: 'status', value: {} }); // makes the worker look at the clock
      ({ requestId } = await next());
    }
    assert.equal(warn.callCount(), expected + 1, 'the lost lease is reported too');
    respond({ case: 'result', value: { requestId, error: { code: status.INVALID_ARGUMENT } } });
    await setImmediate();
    assert.equal(warn.callCount(), expected + 2, 'a permanent error is always reported');
    assert.equal(typeof warn.calls.at(-1)!.arguments.at(-1), workOptions.onError ? 'object' : 'string', 'a warning has no stack');
    respond({ case: 'error', value: { code: status.UNAVAILABLE, reason: ErrorReason.NOT_LISTENING } });
    await setImmediate();
    assert.equal(warn.callCount(), expected + 3, 'a new reason is reported at once');
  });
}

/** Runs a worker whose first 50 calls fail with UNAVAILABLE, until the next call ends it. */
async function runThroughOutage(workOptions: WorkOptions, clientClosed: AbortSignal): Promise<void> {
  let calls = 0;
  const done = new Worker('c', 'g', () => {}, workOptions, {
    open() {
      throw new FanfareError(++calls <= 50 ? 'UNAVAILABLE' : 'INVALID_ARGUMENT', 'failed');
    },
    tryRefresh: () => false,
    backoff: { next: () => 0, reset() {} } as unknown as Backoff,
    releaseTimeout: 0,
    clientClosed,
  }).run(undefined);
  await assert.rejects(done, { code: 'INVALID_ARGUMENT' });
}

test('a server outage causes ever fewer warnings', options, async (t) => {
  const warn = t.mock.method(console, 'warn', () => {}).mock;
  await runThroughOutage({}, t.signal);
  assert.equal(warn.callCount(), 6);
});

test('onError receives every error of a server outage', options, async (t) => {
  const onError = t.mock.fn();
  await runThroughOutage({ onError }, t.signal);
  assert.equal(onError.mock.callCount(), 50);
});
