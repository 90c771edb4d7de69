import assert from 'node:assert/strict';
import { test } from 'node:test';

import { subscribe, stream, sseBlock } from './fake-browser.js';

const viaFetch = { transport: 'fetch' };

/** Extra milliseconds that the client waits for pending data after the idle timeout. */
const gracePeriod = 500;

/** How long the client waits for a response, at minimum. It is twice the default heartbeat interval. */
const responseTimeout = 30_000;

/** Subscribes over EventSource and delivers the first heartbeat. */
async function connectEventSource(options, interval = 1000, retryIn = undefined) {
  const fixture = await subscribe(stream, options);
  const source = fixture.env.lastRequest(1);
  await source.open();
  const sendHeartbeat = () => source.emit('fanfare.heartbeat', { interval_ms: interval, retry_in_ms: retryIn }, '7-1');
  await sendHeartbeat();
  assert.deepEqual(fixture.drainEvents(), ['connecting', 'open']);
  return { ...fixture, source, sendHeartbeat };
}

test('reconnects after the idle timeout over fetch', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, maxSilence: 3000 });
  await env.lastRequest(1).open(sseBlock.id('7-1') + sseBlock.heartbeat(1000));
  for (let i = 0; i < 5; i++) {
    await env.advance(2900);
    await env.lastRequest(1).send(': heartbeat\n\n');
  }
  await env.advance(2999 + gracePeriod);
  assert.deepEqual(drainEvents(), ['connecting', 'open']);
  await env.advance(1);
  assert.deepEqual(drainEvents(), ['waiting']);
  assert.match(subscription.status.error.message, /no data received for 3500 ms/);
  assert.ok(env.lastRequest(1).aborted);
  await env.advance(100);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-1');
  await env.advance(responseTimeout + gracePeriod);
  assert.deepEqual(drainEvents(), ['connecting', 'waiting'], 'the wait for a response must also time out');
  assert.match(subscription.status.error.message, /limit on concurrent requests/);
  subscription.close();
});

// EventSource does not expose SSE comments to scripts, so the client must request
// heartbeats as events.
test('replaces an idle EventSource with fetch', async () => {
  const { env, subscription, drainEvents, source, sendHeartbeat } = await connectEventSource();
  assert.equal(source.url.searchParams.get('heartbeat'), 'event');
  assert.equal(subscription.position, '7-1', 'a heartbeat carries the position');
  for (let i = 0; i < 5; i++) {
    await env.advance(2900);
    await sendHeartbeat();
  }
  await env.advance(2900);
  await source.emit('message', { stream, position: '7-2', payload: 'two' }, '7-2');
  await env.advance(2999 + gracePeriod);
  assert.deepEqual(drainEvents(), ['frame 7-2 two']);
  await env.advance(1);
  assert.deepEqual(drainEvents(), ['waiting']);
  assert.match(subscription.status.error.message, /no data received for 3500 ms/);
  assert.ok(source.aborted);
  await env.advance(100);
  assert.deepEqual([env.lastRequest(2).kind, env.lastRequest().headers['Last-Event-ID']], ['fetch', '7-2']);
  await env.lastRequest().open(sseBlock.id('7-2') + sseBlock.frame('7-3'));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-3 payload 7-3']);
  subscription.close();
});

test('a slowly arriving frame counts as activity', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, maxSilence: 3000 });
  await env.lastRequest(1).open(sseBlock.id('7-1') + sseBlock.heartbeat(1000));
  const block = sseBlock.frame('7-2', 'x'.repeat(100));
  for (let i = 0; i < block.length; i += 20) {
    await env.advance(2900);
    await env.lastRequest(1).send(block.slice(i, i + 20));
  }
  assert.deepEqual(drainEvents(), ['connecting', 'open', `frame 7-2 ${'x'.repeat(100)}`]);
  subscription.close();
});

test('times out an EventSource that gets no response when connecting or reconnecting', async () => {
  const firstClient = await subscribe(stream, { maxSilence: 3000 });
  await firstClient.env.advance(responseTimeout + gracePeriod);
  assert.deepEqual(firstClient.drainEvents(), ['connecting', 'waiting']);
  firstClient.subscription.close();

  const { env, subscription, drainEvents, source } = await connectEventSource();
  await env.advance(2900);
  await source.disconnect();
  await env.advance(responseTimeout - 1 + gracePeriod);
  assert.deepEqual(drainEvents(), ['waiting'], 'EventSource must get time to reconnect');
  await env.advance(1);
  assert.deepEqual([drainEvents(), source.aborted], [['waiting'], true]);
  await env.advance(100);
  assert.equal(env.lastRequest(2).kind, 'fetch');
  subscription.close();
});

