import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { test, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { isDeepStrictEqual, promisify } from 'node:util';

import { create } from '@bufbuild/protobuf';
import { PermanentFailure, RetryAfter, type EnqueueOptions, type FanfareError, type Task, type TaskHandler, type WorkOptions } from '@fanfare/client';
import { CancelTaskRequestSchema, ListTasksRequestSchema, TaskState, taskServiceDefinition, type ListTasksResponse } from '@fanfare/client/protocol';
import { credentials, makeGenericClientConstructor } from '@grpc/grpc-js';

import { Proxy } from './proxy.js';
import { newClient, Server, waitUntil } from './server.js';

const Stub = makeGenericClientConstructor(taskServiceDefinition, 'TaskService');
const hour = 3_600_000;

async function setUp(t: TestContext) {
  const server = await Server.start(t);
  const proxy = await Proxy.start(t, server.address);
  const client = newClient(t, proxy.address);
  const stop = new AbortController();
  const handlerCalls: { task: Task; signal: AbortSignal }[] = [];
  const errors: unknown[] = [];
  let unblockHandlers!: () => void;
  const handlersUnblocked = new Promise<void>((resolve) => (unblockHandlers = resolve));
  const blockingHandler: TaskHandler = (task, signal) => {
    handlerCalls.push({ task, signal });
    return Promise.race([handlersUnblocked, once(signal, 'abort')]);
  };
  const callRpc = (method: string, request: unknown) => {
    const stub = new Stub(server.address, credentials.createInsecure(), { 'grpc.enable_http_proxy': 0 });
    return promisify(stub[method]!).call(stub, request).finally(() => stub.close());
  };
  const listTasks = async () => ((await callRpc('listTasks', create(ListTasksRequestSchema))) as ListTasksResponse).tasks;
  // Describes each task by its state and attempt count, such as 'RUNNING 1'.
  const states = async () => (await listTasks()).map(({ state, attempt }) => `${TaskState[state]} ${attempt}`);
  return {
    server, proxy, client, stop, errors, unblockHandlers, listTasks, states,
    enqueue: (options?: EnqueueOptions) => client.enqueue('c', 'g', 'p', options),
    work: (options?: WorkOptions, handler = blockingHandler) =>
      client.work('c', 'g', handler, { lease: hour, pollInterval: 50, signal: stop.signal, onError: (error) => errors.push(error), ...options }),
    cancel: (task: Task) => callRpc('cancelTask', create(CancelTaskRequestSchema, { taskId: task.id })),
    waitForError: (pattern: RegExp) => waitUntil(`onError gets ${pattern}`, () => errors.some((error) => pattern.test(String(error)))),
    waitForHandlers: (count = 1) => waitUntil('the handlers run', () => handlerCalls.length >= count).then(() => handlerCalls[0]!),
    waitForStates: (...want: string[]) => waitUntil(`the tasks are ${want}`, async () => isDeepStrictEqual(await states(), want)),
    hoursUntilDue: async (index = 0) => Math.round((Number((await listTasks())[index]!.due!.seconds) * 1000 - Date.now()) / hour),
  };
}

test('each task has its own context, which starts as that of the call of work', async (t) => {
  const { stop, enqueue, work, cancel, waitForStates } = await setUp(t);
  const storage = new AsyncLocalStorage<string>();
  const seen: string[] = [];
  const enter = (name: string) => {
    seen.push(`${name} sees ${storage.getStore()}`);
    storage.enterWith(name);
  };
  for (let i = 0; i < 3; i++) {
    await enqueue({ maxAttempts: 1 });
  }
  const worker = storage.run('work', () => work({ lease: 1500, onError: (_, task) => enter(`onError ${task?.id}`) }, async (task, signal) => {
    enter(`handler ${task.id}`);
    if (task.id === 1n) {
      throw new Error('failed');
    } else if (task.id === 2n) {
      signal.addEventListener('abort', () => enter('abort listener'));
      await Promise.all([once(signal, 'abort'), cancel(task)]);
    }
  }));
  await waitForStates('DEAD 1', 'CANCELED 1', 'COMPLETED 1');
  stop.abort();
  await worker;
  assert.deepEqual(seen, [
    'handler 1 sees work', 'onError 1 sees handler 1',
    'handler 2 sees work', 'onError 2 sees work', 'abort listener sees work',
    'handler 3 sees work',
  ]);
});

test('claims, extends, fails and completes a task by ID', async (t) => {
  const { client, enqueue, states, hoursUntilDue } = await setUp(t);
  const options = { contentType: 'a/b', headers: { h: 'v' }, maxAttempts: 3, uniqueKey: 'k' };
  const { taskId } = await enqueue({ ...options, delay: hour });
  assert.equal(await hoursUntilDue(), 1);
  assert.deepEqual(await enqueue(options), { taskId, duplicate: true });
  const first = await client.claimTask(taskId);
  assert.deepEqual(first, { ...first, ...options, payload: new TextEncoder().encode('p') });
  await client.extendTask(first, { lease: 2 * hour });
  assert.equal(await hoursUntilDue(), 2);
  await client.failTask(first, 'failed');
  const second = await client.claimTask(taskId);
  assert.equal(second.lastError, 'failed');
  await assert.rejects(client.completeTask(first), { reason: 'TASK_NOT_OPEN' });
  await client.completeTask(second);
  assert.deepEqual(await states(), ['COMPLETED 2']);
  const released = await enqueue({ uniqueKey: 'k', releaseKeyOnClaim: true });
  assert.equal((await client.claimTask(released.taskId)).uniqueKey, '');
});

test('rejects invalid options', async (t) => {
  const { enqueue, work } = await setUp(t);
  await assert.rejects(enqueue({ delay: NaN }), { field: 'delay' });
  await assert.rejects(work({ concurrency: 0 }), RangeError);
  await assert.rejects(work({ handlerTimeout: 0 }), RangeError);
  await assert.rejects(work({ lease: 1 }), { reason: 'INVALID_FIELD' });
});

test('does not resend an enqueue without a key whose outcome is unknown', async (t) => {
  const { proxy, enqueue, waitForStates } = await setUp(t);
  await enqueue();
  proxy.dropResponses();
  const rejected = assert.rejects(enqueue({ idempotencyKey: '' }), { reason: 'OUTCOME_UNKNOWN' });
  await waitForStates('WAITING 0', 'WAITING 0');
  proxy.cut();
  await rejected;
});

test('a worker claims no more tasks than its concurrency limit', async (t) => {
  const { enqueue, work, waitForHandlers, states, unblockHandlers, waitForStates } = await setUp(t);
  await Promise.all(Array.from({ length: 8 }, () => enqueue()));
  void work({ concurrency: 3 });
  await waitForHandlers(3);
  assert.equal((await states()).filter((state) => state === 'RUNNING 1').length, 3);
  unblockHandlers();
  await waitForStates(...Array(8).fill('COMPLETED 1'));
});

test('the value that a handler throws determines whether and when the task is retried', async (t) => {
  const { enqueue, work, waitForStates, listTasks, hoursUntilDue } = await setUp(t);
  const thrownValues = [new PermanentFailure('bad'), new RetryAfter(hour), new RetryAfter(0), new Error('x'.repeat(8 << 20)), Object.create(null)];
  for (const index of thrownValues.keys()) {
    await enqueue({ uniqueKey: String(index), maxAttempts: index < 3 ? 2 : 1 });
  }
  void work({}, (task) => {
    throw thrownValues[Number(task.uniqueKey)];
  });
  await waitForStates('DEAD 1', 'WAITING 1', 'DEAD 2', 'DEAD 1', 'DEAD 1');
  assert.equal((await listTasks())[0]!.lastError, 'PermanentFailure: bad');
  assert.equal(await hoursUntilDue(1), 1);
});

test('extends the lease of a slow handler', async (t) => {
  const { enqueue, work, listTasks } = await setUp(t);
  // On a busy machine the lease may expire before it is extended. Allow many attempts, so
  // that the task can still complete.
  await enqueue({ maxAttempts: 1000 });
  void work({ lease: 300 }, () => sleep(700));
  await waitUntil('the slow handler completes the task', async () => (await listTasks())[0]!.state === TaskState.COMPLETED);
});

test('a completion outside the worker aborts the handler without reporting an error', async (t) => {
  const { client, enqueue, work, waitForHandlers, errors } = await setUp(t);
  await enqueue();
  await enqueue();
  void work({ lease: 9_000 });
  const { task, signal } = await waitForHandlers();
  await client.completeTask(task);
  await waitForHandlers(2);
  assert.equal(signal.reason.reason, 'TASK_NOT_OPEN');
  assert.deepEqual(errors, []);
});

test('reports a lease that is lost because a handler blocks the event loop', async (t) => {
  const { enqueue, work, waitForError } = await setUp(t);
  await enqueue({ maxAttempts: 3 });
  // With a second slot, the server claims the task again while the handler is blocking.
  void work({ lease: 200, concurrency: 2 }, () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 500));
  await waitForError(/lease lost.*event loop/);
});

