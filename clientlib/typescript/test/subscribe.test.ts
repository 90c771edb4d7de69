import assert from 'node:assert/strict';
import { randomBytes } from 'node:crypto';
import { getEventListeners } from 'node:events';
import { Readable, Writable } from 'node:stream';
import { pipeline } from 'node:stream/promises';
import { test } from 'node:test';

import { create } from '@bufbuild/protobuf';
import { FEED_CHANNEL, GapError, type Client, type Event, type Start, type Subscription } from '@fanfare/client';
import { CloseStreamRequestSchema, GetStreamRequestSchema, SetPolicyRequestSchema, type GetStreamResponse } from '@fanfare/client/protocol';

import { Proxy } from './proxy.js';
import { call, newClient, Server, waitUntil } from './server.js';

const stream = { channel: 'c', scope: 's' };

/** Publishes frames whose payloads are their sequence numbers. */
async function publishRange(client: Client, first: number, last: number): Promise<void> {
  for (let i = first; i <= last; i++) {
    await client.publish({ ...stream, payload: String(i) });
  }
}

/** Skips to the next event of the given type. */
async function nextEvent<T extends Event['type']>(subscription: Subscription, type: T): Promise<Extract<Event, { type: T }>> {
  for (;;) {
    const { value, done } = await subscription.next();
    assert.ok(!done, `the subscription ended before ${type}`);
    if (value.type === type) {
      return value as Extract<Event, { type: T }>;
    }
  }
}

/** Returns the payloads of the next `count` frames. */
async function nextPayloads(subscription: Subscription, count: number): Promise<string[]> {
  const got: string[] = [];
  while (got.length < count) {
    got.push(Buffer.from((await nextEvent(subscription, 'frame')).payload).toString());
  }
  return got;
}

function numberedPayloads(first: number, last: number): string[] {
  return Array.from({ length: last - first + 1 }, (_, i) => String(first + i));
}

test('delivers all frame fields', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const frame = {
    ...stream,
    payload: randomBytes(1 << 20), // the maximum size
    contentType: 'application/octet-stream',
    eventType: 'grüße',
    headers: { a: '1', 'ключ': 'значение', ['__proto__']: 'x' },
  };
  // This frame must precede the durable one. Otherwise the server could announce it late and deliver it as a new frame.
  await client.publish({ ...stream, payload: 'ephemeral', ephemeral: true });
  // The client omits the sender, so that a received frame's headers can be passed on.
  const { position } = await client.publish({ ...frame, headers: { ...frame.headers, 'fanfare.sender': 'ann' } });
  const subscription = client.subscribe(stream);
  const got = await nextEvent(subscription, 'frame');
  assert.ok(position!.equals(got.position!));
  assert.ok(frame.payload.equals(got.payload));
  assert.ok(!Buffer.isBuffer(got.payload), 'the payload must be a plain Uint8Array, because Buffer.slice does not copy');
  assert.equal(got.contentType, frame.contentType);
  assert.equal(got.eventType, frame.eventType);
  assert.equal(got.sender, '');
  assert.deepEqual(Object.entries(got.headers).sort(), Object.entries(frame.headers).sort());
  assert.ok(Math.abs(got.created.getTime() - Date.now()) < 60_000);

  await nextEvent(subscription, 'caughtUp');
  await client.publish({ ...stream, payload: 'typing', ephemeral: true });
  const ephemeral = await nextEvent(subscription, 'frame');
  assert.deepEqual([ephemeral.ephemeral, ephemeral.position, Buffer.from(ephemeral.payload).toString()], [true, undefined, 'typing']);
  assert.ok(subscription.position!.equals(position!));
});