test('keeps an EventSource that is still retrying', async () => {
  const { env, subscription, source } = await connectEventSource();
  for (let i = 0; i < 10; i++) {
    await env.advance(2900);
    await source.disconnect();
  }
  assert.equal(env.requests.length, 1);
  assert.ok(!source.aborted);
  subscription.close();
});

// If the response timeout shrank with the heartbeat interval, a client on a slow link
// could never reconnect.
test('a short heartbeat interval does not shorten the wait for a response', async () => {
  for (const [maxSilence, responseDelay, idleTimeout] of [
    [undefined, responseTimeout - 1, 3000],
    [10, responseTimeout - 1, 2000],
    [10, 100, 2000],
  ]) {
    const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, maxSilence });
    await env.lastRequest(1).open(sseBlock.id('7-1') + sseBlock.heartbeat(1000));
    await env.lastRequest(1).end();
    await env.advance(100);
    drainEvents();
    await env.advance(responseDelay);
    await env.lastRequest(2).open();
    await env.advance(idleTimeout + gracePeriod - 1);
    assert.deepEqual(drainEvents(), []);
    await env.advance(1);
    assert.deepEqual(drainEvents(), ['waiting'], 'the shorter idle timeout must apply once the response arrives');
    subscription.close();
  }
});

test('a late response restarts the idle timeout', async () => {
  const { env, subscription } = await subscribe(stream);
  await env.advance(44_900); // just under the default idle timeout of 45 s
  await env.lastRequest(1).open();
  await env.advance(15_000);
  await env.lastRequest(1).emit('fanfare.heartbeat', { interval_ms: 15_000 }, '7-1');
  assert.equal(subscription.status.state, 'open');
  assert.equal(env.requests.length, 1);
  subscription.close();
});

test('the server-requested reconnect delay does not count as idle time', async () => {
  const scenarios = {
    'connection lost': async () => {},
    'server draining': (source) => source.emit('fanfare.reconnect', { reason: 'DRAINING', retry_in_ms: 120_000 }, '7-1'),
  };
  for (const [name, beforeDisconnect] of Object.entries(scenarios)) {
    const { env, subscription, drainEvents, source } = await connectEventSource({}, 1000, name === 'connection lost' ? 120_000 : 4000);
    await beforeDisconnect(source);
    await source.disconnect();
    await env.advance(120_000 + responseTimeout - 1 + gracePeriod);
    assert.deepEqual(drainEvents(), ['waiting'], name);
    await env.advance(1);
    assert.deepEqual(drainEvents(), ['waiting'], name);
    assert.equal(subscription.status.retryIn, 100, `${name}: the delay has already elapsed`);
    subscription.close();

    const secondClient = await connectEventSource({}, 1000, name === 'connection lost' ? 120_000 : 4000);
    await beforeDisconnect(secondClient.source);
    await secondClient.source.disconnect();
    await secondClient.env.advance(50_000);
    await secondClient.source.disconnect(true);
    // 70 s of the requested 120 s remain, plus the client's own backoff of 100 ms.
    assert.equal(secondClient.subscription.status.retryIn, 70_100, `${name}: only the rest of the delay applies`);
    secondClient.subscription.close();
  }
});

test('applies the server-requested reconnect delay after an idle timeout', async () => {
  const { env, subscription } = await connectEventSource({}, 1000, 4000);
  await env.advance(3000 + gracePeriod);
  assert.equal(subscription.status.retryIn, 4100);
  subscription.close();
});

test('the idle timeout defaults to three heartbeat intervals', async () => {
  for (const [interval, want] of [
    [200, 600],
    [60_000, 180_000],
    [undefined, 45_000],
  ]) {
    const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
    await env.lastRequest(1).open(sseBlock.id('7-1') + (interval ? sseBlock.heartbeat(interval) : ''));
    drainEvents();
    await env.advance(want + gracePeriod - 1);
    assert.deepEqual(drainEvents(), [], String(interval));
    await env.advance(1);
    assert.deepEqual(drainEvents(), ['waiting'], String(interval));
    subscription.close();
  }
});

test('assumes the default heartbeat interval until the server reports its interval', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, maxSilence: 10 });
  await env.lastRequest(1).open(sseBlock.id('7-1'));
  drainEvents();
  await env.advance(responseTimeout - 1 + gracePeriod);
  assert.deepEqual(drainEvents(), []);
  await env.advance(1);
  assert.deepEqual(drainEvents(), ['waiting']);
  subscription.close();
});

