import assert from 'node:assert/strict';
import { getEventListeners } from 'node:events';
import { test } from 'node:test';

import { Subscription } from '../fanfare.js';
import { subscribe, stream, sseBlock, FakeBrowser } from './fake-browser.js';

// Positions such as '7-2' are EPOCH-SEQUENCE. env is a FakeBrowser, and env.lastRequest(n)
// returns its latest request after asserting that it has made n requests in total.

const viaFetch = { transport: 'fetch' };

test('delivers each durable frame once, in order', async () => {
  const { env, subscription, events, drainEvents } = await subscribe(stream, { ...viaFetch, last: 2 });
  const request = env.lastRequest(1);
  assert.equal(request.url.href, 'https://page.example/v1/events?stream=chat%252Fmessages%2Flobby&format=json&heartbeat=event&last=2');
  assert.deepEqual(request.headers, {});
  assert.equal(subscription.position, undefined);
  await request.open(sseBlock.id('7-1') + sseBlock.frame('7-2', 'two') + sseBlock.frame('7-2', 'two') + sseBlock.ephemeral('typing'));
  assert.equal(subscription.position, '7-2');
  await request.send(sseBlock.frame('7-3', 'three') + sseBlock.caughtUp('7-3'));
  assert.deepEqual(events, ['connecting', 'open', 'frame 7-2 two', 'frame ephemeral typing', 'frame 7-3 three', 'caught up 7-3']);
  drainEvents();
  subscription.close();
  assert.deepEqual(drainEvents(), ['ended']);
  assert.ok(request.aborted);
  assert.equal(env.pendingTimers, 0);
});

test('resumes after the last position', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, from: 'live' });
  await env.lastRequest(1).open(sseBlock.id('7-41'));
  await env.lastRequest().end();
  drainEvents();
  await env.advance(100);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-41');
  assert.equal(env.lastRequest().url.searchParams.get('from'), null, 'from=live would skip frames published while disconnected');
  await env.lastRequest().open(sseBlock.id('7-41') + sseBlock.frame('7-42'));
  await env.lastRequest().disconnect();
  await env.advance(100);
  assert.equal(env.lastRequest(3).headers['Last-Event-ID'], '7-42');
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-42 payload 7-42', 'waiting', 'connecting']);
  subscription.close();
});

test('starts after the given position', async () => {
  const { env, subscription } = await subscribe(stream, { ...viaFetch, after: '7-9223372036854775806' });
  assert.equal(subscription.position, '7-9223372036854775806');
  assert.equal(env.lastRequest(1).url.searchParams.get('after'), '7-9223372036854775806');
  await env.lastRequest().fail();
  await env.advance(100);
  assert.equal(env.lastRequest(2).url.searchParams.get('after'), '7-9223372036854775806');
  assert.equal(env.lastRequest().headers['Last-Event-ID'], undefined, 'a first connection must not look like a reconnect');
  await env.lastRequest().open(sseBlock.frame('7-9223372036854775807'));
  assert.equal(subscription.position, '7-9223372036854775807');
  subscription.close();
});

test('positions beyond 2^53 are exact', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, after: '9007199254740993-9007199254740992' });
  await env.lastRequest(1).open(sseBlock.frame('9007199254740993-9007199254740993', 'a') + sseBlock.frame('9007199254740993-9007199254740994', 'b'));
  assert.deepEqual(drainEvents().slice(2), ['frame 9007199254740993-9007199254740993 a', 'frame 9007199254740993-9007199254740994 b']);
  subscription.close();
});

test('resubscribes after a skipped frame', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open(sseBlock.id('7-0') + sseBlock.frame('7-1') + sseBlock.frame('7-3') + sseBlock.frame('7-4'));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-1 payload 7-1', 'waiting']);
  assert.match(subscription.status.error.message, /7-3 after 7-1 without a gap notice/);
  await env.advance(subscription.status.retryIn);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-1');
  await env.lastRequest().open(sseBlock.frame('7-2') + sseBlock.frame('7-3'));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-2 payload 7-2', 'frame 7-3 payload 7-3']);
  subscription.close();
});

