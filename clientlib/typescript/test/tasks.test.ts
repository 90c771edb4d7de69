import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { test, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { isDeepStrictEqual, promisify } from 'node:util';

import { create } from '@bufbuild/protobuf';
import { PermanentFailure, RetryAfter, type EnqueueOptions, type FanfareError, type Task, type TaskHandler, type WorkOptions } from '@fanfare/client';
import { ListTasksRequestSchema, TaskState, workServiceDefinition, type ListTasksResponse } from '@fanfare/client/protocol';
import { credentials, makeGenericClientConstructor } from '@grpc/grpc-js';

import { Proxy } from './proxy.js';
import { newClient, Server, waitUntil } from './server.js';

const Stub = makeGenericClientConstructor(workServiceDefinition, 'WorkService');
const hour = 3_600_000;

async function setUp(t: TestContext) {
  const server = await Server.start(t);
  const proxy = await Proxy.start(t, server.address);
  const client = newClient(t, proxy.address);
  const stop = new AbortController();
  const started: { task: Task; signal: AbortSignal }[] = [];
  const errors: unknown[] = [];
  let finish!: () => void;
  const finished = new Promise<void>((resolve) => (finish = resolve));
  const block: TaskHandler = (task, signal) => {
    started.push({ task, signal });
    return Promise.race([finished, once(signal, 'abort')]);
  };
  const stored = async () => {
    const stub = new Stub(server.address, credentials.createInsecure(), { 'grpc.enable_http_proxy': 0 });
    const response: ListTasksResponse = await promisify(stub.listTasks!).call(stub, create(ListTasksRequestSchema)).finally(() => stub.close());
    return response.tasks;
  };
  const states = async () => (await stored()).map(({ state, attempt }) => `${TaskState[state]} ${attempt}`);
  return {
    server, proxy, client, stop, errors, finish, stored, states,
    enqueue: (options?: EnqueueOptions) => client.enqueue('c', 'g', 'p', options),
    work: (options?: WorkOptions, handler = block) =>
      client.work('c', 'g', handler, { lease: hour, pollInterval: 50, signal: stop.signal, onError: (error) => errors.push(error), ...options }),
    started: (count = 1) => waitUntil('the handlers run', () => started.length >= count).then(() => started[0]!),
    waitFor: (...want: string[]) => waitUntil(`the tasks are ${want}`, async () => isDeepStrictEqual(await states(), want)),
    hoursUntilDue: async (index = 0) => Math.round((Number((await stored())[index]!.due!.seconds) * 1000 - Date.now()) / hour),
  };
}

test('claims, extends, fails and completes a task by ID', async (t) => {
  const { client, enqueue, states, hoursUntilDue } = await setUp(t);
  const options = { contentType: 'a/b', headers: { h: 'v' }, maxAttempts: 3, uniqueKey: 'k' };
  const { taskId } = await enqueue({ ...options, delay: hour });
  assert.equal(await hoursUntilDue(), 1);
  assert.deepEqual(await enqueue(options), { taskId, duplicate: true });
  const first = await client.claim(taskId);
  assert.deepEqual(first, { ...first, ...options, payload: new TextEncoder().encode('p') });
  await client.extend(first, { lease: 2 * hour });
  assert.equal(await hoursUntilDue(), 2);
  await client.fail(first, 'failed');
  const second = await client.claim(taskId);
  assert.equal(second.lastError, 'failed');
  await assert.rejects(client.complete(first), { reason: 'TASK_NOT_OPEN' });
  await client.complete(second);
  assert.deepEqual(await states(), ['COMPLETED 2']);
});

test('rejects invalid options', async (t) => {
  const { enqueue, work } = await setUp(t);
  await assert.rejects(enqueue({ delay: NaN }), { field: 'delay' });
  await assert.rejects(work({ concurrency: 0 }), RangeError);
  await assert.rejects(work({ lease: 1 }), { reason: 'INVALID_FIELD' });
});

test('does not resend an enqueue whose outcome is unknown', async (t) => {
  const { proxy, enqueue, waitFor } = await setUp(t);
  await enqueue();
  proxy.dropResponses();
  const rejected = assert.rejects(enqueue(), { reason: 'OUTCOME_UNKNOWN' });
  await waitFor('WAITING 0', 'WAITING 0');
  proxy.cut();
  await rejected;
});

test('claims only as many tasks as it has free handlers', async (t) => {
  const { enqueue, work, started, states, finish, waitFor } = await setUp(t);
  await Promise.all(Array.from({ length: 8 }, () => enqueue()));
  void work({ concurrency: 3 });
  await started(3);
  assert.equal((await states()).filter((state) => state === 'RUNNING 1').length, 3);
  finish();
  await waitFor(...Array(8).fill('COMPLETED 1'));
});

test('the thrown value selects the retry', async (t) => {
  const { enqueue, work, waitFor, stored, hoursUntilDue } = await setUp(t);
  const thrown = [new PermanentFailure('bad'), new RetryAfter(hour), new RetryAfter(0), new Error('x'.repeat(8 << 20)), Object.create(null)];
  for (const index of thrown.keys()) {
    await enqueue({ uniqueKey: String(index), maxAttempts: index < 3 ? 2 : 1 });
  }
  void work({}, (task) => {
    throw thrown[Number(task.uniqueKey)];
  });
  await waitFor('DEAD 1', 'WAITING 1', 'DEAD 2', 'DEAD 1', 'DEAD 1');
  assert.equal((await stored())[0]!.lastError, 'PermanentFailure: bad');
  assert.equal(await hoursUntilDue(1), 1);
});

test('extends the lease of a slow handler', async (t) => {
  const { enqueue, work, stored } = await setUp(t);
  // If a pause makes the lease expire, a later attempt passes the test.
  await enqueue({ maxAttempts: 1000 });
  void work({ lease: 300 }, () => sleep(700));
  await waitUntil('a handler has outlived two leases', async () => (await stored())[0]!.state === TaskState.COMPLETED);
});

test('a lost lease aborts the handler without reporting an error', async (t) => {
  const { client, enqueue, work, started, errors } = await setUp(t);
  await enqueue();
  await enqueue();
  void work({ lease: 9_000 });
  const { task, signal } = await started();
  await client.complete(task);
  await started(2);
  assert.equal(signal.reason.reason, 'TASK_NOT_OPEN');
  assert.deepEqual(errors, []);
});

test('an unconfirmed extension aborts the handler', async (t) => {
  const { proxy, enqueue, work, started, stored } = await setUp(t);
  await enqueue({ maxAttempts: 1000 });
  void work({ lease: 200 });
  const { task, signal } = await started();
  proxy.dropResponses();
  await waitUntil('the task is claimed again', async () => (await stored())[0]!.attempt > task.attempt);
  assert.ok(signal.aborted);
});

test('a graceful stop finishes running tasks and releases late claims', async (t) => {
  const { enqueue, work, stop, states } = await setUp(t);
  await enqueue();
  await enqueue();
  await work({ concurrency: 4 }, () => {
    stop.abort();
    return sleep(50);
  });
  assert.ok((await states()).includes('COMPLETED 1'));
  // The server releases unsent claims in the background.
  await waitUntil('the other task is released', async () => (await states()).includes('WAITING 0'));
});

test('the stop timeout aborts handlers and releases their tasks', async (t) => {
  const { enqueue, work, started, stop, waitFor, errors } = await setUp(t);
  await enqueue();
  const done = work({ concurrency: 2, stopTimeout: 10 });
  const { signal } = await started();
  stop.abort();
  await done;
  assert.deepEqual([signal.aborted, errors], [true, []]);
  await waitFor('WAITING 0');
});

test('closing the client ends the worker', async (t) => {
  const { client, enqueue, work, started } = await setUp(t);
  await enqueue();
  const done = work();
  const { signal } = await started();
  client.close();
  await done;
  assert.ok(signal.aborted);
});

test('a handler survives reconnects, and its unanswered result is resent', async (t) => {
  const { server, enqueue, work, started, finish, waitFor, errors } = await setUp(t);
  await enqueue();
  void work({ concurrency: 2 });
  await started();
  await server.drain();
  await server.start();
  await newClient(t, server.address).enqueue('c', 'g');
  await started(2);
  assert.ok(!errors.some((error) => (error as FanfareError).reason === 'DRAINING'), 'a drain is not an error');
  server.suspend();
  finish();
  await sleep(50); // lets the results reach the suspended server
  await server.kill();
  await server.start();
  await waitFor('COMPLETED 1', 'COMPLETED 1');
});

test('the example runs a task and exits on SIGTERM', async (t) => {
  const { server, states } = await setUp(t);
  const example = spawn(process.execPath, [fileURLToPath(new URL('../example/worker.js', import.meta.url)), server.address]);
  t.after(() => example.kill('SIGKILL'));
  assert.equal(String(await once(example.stdout, 'data')), 'sending to ann@example.com\n');
  example.kill('SIGTERM');
  assert.deepEqual(await once(example, 'exit'), [0, null]);
  assert.deepEqual(await states(), ['COMPLETED 1']);
});