test('the idle timeout is at least two heartbeat intervals', async () => {
  const { env, subscription, drainEvents } = await connectEventSource({ maxSilence: 10 });
  await env.advance(1999 + gracePeriod);
  assert.deepEqual(drainEvents(), []);
  await env.advance(1);
  assert.deepEqual(drainEvents(), ['waiting']);
  subscription.close();
});

test('Infinity disables the idle timeout', async () => {
  const { env, subscription, source } = await connectEventSource({ maxSilence: Infinity });
  await env.advance(600_000);
  assert.ok(!source.aborted);
  assert.equal(env.pendingTimers, 0, 'no timer should be pending');
  subscription.close();

  const secondClient = await subscribe(stream, { token: () => new Promise(() => {}), maxSilence: Infinity });
  await secondClient.env.advance(2 ** 31);
  assert.deepEqual(secondClient.drainEvents(), ['connecting']);
  secondClient.subscription.close();
});

test('ignores invalid intervals and delays', async () => {
  for (const value of [0, -1, 'soon', null]) {
    const { env, subscription, source } = await connectEventSource({}, value, value);
    await env.advance(44_999 + gracePeriod);
    assert.ok(!source.aborted, String(value));
    await env.advance(1);
    assert.ok(source.aborted, String(value));
    assert.equal(subscription.status.retryIn, 100, String(value));
    subscription.close();
  }
});

// When a frozen or paused page resumes, its timers fire before pending data is delivered.
test('a suspended page processes pending data before timing out', async () => {
  const { env, subscription, drainEvents, source, sendHeartbeat } = await connectEventSource();
  env.freeze(600_000);
  await env.advance(1);
  await source.emit('message', { stream, position: '7-2', payload: 'pending' }, '7-2');
  await sendHeartbeat();
  await env.advance(2900);
  assert.deepEqual(drainEvents(), ['frame 7-2 pending']);
  assert.equal(env.requests.length, 1);
  env.freeze(600_000);
  await env.advance(1 + gracePeriod);
  assert.deepEqual(drainEvents(), ['waiting'], 'must time out if no data was pending');
  subscription.close();
});

// Only the wall clock advances during system sleep.
test('detects a dead connection after system sleep', async () => {
  const { env, subscription, drainEvents } = await connectEventSource({}, 15_000);
  env.sleep(3600_000);
  await env.advance(15_000 + gracePeriod);
  assert.deepEqual(drainEvents(), ['waiting']);
  subscription.close();

  const secondClient = await connectEventSource({}, 15_000);
  secondClient.env.sleep(-3600_000);
  await secondClient.env.advance(45_000 + gracePeriod);
  assert.deepEqual(secondClient.drainEvents(), ['waiting'], 'setting the clock back must not delay the timeout');
  secondClient.subscription.close();
});

test('checks the connection as soon as the page is visible or online', async () => {
  for (const wake of [(env) => env.show(), (env) => env.fire('online')]) {
    const { env, subscription, drainEvents, sendHeartbeat } = await connectEventSource({}, 15_000);
    await wake(env);
    await env.advance(gracePeriod);
    assert.deepEqual(drainEvents(), [], 'an active connection must stay open');
    env.sleep(60_000);
    await wake(env);
    await env.advance(gracePeriod - 1);
    assert.deepEqual(drainEvents(), []);
    await sendHeartbeat();
    await env.advance(1_000);
    assert.deepEqual(drainEvents(), [], 'the heartbeat must cancel the timeout');
    env.sleep(60_000);
    await wake(env);
    await env.advance(gracePeriod);
    assert.deepEqual(drainEvents(), ['waiting']);
    subscription.close();
  }
});

test('times out an overdue token callback as soon as the page is visible or online', async () => {
  for (const wake of [(env) => env.show(), (env) => env.fire('online')]) {
    const { env, subscription, drainEvents } = await subscribe(stream, { token: () => new Promise(() => {}) });
    drainEvents();
    await env.advance(1000);
    env.sleep(60_000);
    await wake(env);
    await env.advance(gracePeriod - 1);
    assert.deepEqual(drainEvents(), []);
    await env.advance(1);
    assert.deepEqual(drainEvents(), ['waiting']);
    assert.match(subscription.status.error.message, /callback timed out after 61500 ms/);
    subscription.close();
  }
});
