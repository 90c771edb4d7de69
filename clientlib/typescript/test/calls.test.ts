import assert from 'node:assert/strict';
import { test } from 'node:test';

import { create } from '@bufbuild/protobuf';
import { EnqueueResponseSchema } from '@fanfare/client/protocol';
import { Metadata, status } from '@grpc/grpc-js';

import { collect, closed, frames, subscribed } from './scripted-server.js';
import { ackPublish, serve, type SubscribeCall } from './grpc-server.js';
import { newClient, waitUntil } from './server.js';

function subscribe(client: ReturnType<typeof newClient>) {
  return client.subscribe({ channel: 'c', scope: 's' });
}

/**
 * Adds a prefix that makes the address sort after unprefixed addresses. Publishes prefer the target that sorts first, so
 * the client tries this address last.
 */
const sortLast = (address: string) => `ipv4:${address}`;

// The server keeps sending on an abandoned call until the client cancels it.
test('cancels the call if the server skips a sequence number', async (t) => {
  const calls: SubscribeCall[] = [];
  const canceledCalls: SubscribeCall[] = [];
  const address = await serve(t, { subscribe(call) {
    call.on('cancelled', () => canceledCalls.push(call));
    if (calls.push(call) === 1) {
      [subscribed('7-0'), frames('7-2')].forEach((response) => call.write(response));
    } else {
      [subscribed('7-0', '7-1', true), frames('7-1'), closed('7-1')].forEach((response) => call.write(response));
      call.end();
    }
  } });
  assert.deepEqual(await collect(subscribe(newClient(t, address))), ['subscribed after 7-0', 'interrupted DATA_LOSS', 'subscribed after 7-0, resumed', '7-1', 'closed at 7-1']);
  await waitUntil('the first call is canceled', () => canceledCalls.includes(calls[0]!));
});

test('ignores error details that are malformed or from another domain', async (t) => {
  const details: Buffer[] = [
    Buffer.from('not a google.rpc.Status'),
    // An encoded google.rpc.Status that contains ErrorInfo{reason: "OTHER", domain: "x"}
    Buffer.concat([Buffer.from([0x1a, 54, 0x0a, 40]), Buffer.from('type.googleapis.com/google.rpc.ErrorInfo'), Buffer.from([0x12, 10, 0x0a, 5]), Buffer.from('OTHER'), Buffer.from([0x12, 1]), Buffer.from('x')]),
  ];
  const address = await serve(t, { subscribe(call) {
    const metadata = new Metadata();
    metadata.set('grpc-status-details-bin', details.shift()!);
    call.emit('error', { code: status.PERMISSION_DENIED, details: 'injected error', metadata });
  } });
  const client = newClient(t, address);
  for (let i = 0; i < 2; i++) {
    await assert.rejects(subscribe(client).next(), { code: 'PERMISSION_DENIED', reason: '', message: 'injected error' });
  }
});

test('fails over after the attempt timeout', async (t) => {
  let attempts = 0;
  const unresponsiveServer = await serve(t, { publish: () => attempts++ });
  const server = await serve(t, { publish: ackPublish });
  // On a busy machine, an attempt can time out before it reaches the unresponsive server. Repeat until one arrives.
  for (let i = 0; i < 10 && attempts === 0; i++) {
    const client = newClient(t, [unresponsiveServer, sortLast(server)], { attemptTimeout: 500 });
    assert.equal((await client.publish({ channel: 'c' })).position!.sequence, 1n);
  }
  assert.ok(attempts > 0);
});

test('does not retry a publish that has no idempotency key and gets no response', async (t) => {
  const controller = new AbortController();
  let attempts = 0;
  const unresponsiveServer = await serve(t, { publish: () => {
    attempts++;
    setTimeout(() => controller.abort(), 300); // well after attemptTimeout
  } });
  const server = await serve(t, { publish: ackPublish });
  const client = newClient(t, [unresponsiveServer, sortLast(server)], { attemptTimeout: 100 });
  await assert.rejects(client.publish({ channel: 'c', idempotencyKey: '' }, { signal: controller.signal }), { reason: 'OUTCOME_UNKNOWN' });
  assert.equal(attempts, 1);
});

test('the attempt timeout does not apply without an idempotency key', async (t) => {
  const server = await serve(t, { publish: (call, done) => setTimeout(ackPublish, 300, call, done) });
  const client = newClient(t, server, { attemptTimeout: 100 });
  assert.equal((await client.publish({ channel: 'c', idempotencyKey: '' })).position!.sequence, 1n);
});

// Node fires a timer immediately if its delay does not fit in a 32-bit integer, so Infinity needs special handling.
test('supports an infinite idle timeout', async (t) => {
  const calls: SubscribeCall[] = [];
  const address = await serve(t, { subscribe(call) {
    call.write(subscribed('7-0'));
    if (calls.push(call) === 1) {
      setTimeout(() => call.write(closed('7-0')), 300);
    }
  } });
  assert.deepEqual(await collect(subscribe(newClient(t, address, { idleTimeout: Infinity }))), ['subscribed after 7-0', 'closed at 7-0']);
  assert.equal(calls.length, 1);
});