test('resubscribes if a caught_up or closed event reports a position beyond the last frame', async () => {
  for (const notice of [sseBlock.caughtUp('7-5'), sseBlock.event('fanfare.closed', { last: '7-5' })]) {
    const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
    await env.lastRequest(1).open(sseBlock.id('7-4') + notice);
    assert.deepEqual(drainEvents(), ['connecting', 'open', 'waiting']);
    await env.advance(subscription.status.retryIn);
    assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-4');
    subscription.close();
  }
});

test('fails after five consecutive protocol errors', async () => {
  const { env, subscription, events } = await subscribe(stream, { ...viaFetch, after: '7-1' });
  for (let i = 1; i <= 5; i++) {
    await env.lastRequest(i).open(sseBlock.id('7-1') + sseBlock.frame('7-3'));
    await env.advance(5_000);
  }
  assert.equal(subscription.status.state, 'ended');
  assert.match(events.at(-1), /error received frame 7-3 after 7-1/);
});

test('a valid frame resets the protocol error count', async () => {
  const { env, subscription } = await subscribe(stream, { ...viaFetch, after: '7-0' });
  for (let i = 1; i <= 8; i++) {
    await env.lastRequest(i).open(sseBlock.frame(`7-${i}`) + sseBlock.frame(`7-${i + 2}`));
    await env.advance(5_000);
  }
  assert.deepEqual([subscription.status.state, subscription.position], ['connecting', '7-8']);
  subscription.close();
});

test('accepts an epoch change with a contiguous sequence', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, after: '7-1' });
  await env.lastRequest(1).open(sseBlock.frame('8-2') + sseBlock.frame('8-3'));
  assert.deepEqual(drainEvents().slice(2), ['frame 8-2 payload 8-2', 'frame 8-3 payload 8-3']);
  await env.lastRequest().send(sseBlock.frame('9-3'));
  assert.equal(subscription.status.state, 'waiting', 'the same sequence in a new epoch is an error, not a duplicate');
  subscription.close();
});

test('adopts the epoch of a stream created after subscribing', async () => {
  const { env, subscription } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open(sseBlock.id('0-0') + sseBlock.caughtUp('0-0'));
  assert.equal(subscription.position, '0-0');
  await env.lastRequest().end();
  await env.advance(100);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '0-0');
  await env.lastRequest().open(sseBlock.id('7-0') + sseBlock.caughtUp('7-0') + sseBlock.ephemeral('typing'));
  assert.equal(subscription.position, '7-0');
  await env.lastRequest().send(sseBlock.frame('7-1'));
  assert.equal(subscription.position, '7-1');
  subscription.close();
});

test('a gap advances the position even though lastEventId still holds the old position', async () => {
  const { env, subscription } = await subscribe(stream);
  const source = env.lastRequest(1);
  await source.open();
  await source.emit('message', { stream, position: '5-3', payload: '' }, '5-3');
  await source.emit('fanfare.gap', { stream, reason: 'EPOCH_CHANGED', requested: '5-3', oldest: '4', head: '7-9', resume_after: '7-3' }, '5-3');
  assert.equal(subscription.position, '7-3');
  await source.emit('message', { stream, position: '7-4', payload: '' }, '7-4');
  assert.equal(subscription.position, '7-4');
  subscription.close();
});

test('reports a gap and advances the position', async () => {
  const gaps = [];
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, after: '7-1', ongap: (gap) => gaps.push(gap) });
  await env.lastRequest(1).open(sseBlock.id('7-1') + sseBlock.gap('TRIMMED', '7-1', '7-50', '7-90') + sseBlock.frame('7-51'));
  assert.deepEqual(drainEvents().slice(2), ['gap TRIMMED 7-50', 'frame 7-51 payload 7-51']);
  assert.deepEqual(gaps, [{ stream, reason: 'TRIMMED', requested: '7-1', oldest: 1n, head: '7-90', resumeAfter: '7-50' }]);
  await env.lastRequest().send(sseBlock.gap('EPHEMERAL_MAYBE_MISSED', '7-51', '7-51') + sseBlock.frame('7-52'));
  assert.deepEqual(drainEvents(), ['gap EPHEMERAL_MAYBE_MISSED 7-51', 'frame 7-52 payload 7-52']);
  assert.equal(subscription.position, '7-52');
  subscription.close();
});

