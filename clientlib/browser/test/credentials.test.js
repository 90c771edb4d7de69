import assert from 'node:assert/strict';
import { test } from 'node:test';

import { subscribe, stream, sseBlock, FakeBrowser } from './fake-browser.js';

const viaFetch = { transport: 'fetch' };

/** The client extends each timeout by this many milliseconds, so that pending data can arrive. */
const gracePeriod = 500;

/** The minimum timeout for the `url` and `token` callbacks, in milliseconds. */
const callbackTimeout = 30_000 + gracePeriod;

test('sends the token on each connection and refreshes it once after a 401', async () => {
  const refreshFlags = [];
  let tokenVersion = 0;
  const token = async ({ refresh }) => {
    refreshFlags.push(refresh);
    return `token-${refresh ? ++tokenVersion : tokenVersion}`;
  };
  const { env, subscription, events } = await subscribe(stream, { token });
  assert.deepEqual([env.lastRequest(1).kind, env.lastRequest().headers.Authorization], ['fetch', 'Bearer token-0']);
  await env.lastRequest().open(sseBlock.id('7-1'));
  await env.lastRequest().send(sseBlock.event('fanfare.reconnect', { reason: 'TOKEN_EXPIRED', retry_in_ms: 0 }));
  await env.lastRequest().end();
  await env.advance(100);
  await env.lastRequest(2).respond(401);
  assert.equal(env.lastRequest(3).headers.Authorization, 'Bearer token-1', 'must retry without backoff');
  assert.equal(env.lastRequest().headers['Last-Event-ID'], '7-1');
  await env.lastRequest().open(sseBlock.frame('7-2'));
  await env.lastRequest().end();
  await env.advance(100);
  await env.lastRequest(4).respond(401);
  await env.lastRequest(5).respond(401, { message: 'access revoked' });
  assert.deepEqual(refreshFlags, [false, false, true, false, true]);
  assert.deepEqual(events.slice(-2), ['ended', 'error access revoked']);
  await env.advance(60_000);
  assert.equal(env.requests.length, 5);
  assert.equal(subscription.status.error.status, 401);
});

test('keeps requesting a refresh until the callback returns a token', async () => {
  const refreshFlags = [];
  const failures = [() => Promise.reject(new Error('the login server is unavailable')), () => new Promise(() => {}), () => new Promise(() => {})];
  const token = ({ refresh }) => {
    refreshFlags.push(refresh);
    return refresh && failures.length > 0 ? failures.shift()() : `token-${refresh}`;
  };
  const { env, subscription } = await subscribe(stream, { token, maxSilence: 3000 });
  await env.lastRequest(1).respond(401);
  assert.equal(subscription.status.error.message, 'the login server is unavailable');
  await env.advance(100);
  await env.advance(callbackTimeout);
  assert.match(subscription.status.error.message, /callback timed out/);
  await env.advance(200);
  await env.fire('pagehide');
  await env.fire('pageshow');
  assert.deepEqual(refreshFlags, [false, true, true, true, true]);
  assert.equal(env.lastRequest(2).headers.Authorization, 'Bearer token-true');
  await env.lastRequest().respond(401, { message: 'access revoked' });
  assert.equal(subscription.status.state, 'ended');
});

test('retries a token callback that throws', async () => {
  let calls = 0;
  const token = async () => {
    if (++calls < 3) {
      throw new Error('the login server is unavailable');
    }
    return 'good';
  };
  const { env, subscription } = await subscribe(stream, { token });
  assert.equal(subscription.status.error.message, 'the login server is unavailable');
  assert.equal(env.requests.length, 0);
  await env.advance(100);
  await env.advance(200);
  assert.equal(env.lastRequest(1).headers.Authorization, 'Bearer good');
  subscription.close();
});

test('retries a token callback that hangs', async () => {
  const resolvers = [];
  const { env, subscription, drainEvents } = await subscribe(stream, { token: () => new Promise((resolve) => resolvers.push(resolve)), maxSilence: 3000 });
  await env.advance(callbackTimeout - 1);
  assert.deepEqual(drainEvents(), ['connecting'], 'a short maxSilence must not shorten the callback timeout');
  await env.advance(1);
  assert.deepEqual(drainEvents(), ['waiting']);
  assert.match(subscription.status.error.message, /callback timed out after 30500 ms/);
  await env.advance(100);
  assert.equal(resolvers.length, 2);
  resolvers[0]('late');
  await env.settle();
  assert.equal(env.requests.length, 0);
  resolvers[1]('good');
  await env.settle();
  assert.equal(env.lastRequest(1).headers.Authorization, 'Bearer good');
  subscription.close();
});

test('ignores a token that arrives after close', async () => {
  let resolveToken;
  const { env, subscription } = await subscribe(stream, { token: () => new Promise((resolve) => (resolveToken = resolve)) });
  subscription.close();
  resolveToken('late');
  await env.settle();
  assert.equal(env.requests.length, 0);
});