test('a blocked event loop does not trigger the idle timeout', async (t) => {
  const calls: SubscribeCall[] = [];
  const address = await serve(t, { subscribe(call) {
    calls.push(call);
    call.write(subscribed('7-0'));
  } });
  const subscription = subscribe(newClient(t, address, { idleTimeout: 300 }));
  // On a busy machine, the first calls can time out. Skip the resulting 'interrupted' events.
  while ((await subscription.next()).value?.type === 'interrupted');
  const callsBefore = calls.length;
  const next = subscription.next();
  calls.at(-1)!.write(frames('7-1'));
  const end = performance.now() + 400;
  while (performance.now() < end); // block the event loop
  assert.equal((await next).value?.type, 'frame');
  assert.equal(calls.length, callsBefore);
  await subscription.close();
});

const serverWithoutFrames = { subscribe: (call: SubscribeCall) => call.write(subscribed('7-0')), publish: ackPublish };

test('supports 101 subscriptions when the server allows 100 HTTP/2 streams per connection', async (t) => {
  const client = newClient(t, await serve(t, serverWithoutFrames, { 'grpc.max_concurrent_streams': 100 }), { idleTimeout: 15_000 });
  for (let i = 0; i < 101; i++) {
    assert.equal((await subscribe(client).next()).value?.type, 'subscribed');
  }
  await client.publish({ channel: 'c', payload: 'x' });
});

test('timeout errors mention the HTTP/2 stream limit', async (t) => {
  const client = newClient(t, await serve(t, serverWithoutFrames, { 'grpc.max_concurrent_streams': 1 }), { idleTimeout: 100 });
  const first = subscribe(client);
  while ((await first.next()).value?.type !== 'subscribed');
  const { value } = await subscribe(client).next();
  assert.ok(value?.type === 'interrupted');
  assert.match(value.error.message, /HTTP\/2/);
  await assert.rejects(client.publish({ channel: 'c', payload: 'x' }, { timeout: 200 }), /HTTP\/2/);
});

test('publishes prefer one replica, fail over, and return to the preferred replica after 30 s', async (t) => {
  let attempts = ''; // one letter per attempt, naming the replica ('a' or 'b') that received it
  const start = (name: string) => serve(t, { publish(call, done) {
    attempts += name;
    // Only the third attempt on replica 'a' fails.
    return attempts === 'baaa' ? done({ code: status.UNAVAILABLE }) : ackPublish(call, done);
  } });
  const [a, b] = [await start('a'), sortLast(await start('b'))];
  let now = 0;
  t.mock.method(performance, 'now', () => now);
  t.mock.method(Math, 'random', () => 0.9); // without publish affinity, a client starts with replica 'b'
  await newClient(t, [a, b], { publishAffinity: false }).publish({ channel: 'c' });
  await newClient(t, [a, b]).publish({ channel: 'c' });
  const client = newClient(t, [b, a]);
  for (const [time, want] of [[0, 'baa'], [0, 'baaab'], [29_999, 'baaabb'], [30_000, 'baaabba']] as const) {
    now = time;
    await client.publish({ channel: 'c' });
    assert.equal(attempts, want);
  }
});

test('stops retrying after 10 minutes if the idempotency key was generated, but not if the caller supplied it', async (t) => {
  const generatedKeyFlags: boolean[] = [];
  const client = newClient(t, await serve(t, { publish: (call, done) =>
    generatedKeyFlags.push(call.request.frame!.generatedKey) < 3 ? done({ code: status.UNAVAILABLE }) : ackPublish(call, done) }));
  // Each attempt advances the clock by 10 minutes.
  t.mock.method(performance, 'now', () => 600_000 * generatedKeyFlags.length);
  await assert.rejects(client.publish({ channel: 'c' }), { reason: 'OUTCOME_UNKNOWN' });
  await client.publish({ channel: 'c', idempotencyKey: 'k' });
  assert.deepEqual(generatedKeyFlags, [true, false, false]);
});

test('the 10-minute limit also applies to an enqueue', async (t) => {
  const generatedKeyFlags: boolean[] = [];
  const client = newClient(t, await serve(t, { enqueue: (call, done) =>
    generatedKeyFlags.push(call.request.generatedKey) < 3 ? done({ code: status.UNAVAILABLE }) : done(null, create(EnqueueResponseSchema)) }));
  t.mock.method(performance, 'now', () => 600_000 * generatedKeyFlags.length);
  await assert.rejects(client.enqueue('c', 'g', ''), { reason: 'OUTCOME_UNKNOWN' });
  await client.enqueue('c', 'g', '', { idempotencyKey: 'k' });
  assert.deepEqual(generatedKeyFlags, [true, false, false]);
});