test('supports every start point', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  await publishRange(client, 1, 4);
  const { position } = await client.publish({ ...stream, payload: '5' });
  await publishRange(client, 6, 7);
  const subscribeFrom = async (start: Start | undefined) => {
    const subscription = client.subscribe({ ...stream, ...(start && { start }) });
    const subscribed = await nextEvent(subscription, 'subscribed');
    assert.equal(subscribed.head.sequence, 7n);
    assert.equal(subscribed.oldest, 1n);
    return { subscription, subscribed };
  };
  for (const [start, expected] of [
    [undefined, numberedPayloads(1, 7)],
    ['oldest', numberedPayloads(1, 7)],
    [{ after: position! }, numberedPayloads(6, 7)],
    [{ after: String(position) }, numberedPayloads(6, 7)],
    [{ last: 2 }, numberedPayloads(6, 7)],
    [{ last: 2n }, numberedPayloads(6, 7)],
  ] as const) {
    const { subscription, subscribed } = await subscribeFrom(start);
    assert.equal(subscribed.resumed, typeof start === 'object' && 'after' in start);
    assert.deepEqual(await nextPayloads(subscription, expected.length), expected);
    assert.equal((await nextEvent(subscription, 'caughtUp')).position.sequence, 7n);
    await subscription.close();
  }
  const liveSubscriptions = await Promise.all([subscribeFrom('live'), subscribeFrom({ last: 0 })]);
  await publishRange(client, 8, 8);
  for (const { subscription } of liveSubscriptions) {
    assert.deepEqual(await nextPayloads(subscription, 1), ['8']);
  }
});

test('delivers a frame published right after Subscribed', async (t) => {
  const address = (await Server.start(t)).address;
  const [client, publisher] = [newClient(t, address), newClient(t, address)];
  for (let i = 0; i < 50; i++) {
    const scope = String(i);
    const subscription = client.subscribe({ channel: 'c', scope, start: 'live' });
    await nextEvent(subscription, 'subscribed');
    await publisher.publish({ channel: 'c', scope, payload: scope });
    assert.deepEqual(await nextPayloads(subscription, 1), [scope]);
    await subscription.close();
  }
});

test('ends when the stream is closed', async (t) => {
  const server = await Server.start(t);
  const client = newClient(t, server.address);
  await publishRange(client, 1, 2);
  const subscription = client.subscribe(stream);
  await nextEvent(subscription, 'caughtUp');
  await call(t, server, 'closeStream', create(CloseStreamRequestSchema, stream));
  const { value } = await subscription.next();
  assert.ok(value?.type === 'closed' && value.last.equals(subscription.position!));
  assert.deepEqual(await subscription.next(), { done: true, value: undefined });
});

test('reports trimmed frames as a gap and continues', async (t) => {
  const client = newClient(t, (await Server.start(t, '--backlog', '2')).address);
  const { position } = await client.publish({ ...stream, payload: '1' });
  await publishRange(client, 2, 5);
  const subscription = client.subscribe({ ...stream, start: { after: position! } });
  const gap = await nextEvent(subscription, 'gap');
  assert.equal(gap.reason, 'TRIMMED');
  assert.ok(gap.requested.equals(position!));
  assert.deepEqual([gap.oldest, gap.head.sequence, gap.resumeAfter.sequence], [4n, 5n, 3n]);
  assert.ok(subscription.position!.equals(gap.resumeAfter));
  assert.deepEqual(await nextPayloads(subscription, 2), ['4', '5']);
});

test('frames() throws on a durable gap and ends the subscription before it', async (t) => {
  const client = newClient(t, (await Server.start(t, '--backlog', '2')).address);
  const { position } = await client.publish({ ...stream, payload: '1' });
  await publishRange(client, 2, 5);
  const subscription = client.subscribe({ ...stream, start: { after: position! } });
  await assert.rejects(subscription.frames().next(), (error) => error instanceof GapError && error.gap.reason === 'TRIMMED');
  assert.ok(subscription.position!.equals(position!));
  assert.equal((await subscription.next()).done, true);
});

test('frames() skips an ephemeral gap and other events', async (t) => {
  const server = await Server.start(t);
  const proxy = await Proxy.start(t, server.address);
  const publisher = newClient(t, server.address);
  await publishRange(publisher, 1, 1);
  const got: string[] = [];
  for await (const frame of newClient(t, proxy.address).subscribe(stream).frames()) {
    got.push(Buffer.from(frame.payload).toString());
    if (got.length === 1) {
      await publisher.publish({ ...stream, payload: 'typing', ephemeral: true });
    } else if (got.length === 2) {
      proxy.cut();
      await publisher.publish({ ...stream, payload: '2', seal: true });
    }
  }
  assert.deepEqual(got, ['1', 'typing', '2']);
});