test('renews a signed URL before expiry while the old connection stays open', async () => {
  const env = new FakeBrowser();
  env.randomValue = 0;
  const refreshFlags = [];
  let pendingUrl;
  const url = ({ refresh }) => {
    refreshFlags.push(refresh);
    return new Promise((resolve, reject) => (pendingUrl = { resolve, reject }));
  };
  const urlExpiringIn = (seconds) => `/v1/events?stream=${encodeURIComponent('chat%2Fmessages/lobby')}&expires=${env.time / 1000 + seconds}&signature=s${refreshFlags.length}`;
  const { subscription, drainEvents } = await subscribe({ url }, { maxSilence: Infinity }, env);
  assert.equal(env.requests.length, 0);
  pendingUrl.resolve(urlExpiringIn(100));
  await env.settle();
  assert.equal(env.lastRequest(1).url.searchParams.get('signature'), 's1');
  await env.lastRequest().open(sseBlock.id('7-1'));
  drainEvents();

  // With randomValue 0, the client renews the URL halfway through its 100 s lifetime.
  await env.advance(49_000);
  assert.equal(refreshFlags.length, 1);
  await env.advance(1_000);
  assert.equal(refreshFlags.length, 2);
  await env.lastRequest(1).send(sseBlock.frame('7-2'));
  assert.deepEqual(drainEvents(), ['frame 7-2 payload 7-2']);
  pendingUrl.reject(new Error('signer unavailable'));
  await env.settle();
  await env.advance(0);
  assert.equal(refreshFlags.length, 3, 'the renewal must be retried');
  assert.deepEqual(drainEvents(), [], 'the connection must stay open');
  pendingUrl.resolve(urlExpiringIn(100));
  await env.settle();
  assert.ok(env.requests[0].aborted);
  assert.equal(env.lastRequest(2).url.searchParams.get('signature'), 's3');
  assert.equal(env.lastRequest().headers['Last-Event-ID'], '7-2');
  await env.lastRequest().open(sseBlock.frame('7-3'));
  assert.deepEqual(drainEvents(), ['open', 'frame 7-3 payload 7-3']);

  await env.lastRequest().end();
  await env.advance(0);
  pendingUrl.resolve(urlExpiringIn(-1));
  await env.settle();
  await env.lastRequest(3).respond(401);
  assert.deepEqual(refreshFlags, [false, false, false, false, true], 'a 401 must request a refresh');
  pendingUrl.resolve(urlExpiringIn(-1));
  await env.settle();
  await env.lastRequest(4).respond(401);
  assert.equal(subscription.status.state, 'ended');
});

test('retries a hanging signed URL renewal while the old connection stays open', async () => {
  const env = new FakeBrowser();
  env.randomValue = 0;
  const resolvers = [];
  const { subscription, drainEvents } = await subscribe({ url: () => new Promise((resolve) => resolvers.push(resolve)) }, { maxSilence: 3000 }, env);
  const resolveUrlCall = (n) => resolvers[n](`/v1/events?stream=${encodeURIComponent('chat%2Fmessages/lobby')}&expires=${env.time / 1000 + 100}&signature=s${n}`);
  resolveUrlCall(0);
  await env.settle();
  await env.lastRequest(1).open(sseBlock.id('7-1') + sseBlock.heartbeat(60_000));
  drainEvents();
  await env.advance(50_000);
  assert.equal(resolvers.length, 2);
  await env.lastRequest(1).send(sseBlock.heartbeat(60_000));
  // The callback times out after two heartbeat intervals (120 s) plus the grace period.
  await env.advance(119_999);
  assert.equal(resolvers.length, 2);
  await env.lastRequest(1).send(sseBlock.frame('7-2'));
  env.randomValue = 1;
  await env.advance(1 + gracePeriod);
  await env.fire('online');
  await env.advance(100);
  assert.equal(resolvers.length, 3);
  env.randomValue = 0;
  assert.deepEqual(drainEvents(), ['frame 7-2 payload 7-2'], 'the status must not change');
  resolveUrlCall(1);
  await env.settle();
  assert.equal(env.requests.length, 1);
  resolveUrlCall(2);
  await env.settle();
  assert.equal(env.lastRequest(2).url.searchParams.get('signature'), 's2');
  await env.lastRequest().open(sseBlock.frame('7-3'));
  await env.advance(49_000);
  assert.deepEqual([drainEvents(), resolvers.length], [['open', 'frame 7-3 payload 7-3'], 3]);
  subscription.close();
  assert.equal(env.pendingTimers, 0);
});

test('exposes the reason for a 401', async () => {
  for (const reason of ['UNAUTHENTICATED', 'TOKEN_EXPIRED']) {
    const { env, subscription } = await subscribe(stream, viaFetch);
    await env.lastRequest(1).respond(401, { code: 'unauthenticated', message: 'access denied', reason });
    assert.equal(subscription.status.error.reason, reason);
  }
});