test('reports one gap while a stream stays closed', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, after: '7-1' });
  for (let i = 1; i <= 3; i++) {
    await env.lastRequest(i).open(sseBlock.id('0-0') + sseBlock.gap('EPOCH_CHANGED', '0-0', '0-0', '7-9'));
    await env.lastRequest().end();
    await env.advance(5_000);
  }
  assert.deepEqual(drainEvents().filter((line) => line.startsWith('gap')), ['gap EPOCH_CHANGED 0-0']);
  await env.lastRequest(4).open(sseBlock.gap('EPOCH_CHANGED', '0-0', '0-0', '8-3'));
  assert.deepEqual(drainEvents().slice(-1), ['gap EPOCH_CHANGED 0-0'], 'a new head means that the stream was reopened and closed again, which is a new gap');
  await env.lastRequest().send(sseBlock.frame('9-1'));
  assert.deepEqual(drainEvents(), ['frame 9-1 payload 9-1']);
  subscription.close();
});

test('ends when the stream is closed', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, after: '7-1' });
  await env.lastRequest(1).open(sseBlock.frame('7-2') + sseBlock.event('fanfare.closed', { last: '7-2' }));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-2 payload 7-2', 'closed 7-2', 'ended']);
  assert.equal(subscription.position, '7-2');
  await env.advance(60_000);
  assert.equal(env.requests.length, 1);
});

test('reports the trimmed and sealed flags, and marks a sealed stream in Last-Event-ID', async () => {
  const callbackEvents = [];
  const record = (event, { position }) => callbackEvents.push({ ...event, position });
  const usersStream = { channel: 'users', scope: '' };
  const { env, subscription } = await subscribe({ streams: [stream, usersStream] }, { ...viaFetch, onsubscribed: record, onclosed: record });
  await env.lastRequest(1).open('id: 7-2,8-3\n' + sseBlock.event('fanfare.subscribed', { resumed: false, trimmed: true }));
  await env.lastRequest().send('id: 7-2.sealed,8-3\n' + sseBlock.event('fanfare.closed', { last: '7-2', sealed: true }));
  assert.equal(subscription.status.state, 'open');
  await env.lastRequest().disconnect();
  await env.advance(200);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-2.sealed,8-3');
  await env.lastRequest().respond(204);
  const position = '7-2,8-3';
  assert.deepEqual(callbackEvents, [
    { stream, resumed: false, trimmed: true, position },
    { stream, last: '7-2', sealed: true, position },
    { stream: usersStream, last: '8-3', sealed: false, position },
  ]);
  assert.equal(subscription.status.state, 'ended');
});

test('treats 204 as a closed stream', async () => {
  const { env, drainEvents } = await subscribe(stream, { ...viaFetch, after: '7-2' });
  await env.lastRequest(1).respond(204);
  assert.deepEqual(drainEvents(), ['connecting', 'closed 7-2', 'ended']);
  await env.advance(60_000);
  assert.equal(env.requests.length, 1);
});

test('closing from onclosed suppresses further callbacks', async () => {
  const { env, drainEvents } = await subscribe({ streams: [stream, { channel: 'users' }] }, { ...viaFetch, after: '7-2,8-3', onclosed: (_, self) => self.close() });
  await env.lastRequest(1).respond(204);
  assert.deepEqual(drainEvents(), ['connecting', 'closed 7-2', 'ended']);
});

test('ignores unknown events', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open(sseBlock.id('7-1') + 'event: fanfare.weather\ndata: sunny\n\n' + sseBlock.event('fanfare.news', {}) + sseBlock.frame('7-2'));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-2 payload 7-2']);
  subscription.close();
});

test('reports whether the server is listening to the database', async () => {
  const { env, subscription } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open(sseBlock.id('7-1') + sseBlock.event('fanfare.status', { listening: false }));
  assert.deepEqual(subscription.status, { state: 'open', listening: false });
  await env.lastRequest().send(sseBlock.event('fanfare.status', { listening: true }));
  assert.deepEqual(subscription.status, { state: 'open', listening: true });
  await env.lastRequest().send(sseBlock.event('fanfare.status', { listening: false }));
  await env.lastRequest().end();
  await env.advance(5_000);
  await env.lastRequest(2).open(sseBlock.id('7-1'));
  assert.deepEqual(subscription.status, { state: 'open', listening: true }, 'a new connection resets the status');
  subscription.close();
});