test('throws a permanent error and then ends the iteration', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const subscription = client.subscribe({ channel: '', scope: 's' });
  await assert.rejects(subscription.next(), { code: 'INVALID_ARGUMENT', reason: 'INVALID_FIELD', field: 'channel' });
  assert.deepEqual(await subscription.next(), { done: true, value: undefined });
});

for (const [description, stopMethod] of [['killed', 'kill'], ['drained', 'drain']] as const) {
  test(`resumes without loss or duplicates after the server is ${description}`, async (t) => {
    const server = await Server.start(t);
    const client = newClient(t, server.address);
    const subscription = client.subscribe(stream);
    await publishRange(client, 1, 20);
    const got = await nextPayloads(subscription, 10);
    for (let round = 1; round <= 3; round++) {
      await server[stopMethod]();
      await server.start();
      await publishRange(client, round * 20 + 1, round * 20 + 20);
      got.push(...(await nextPayloads(subscription, 20)));
    }
    got.push(...(await nextPayloads(subscription, 10)));
    assert.deepEqual(got, numberedPayloads(1, 80));
  });
}

test('reports draining, then an EPHEMERAL_MAYBE_MISSED gap', async (t) => {
  const server = await Server.start(t);
  const client = newClient(t, server.address);
  const subscription = client.subscribe(stream);
  await nextEvent(subscription, 'caughtUp');
  await client.publish({ ...stream, ephemeral: true });
  await nextEvent(subscription, 'frame');
  const drained = server.drain();
  const { error, retryIn } = await nextEvent(subscription, 'interrupted');
  assert.deepEqual([error.code, error.reason], ['UNAVAILABLE', 'DRAINING']);
  assert.ok(retryIn >= error.retryIn!, 'the client must wait at least as long as the server requested');
  await drained;
  await server.start();
  await nextEvent(subscription, 'subscribed');
  const { value } = await subscription.next();
  assert.ok(value?.type === 'gap' && value.reason === 'EPHEMERAL_MAYBE_MISSED');
});

test('repeated disconnects cause no loss or duplicates', async (t) => {
  const server = await Server.start(t);
  const proxies = await Promise.all([1, 2, 3, 4].map(() => Proxy.start(t, server.address)));
  const [a, b, c, d] = proxies.map(({ address }) => address) as [string, string, string, string];
  const [publisher, subscriber] = [newClient(t, [a, b]), newClient(t, [c, d])];
  const subscription = subscriber.subscribe(stream);
  let disconnects = 0;
  const disconnectTimer = setInterval(() => {
    proxies[disconnects++ % proxies.length]!.cut();
    if (disconnects === 40) {
      clearInterval(disconnectTimer); // on a slow machine, endless disconnects could keep calls from finishing
    }
  }, 17); // 17 ms is long enough for a few publishes, so disconnects hit different phases of a call
  t.after(() => clearInterval(disconnectTimer));
  let last = 0;
  while (disconnects < 40) {
    const [got] = await Promise.all([nextPayloads(subscription, 20), publishRange(publisher, last + 1, last + 20)]);
    assert.deepEqual(got, numberedPayloads(last + 1, last + 20));
    last += 20;
  }
  assert.equal(subscription.position!.sequence, BigInt(last));
});

test('fails over when the target goes down', async (t) => {
  const server = await Server.start(t);
  const proxies = [await Proxy.start(t, server.address), await Proxy.start(t, server.address)];
  const client = newClient(t, proxies.map(({ address }) => address));
  const subscription = client.subscribe(stream);
  await publishRange(client, 1, 1);
  assert.deepEqual(await nextPayloads(subscription, 1), ['1']);
  const activeProxy = proxies.find(({ bytesReceived }) => bytesReceived > 0)!;
  activeProxy.close();
  await publishRange(client, 2, 2);
  assert.deepEqual(await nextPayloads(subscription, 1), ['2']);
  assert.ok(proxies.every(({ bytesReceived }) => bytesReceived > 0));
});