test('reports a cancellation that is discovered at completion', async (t) => {
  const { enqueue, work, waitForHandlers, cancel, unblockHandlers, waitForError } = await setUp(t);
  await enqueue();
  void work();
  await cancel((await waitForHandlers()).task);
  unblockHandlers();
  await waitForError(/lease lost.*is canceled/);
});

test('the handler timeout aborts the handler and fails the attempt', async (t) => {
  const { enqueue, work, waitForHandlers, waitForStates, listTasks, errors } = await setUp(t);
  await enqueue({ maxAttempts: 1 });
  await enqueue({ maxAttempts: 1 });
  void work({ handlerTimeout: 50 });
  await waitForStates('DEAD 1', 'DEAD 1');
  assert.equal((await waitForHandlers()).signal.reason.code, 'DEADLINE_EXCEEDED');
  assert.match((await listTasks())[0]!.lastError, /timed out after 50 ms/);
  assert.equal(errors.length, 2);
});

test('abandons a handler that ignores its signal, and frees its slot', async (t) => {
  const { proxy, enqueue, work, waitForStates, waitForError } = await setUp(t);
  await enqueue({ maxAttempts: 1 });
  await enqueue({ maxAttempts: 1 });
  void work({ handlerTimeout: 50 }, () => new Promise(() => {}));
  await waitForStates('DEAD 1', 'WAITING 0');
  // Skip the 10 s wait. The disconnect makes the worker look at the clock.
  const now = performance.now.bind(performance);
  t.mock.method(performance, 'now', () => now() + 10_000);
  proxy.cut();
  await waitForError(/abandoned/);
  await waitForStates('DEAD 1', 'DEAD 1');
});