test('reports callback exceptions and continues', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, {
    ...viaFetch,
    onframe: ({ position }) => {
      throw new Error(`failed at ${position}`);
    },
  });
  await env.lastRequest(1).open(sseBlock.id('7-0') + sseBlock.frame('7-1') + sseBlock.frame('7-2'));
  assert.deepEqual(env.reportedErrors.map(({ message }) => message), ['failed at 7-1', 'failed at 7-2']);
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-1 payload 7-1', 'frame 7-2 payload 7-2']);
  subscription.close();
});

test('closing from onframe suppresses further callbacks', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, onframe: (_, self) => self.close() });
  await env.lastRequest(1).open(sseBlock.id('7-0') + sseBlock.frame('7-1') + sseBlock.frame('7-2'));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-1 payload 7-1', 'ended']);
  assert.equal(subscription.position, '7-1');
  subscription.close();
  await env.fire('online');
  await env.fire('pageshow');
  assert.deepEqual(drainEvents(), []);
  assert.equal(env.requests.length, 1);
});

test('does not connect if closed immediately', async () => {
  const env = new FakeBrowser();
  new Subscription(stream, {}, env).close();
  await env.settle();
  assert.equal(env.requests.length, 0);
});

test('close removes all listeners and timers', async () => {
  const controller = new AbortController();
  const { env, subscription } = await subscribe(stream, { ...viaFetch, pauseWhenHidden: 1000, signal: controller.signal });
  const listenerCounts = () =>
    [
      ...['online', 'pagehide', 'pageshow'].map((type) => [env.window, type]),
      ...['visibilitychange', 'freeze', 'resume'].map((type) => [env.document, type]),
      [controller.signal, 'abort'],
    ].map(([target, type]) => getEventListeners(target, type).length);
  assert.deepEqual(listenerCounts(), [1, 1, 1, 1, 1, 1, 1]);
  await env.lastRequest(1).open(sseBlock.id('7-1'));
  await env.hide();
  subscription.close();
  assert.deepEqual(listenerCounts(), [0, 0, 0, 0, 0, 0, 0]);
  assert.equal(env.pendingTimers, 0);
});

test('ends on abort', async () => {
  const controller = new AbortController();
  const { env, drainEvents } = await subscribe(stream, { ...viaFetch, signal: controller.signal });
  await env.lastRequest(1).open(sseBlock.id('7-0'));
  controller.abort();
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'ended']);
  assert.ok(env.lastRequest(1).aborted);
  const afterAbort = await subscribe(stream, { ...viaFetch, signal: controller.signal });
  assert.deepEqual([afterAbort.drainEvents(), afterAbort.subscription.status.state, afterAbort.env.requests], [[], 'ended', []]);
});

test('exposes payloads as text, bytes and JSON', async () => {
  const frames = [];
  const { env, subscription } = await subscribe(stream, { ...viaFetch, onframe: (frame) => frames.push(frame) });
  const body = (extra) => `data: ${JSON.stringify({ stream, position: `7-${frames.length + 1}`, ...extra })}\n\n`;
  await env.lastRequest(1).open(sseBlock.id('7-0'));
  await env.lastRequest().send(body({ payload: '{"a":\r"\uFEFFä"}', content_type: 'application/json', event_type: 'placed', headers: { by: 'ann' }, created: '2026-01-02T03:04:05.123456Z' }));
  await env.lastRequest().send(body({ payload_base64: 'AP/+gA==', created: '2026-01-02T03:04:05Z' }));
  await env.lastRequest().send(body({ payload: '', created: '2026-01-02T03:04:05Z' }));
  await env.lastRequest().send(body({ payload_base64: '77u//w==' }));
  const [json, binary, empty, withBOM] = frames;
  assert.deepEqual(json.json(), { a: '\uFEFFä' });
  assert.deepEqual(json.payload, new TextEncoder().encode('{"a":\r"\uFEFFä"}'));
  assert.deepEqual([json.contentType, json.eventType, json.headers, json.stream], ['application/json', 'placed', { by: 'ann' }, stream]);
  assert.equal(json.created.toISOString(), '2026-01-02T03:04:05.123Z');
  assert.deepEqual(binary.payload, Uint8Array.of(0, 255, 254, 128));
  assert.equal(binary.text, '\0\uFFFD\uFFFD\uFFFD');
  assert.equal(withBOM.text, '\uFEFF\uFFFD');
  assert.deepEqual([empty.text, empty.payload.length, empty.contentType, empty.headers], ['', 0, '', {}]);
  subscription.close();
});