test('fails over after the idle timeout', async (t) => {
  const server = await Server.start(t);
  const proxies = [await Proxy.start(t, server.address), await Proxy.start(t, server.address)];
  const client = newClient(t, proxies.map(({ address }) => address), { idleTimeout: 300 });
  const subscription = client.subscribe(stream);
  await nextEvent(subscription, 'caughtUp');
  const publisher = newClient(t, server.address);
  proxies.find(({ bytesReceived }) => bytesReceived > 0)!.dropResponses();
  await publishRange(publisher, 1, 1);
  const { error } = await nextEvent(subscription, 'interrupted');
  assert.match(error.message, /^idle timeout/);
  assert.equal((await subscription.next()).value?.type, 'subscribed', 'the first retry must use the other target');
  assert.deepEqual(await nextPayloads(subscription, 1), ['1']);
});

test('resumes without loss after the maximum RPC lifetime', async (t) => {
  const server = await Server.start(t, '--max-call-age', '1s');
  const client = newClient(t, server.address);
  const subscription = client.subscribe(stream);
  let sequence = 0;
  for (let interruptions = 0; interruptions < 2; ) {
    await publishRange(client, sequence + 1, sequence + 1);
    for (;;) {
      const { value } = await subscription.next();
      if (value?.type === 'interrupted') {
        assert.equal(value.error.reason, 'MAX_CALL_AGE');
        interruptions++;
      } else if (value?.type === 'frame') {
        assert.equal(Buffer.from(value.payload).toString(), String(++sequence));
        break;
      }
    }
  }
});

test('a slow reader buffers little and does not block other subscriptions', async (t) => {
  const server = await Server.start(t, '--backlog', '5000');
  const proxy = await Proxy.start(t, server.address);
  const client = newClient(t, proxy.address);
  const publisher = newClient(t, server.address);
  const payload = Buffer.alloc(10_000);
  for (let i = 0; i < 10; i++) {
    await publisher.publishBatch(Array.from({ length: 200 }, () => ({ ...stream, payload })));
  }
  const slowSubscription = client.subscribe(stream);
  await nextEvent(slowSubscription, 'frame');
  // Without backpressure, the server would send the slow subscription's whole backlog
  // during these round trips.
  const otherSubscription = client.subscribe({ channel: 'c', scope: 'other' });
  for (let i = 0; i < 100; i++) {
    await publisher.publish({ channel: 'c', scope: 'other', payload: String(i) });
    assert.deepEqual(await nextPayloads(otherSubscription, 1), [String(i)]);
  }
  assert.ok(proxy.bytesReceived < 2_000_000, `sent ${proxy.bytesReceived} bytes of a 20 MB backlog to a stalled reader`);
  for (let sequence = 2n; sequence <= 2000n; sequence++) {
    assert.equal((await nextEvent(slowSubscription, 'frame')).position!.sequence, sequence);
  }
  assert.ok(proxy.bytesReceived > 20_000_000);
});

test('close, abort and break all cancel the call on the server', async (t) => {
  const server = await Server.start(t);
  const client = newClient(t, server.address);
  await publishRange(client, 1, 3);
  const subscriberCount = async () => (await call<GetStreamResponse>(t, server, 'getStream', create(GetStreamRequestSchema, stream))).stream!.subscribers;

  const controller = new AbortController();
  const [endedByClose, endedBySignal, endedByBreak] = [client.subscribe(stream), client.subscribe({ ...stream, signal: controller.signal }), client.subscribe(stream)];
  for (const subscription of [endedByClose, endedBySignal, endedByBreak]) {
    await nextEvent(subscription, 'caughtUp');
  }
  await waitUntil('there are three subscribers', async () => (await subscriberCount()) === 3);
  const pending = [endedByClose.next(), endedBySignal.next()];
  await endedByClose.close();
  controller.abort();
  await publishRange(client, 4, 4);
  for await (const _ of endedByBreak) {
    break;
  }
  assert.deepEqual(await Promise.all(pending), [{ done: true, value: undefined }, { done: true, value: undefined }]);
  await waitUntil('there are no subscribers', async () => (await subscriberCount()) === 0);

  const endedByClient = client.subscribe(stream);
  await nextEvent(endedByClient, 'caughtUp');
  const pendingNext = endedByClient.next();
  client.close();
  assert.equal((await pendingNext).done, true);
  await waitUntil('there are no subscribers', async () => (await subscriberCount()) === 0);
  await assert.rejects(client.subscribe(stream).next(), { code: 'FAILED_PRECONDITION', message: 'the client is closed' });
});

