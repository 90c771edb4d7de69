// Mistakes that are possible only in plain JavaScript.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { createResumableStreamContext } from '@fanfare/client/resumable-stream';

import { newClient, Server } from './server.js';

const stream = { channel: 'c', scope: 's' };

test('rejects what it would ignore or garble, and names the field', async (t) => {
  t.mock.method(console, 'warn', () => {});
  const client: any = newClient(t, '127.0.0.1:1', { timeout: 100 });
  const resumable: any = createResumableStreamContext({ client, waitUntil: null });
  const task = { id: 1n, leaseToken: 't' };
  const calls: [field: string, call: () => unknown][] = [
    ['frame.json', () => client.publish({ ...stream, json: {} })],
    ['frame.type', () => client.publisher().publish({ ...stream, type: 'paid' })],
    ['frames[0].data', () => client.publishBatch([{ ...stream, data: 'x' }])],
    ['options', () => client.publish(stream, 'x')],
    ['options.idempotencyKey', () => client.publish(stream, { idempotencyKey: 'k' })],
    ['frame.scope', () => client.publish({ ...stream, scope: Promise.resolve('s') })],
    ['frame.scope', () => client.publish({ ...stream, scope: NaN })],
    ['frame.headers', () => client.publish({ ...stream, headers: new Map() })],
    ['frame.expected', () => client.publish({ ...stream, expected: '1-2' })],
    ['frame.expected.epoc', () => client.publish({ ...stream, expected: { sequence: 1n, epoc: 1n } })],
    ['frame.headers', () => client.publish({ ...stream, headers: Promise.resolve({}) })],
    ['frame.scope', () => client.publish({ ...stream, scope: false })],
    ['scope', () => client.subscribe({ ...stream, scope: {} }).next()],
    ['group', () => client.enqueue('c', {}, 'p')],
    ['options', () => client.work('c', 'g', () => {}, AbortSignal.abort())],
    ['join', () => client.subscribe({ ...stream, join: '' })],
    ['options.after', () => client.subscribe({ ...stream, after: '1-2' })],
    ['join.data', () => client.watchPresence({ ...stream, join: { data: 'x' } })],
    ['after', () => client.readFrames({ ...stream, after: 2n })],
    ['stream.room', () => client.sealStream({ channel: 'c', room: 's' })],
    ['options.expectedEpoch', () => client.closeStream(stream, { expectedEpoch: 1n })],
    ['stream.room', () => client.closeStream({ channel: 'c', room: 's' })],
    ['request.start', () => client.readFrames({ ...stream, start: { after: '1-2' } })],
    ['subject', () => client.revoke({ id: 'ann' })],
    ['payload', () => client.enqueue('c', 'p')],
    ['options.retry', () => client.enqueue('c', 'g', 'p', { retry: false })],
    ['options.attempts', () => client.enqueue('c', 'g', 'p', { attempts: 1 })],
    ['options.permanent', () => client.failTask(task, 'e', { permanent: true })],
    ['options', () => client.extendTask(task, 1000)],
    ['options.timeout', () => client.work('c', 'g', () => {}, { timeout: 1, signal: AbortSignal.abort() })],
    ['options.tls', () => newClient(t, 'a:1', { tls: true } as any)],
    ['options.keyPrefix', () => createResumableStreamContext({ client, keyPrefix: 'a' } as any)],
    ['streamId', () => resumable.resumableStream(undefined, () => {})],
    ['streamId', () => resumable.replayStream(null)],
    ['streamId', () => resumable.stopStream()],
    ['streamId', () => resumable.hasExistingStream('')],
    ['streamId', () => resumable.resumeExistingStream(Promise.resolve('id'))],
  ];
  for (const [field, call] of calls) {
    await assert.rejects(async () => call(), { reason: 'INVALID_FIELD', field });
  }
  assert.throws(() => client.subscribe(stream, { start: 'live' }), /takes one object/);
  assert.throws(() => client.subscribe({ ...stream, start: { after: '1-2', last: 1 } }), /start must be/);
  assert.throws(() => newClient(t, 'a:1', { tls: true } as any), /options\.tls is unknown; the known keys are .*credentials/);
  const publisher = client.publisher();
  publisher.publish(stream, 'payload');
  await assert.rejects(publisher.flush(), /takes one object/);
});

test('logs an invalid frame once, because a publisher may never be flushed', async (t) => {
  const warn = t.mock.method(console, 'warn', () => {});
  const client = newClient(t, '127.0.0.1:1');
  const publisher: any = client.publisher();
  for (const id of [1, 2, 3]) {
    publisher.publish({ ...stream, payload: 'p', id });
  }
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0]!.arguments.join(), /frame\.id is unknown/);
  await assert.rejects(client.close(), { field: 'frame.id' });
});

test('accepts numeric names, undefined values, larger stream names, and received frames and tasks', async (t) => {
  const client: any = newClient(t, (await Server.start(t)).address);
  await client.publish({ channel: 'c', scope: 42, payload: 'p', headers: { a: 1, b: undefined, c: true }, later: undefined });
  const { value: frame } = await client.subscribe({ channel: 'c', scope: 42n, start: { after: undefined, last: 1 } }).frames().next();
  assert.deepEqual(frame.headers, { a: '1', c: 'true' });
  const { type: _type, position: _position, ...content } = frame;
  const { position: head } = await client.publish({ ...frame, ...stream });
  const publisher = client.publisher();
  await Promise.all([new Proxy({ ...content, ...stream, expected: head }, {})].map(publisher.publish.bind(publisher)));
  assert.equal((await client.getStream({ ...stream, title: 'x' })).head.sequence, 2n);
  assert.equal(await createResumableStreamContext({ client, waitUntil: null }).hasExistingStream(0 as any), null);

  const options = { lease: 60_000, retry: 'release', maxAttempts: 3, timeout: 60_000 };
  const { taskId } = await client.enqueue('c', 'g', frame.payload, frame);
  await client.failTask(await client.claimTask(taskId, options), 'again', options);
  const task = await client.claimTask(taskId, options);
  await client.extendTask(task, options);
  const { leaseToken: _token, ...settings } = task;
  await client.enqueue('c', 'g', task.payload, { ...settings, delay: 1 });
  await client.publish({ ...task, ...stream });
  await client.completeTask(task, options);
});