test('multiplexes and resumes several streams', async () => {
  const [a, b] = [{ channel: 'a/b', scope: '' }, { channel: 'c', scope: 'd&e' }];
  const { env, subscription, drainEvents } = await subscribe({ streams: [{ channel: 'a/b' }, b] }, viaFetch);
  assert.deepEqual(env.lastRequest(1).url.searchParams.getAll('stream'), ['a%2Fb/', 'c/d%26e']);
  const frame = (source, position, ids) => `id: ${ids}\ndata: ${JSON.stringify({ stream: source, position, payload: source.channel })}\n\n`;
  await env.lastRequest().open(sseBlock.id('1-4,2-0') + frame(b, '2-1', '1-4,2-1') + frame(a, '1-5', '1-5,2-1'));
  assert.equal(subscription.position, '1-5,2-1');
  await env.lastRequest().send(sseBlock.event('fanfare.closed', { stream: b, last: '2-1' }));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 2-1 c', 'frame 1-5 a/b', 'closed 2-1']);
  await env.lastRequest().end();
  await env.advance(5_000);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '1-5,2-1');
  await env.lastRequest().open(sseBlock.id('1-5,2-1') + sseBlock.event('fanfare.closed', { stream: b, last: '2-1' }) + frame(a, '1-6', '1-6,2-1'));
  assert.deepEqual(drainEvents(), ['waiting', 'connecting', 'open', 'frame 1-6 a/b'], 'a closed stream must be reported once');
  await env.lastRequest().send(sseBlock.event('fanfare.closed', { stream: a, last: '1-6' }));
  assert.deepEqual(drainEvents(), ['closed 1-6', 'ended']);
});

test('preserves the encoding of query parameters that the client does not set', async () => {
  const env = new FakeBrowser();
  const { subscription } = await subscribe('/prefix/v1/events/chat%2Fmessages/lobby?a=%41+b&format=plain&last=3#here', { ...viaFetch, after: '7-1' }, env);
  assert.equal(env.lastRequest(1).url.href, 'https://page.example/prefix/v1/events/chat%2Fmessages/lobby?a=%41+b&format=json&heartbeat=event&after=7-1#here');
  await env.lastRequest().open(sseBlock.frame('7-2'));
  assert.equal(subscription.position, '7-2');
  subscription.close();
});

test('treats a null or empty position as unset', async () => {
  for (const after of [null, '', undefined]) {
    const { env, subscription } = await subscribe(stream, { ...viaFetch, after });
    assert.equal(env.lastRequest(1).url.searchParams.has('after'), false);
    assert.equal(subscription.position, undefined);
    await env.lastRequest().open(sseBlock.frame('7-1'));
    assert.equal(subscription.position, '7-1');
    subscription.close();
  }
});

test('accepts a server URL with a trailing slash', async () => {
  for (const server of ['https://edge.example/events', 'https://edge.example/events/', new URL('https://edge.example/events/')]) {
    const { env, subscription } = await subscribe(stream, { server });
    assert.equal(env.lastRequest(1).url.pathname, '/events/v1/events');
    subscription.close();
  }
});

test('rejects invalid arguments', async () => {
  const env = new FakeBrowser();
  for (const [source, options, message] of [
    [{}, {}, /source must be/],
    [undefined, {}, /source must be/],
    [{ streams: [{ scope: 'x' }] }, {}, /source must be/],
    [stream, { after: '7-1', last: 1 }, /"after" and "last" are mutually exclusive/],
    [stream, { after: '7' }, /invalid position "7"/],
    [stream, { after: '7-01' }, /invalid position "7-01"/],
    [stream, { from: 'now' }, /"from" must be/],
    [stream, { last: 1.5 }, /"last" must be/],
    [stream, { pauseWhenHidden: 'soon' }, /pauseWhenHidden must be/],
    [stream, { maxSilence: 0 }, /maxSilence must be/],
    [stream, { transport: 'websocket' }, /transport must be/],
    [stream, { credentials: true }, /credentials must be/],
  ]) {
    await assert.rejects(subscribe(source, options, env), message);
  }
  assert.equal(env.requests.length, 0);
});