// Many subscriptions may share a shutdown signal, and Node warns when a signal has more
// than ten listeners.
test('a shared signal causes no warning and leaks no listener', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const warnings: Error[] = [];
  const recordWarning = (warning: Error) => warnings.push(warning);
  process.on('warning', recordWarning);
  t.after(() => process.off('warning', recordWarning));
  const controller = new AbortController();
  const subscriptions = Array.from({ length: 30 }, () => client.subscribe({ ...stream, signal: controller.signal }));
  await Promise.all(subscriptions.map((subscription) => nextEvent(subscription, 'caughtUp')));
  await Promise.all(subscriptions.slice(0, 20).map((subscription) => subscription.close()));
  assert.equal(getEventListeners(controller.signal, 'abort').length, 1);
  await Promise.all(subscriptions.slice(20).map((subscription) => subscription.close()));
  assert.equal(getEventListeners(controller.signal, 'abort').length, 0);
  await Promise.all(Array.from({ length: 30 }, () => client.publish(stream, { signal: controller.signal })));
  assert.equal(getEventListeners(controller.signal, 'abort').length, 0);
  await new Promise((resolve) => setImmediate(resolve)); // warnings are emitted asynchronously
  assert.deepEqual(warnings, []);
});

test('the frames of a feed have a source', async (t) => {
  const server = await Server.start(t);
  await call(t, server, 'setPolicy', create(SetPolicyRequestSchema, { policy: { channel: 'c', feedBacklog: 10n } }));
  const client = newClient(t, server.address);
  const { position } = await client.publish({ ...stream, payload: 'x' });
  const copy = await nextEvent(client.subscribe({ channel: FEED_CHANNEL, scope: 'c' }), 'frame');
  assert.deepEqual(copy.source, { scope: 's', position });
  assert.equal((await nextEvent(client.subscribe(stream), 'frame')).source, undefined);
});

test('return ends frames and a presence watch while next is pending', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  await publishRange(client, 1, 1);
  const { signal } = new AbortController();
  for (const iterator of [client.subscribe({ ...stream, signal }).frames(), client.watchPresence({ ...stream, signal })]) {
    await iterator.next();
    const pending = iterator.next();
    const returned = iterator.return();
    await waitUntil('the iterator has ended', () => getEventListeners(signal, 'abort').length === 0);
    assert.ok((await pending).done);
    assert.ok((await returned).done);
  }
});

test('a pipeline whose destination closes ends frames and a presence watch', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  await publishRange(client, 1, 1);
  const { signal } = new AbortController();
  for (const iterator of [client.subscribe({ ...stream, signal }).frames(), client.watchPresence({ ...stream, signal })]) {
    const response: Writable = new Writable({ objectMode: true, write: () => setImmediate(() => response.destroy()) });
    await assert.rejects(pipeline(Readable.from(iterator), response), { code: 'ERR_STREAM_PREMATURE_CLOSE' });
    await waitUntil('the iterator has ended', () => getEventListeners(signal, 'abort').length === 0);
  }
});

test('the options of a subscription or a presence watch may be reused before it connects', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const options = { ...stream, join: { name: 'ann' } };
  const subscription = client.subscribe(options);
  options.join.name = 'bo';
  const watch = client.watchPresence(options);
  options.join.name = 'cy';
  options.scope = 'other';
  await nextEvent(subscription, 'subscribed');
  for (const name of ['ann', 'bo']) {
    assert.deepEqual((await watch.next()).value?.joined, [{ name, info: '' }]);
  }
});