test('aborts the handler if the server does not confirm a lease extension', async (t) => {
  const { proxy, enqueue, work, waitForHandlers, listTasks, waitForError } = await setUp(t);
  await enqueue({ maxAttempts: 1000 });
  void work({ lease: 200 });
  const { task, signal } = await waitForHandlers();
  proxy.dropResponses();
  await waitUntil('the task is claimed again', async () => (await listTasks())[0]!.attempt > task.attempt);
  await waitForError(/lease lost.*expired/);
  assert.ok(signal.aborted);
});

test('a graceful stop finishes running tasks and releases claimed tasks that have not started', async (t) => {
  const { enqueue, work, stop, states } = await setUp(t);
  await enqueue();
  await enqueue();
  await work({ concurrency: 4 }, () => {
    stop.abort();
    return sleep(50);
  });
  assert.ok((await states()).includes('COMPLETED 1'));
  // A task that was claimed but not yet sent to the worker is released asynchronously by the
  // server.
  await waitUntil('the other task is released', async () => (await states()).includes('WAITING 0'));
});

test('the stop timeout aborts handlers and releases their tasks', async (t) => {
  const { enqueue, work, waitForHandlers, stop, waitForStates, errors } = await setUp(t);
  await enqueue();
  const workerDone = work({ concurrency: 2, stopTimeout: 10 });
  const { signal } = await waitForHandlers();
  stop.abort();
  await workerDone;
  assert.deepEqual([signal.aborted, errors], [true, []]);
  await waitForStates('WAITING 0');
});

test('closing the client ends the worker', async (t) => {
  const { client, enqueue, work, waitForHandlers } = await setUp(t);
  await enqueue();
  const workerDone = work();
  const { signal } = await waitForHandlers();
  client.close();
  await workerDone;
  assert.ok(signal.aborted);
});

test('a handler survives reconnects, and its unacknowledged result is resent', async (t) => {
  const { server, enqueue, work, waitForHandlers, unblockHandlers, waitForStates, errors } = await setUp(t);
  await enqueue();
  void work({ concurrency: 2 });
  await waitForHandlers();
  await server.drain();
  await server.start();
  await newClient(t, server.address).enqueue('c', 'g', '');
  await waitForHandlers(2);
  assert.ok(!errors.some((error) => (error as FanfareError).reason === 'DRAINING'), 'a drain is not an error');
  server.suspend();
  unblockHandlers();
  await sleep(50); // lets the results reach the suspended server
  await server.kill();
  await server.start();
  await waitForStates('COMPLETED 1', 'COMPLETED 1');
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

test('does not complete a task whose handler returns an error or a generator', async (t) => {
  const { enqueue, work, stop, waitForStates, waitForError } = await setUp(t);
  await enqueue();
  await enqueue({ maxAttempts: 1 });
  const done = work({}, (task) => (task.maxAttempts === 1 ? (async function* () {})() : new PermanentFailure('bad')));
  await waitForStates('DEAD 1', 'DEAD 1');
  await waitForError(/returned a generator/);
  stop.abort();
  await done;
});
