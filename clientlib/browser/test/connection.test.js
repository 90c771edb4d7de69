import assert from 'node:assert/strict';
import { test } from 'node:test';

import { subscribe, stream, sseBlock, FakeBrowser } from './fake-browser.js';

// env is a FakeBrowser. env.lastRequest(n) returns its latest request after asserting that
// it has made n requests in total. env.randomValue (default 1) replaces Math.random(), and
// so determines the jitter.

const viaFetch = { transport: 'fetch' };

test('backoff doubles with jitter and resets once stream data arrives', async () => {
  const { env, subscription } = await subscribe(stream, viaFetch);
  const delays = [];
  for (let i = 1; i <= 8; i++) {
    await env.lastRequest(i).fail();
    delays.push(subscription.status.retryIn);
    await env.advance(subscription.status.retryIn);
  }
  assert.deepEqual(delays, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
  env.randomValue = 0.5;
  await env.lastRequest(9).fail();
  assert.equal(subscription.status.retryIn, 2500);
  await env.advance(2500);
  await env.lastRequest(10).open();
  await env.lastRequest().end();
  assert.equal(subscription.status.retryIn, 2500, 'a connection without data counts as a failure');
  await env.advance(2500);
  await env.lastRequest(11).open(sseBlock.id('7-1'));
  await env.lastRequest().end();
  assert.equal(subscription.status.retryIn, 50);
  subscription.close();
});

// Each expected delay is the server's requested delay plus the client's own backoff, which
// is 100 ms at first and 200 ms after a second consecutive failure.
test('honors the retry field, reconnect events and Retry-After', async () => {
  const { env, subscription } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open('retry: 4000\n\n' + sseBlock.id('7-1'));
  await env.lastRequest().end();
  assert.equal(subscription.status.retryIn, 4100);
  await env.advance(4100);
  await env.lastRequest(2).open('retry: 4000\nid: 7-1\n\n' + sseBlock.event('fanfare.reconnect', { reason: 'DRAINING', retry_in_ms: 1500 }));
  await env.lastRequest().end();
  assert.equal(subscription.status.retryIn, 1600);
  assert.equal(subscription.status.error.reason, 'DRAINING');
  await env.advance(1600);
  await env.lastRequest(3).respond(503, 'busy', { 'Retry-After': '7' });
  assert.equal(subscription.status.retryIn, 7200);
  subscription.close();
});

test('retries transient HTTP errors and ends on permanent ones', async () => {
  for (const status of [408, 425, 429, 500, 502, 503, 504]) {
    const { env, subscription } = await subscribe(stream, viaFetch);
    await env.lastRequest(1).respond(status, '<html>');
    assert.equal(subscription.status.state, 'waiting', String(status));
    assert.equal(subscription.status.error.status, status);
    subscription.close();
  }
  for (const [status, body, message] of [
    [400, { code: 'invalid_argument', message: 'scope has 256 bytes', reason: 'INVALID_FIELD', field: 'scope' }, 'scope has 256 bytes'],
    [403, 'access denied', 'HTTP 403'],
    [404, '', 'HTTP 404'],
    [401, { message: 'login required' }, 'login required'],
  ]) {
    const { env, subscription, events } = await subscribe(stream, viaFetch);
    await env.lastRequest(1).respond(status, body);
    assert.deepEqual(events.slice(-2), ['ended', `error ${message}`]);
    assert.equal(subscription.status.error.status, status);
    if (status === 400) {
      const { code, reason, field } = subscription.status.error;
      assert.deepEqual([code, reason, field], ['INVALID_ARGUMENT', 'INVALID_FIELD', 'scope']);
    }
    await env.advance(60_000);
    assert.equal(env.requests.length, 1);
  }
});

test('rejects a response that is not an event stream', async () => {
  const { env, subscription, events } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).respond(200, sseBlock.frame('7-1'), { 'Content-Type': 'text/html' });
  assert.deepEqual(events, ['connecting', 'waiting']);
  assert.match(subscription.status.error.message, /Content-Type "text\/html"/);
  subscription.close();
});

test('retries immediately when the network returns', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open('retry: 60000\n\n' + sseBlock.id('7-1'));
  await env.lastRequest().disconnect();
  drainEvents();
  await env.fire('online');
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-1');
  assert.deepEqual(drainEvents(), ['connecting']);
  await env.lastRequest().open();
  await env.fire('online');
  assert.equal(env.requests.length, 2);
  subscription.close();
});

test('a hidden page keeps its connection by default', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
  await env.lastRequest(1).open(sseBlock.id('7-1'));
  drainEvents();
  await env.hide();
  await env.advance(40_000);
  await env.lastRequest(1).send(sseBlock.frame('7-2'));
  assert.deepEqual(drainEvents(), ['frame 7-2 payload 7-2']);
  subscription.close();
});

test('pauseWhenHidden disconnects a hidden page and resumes when it is visible', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, pauseWhenHidden: 30_000, maxSilence: Infinity });
  await env.lastRequest(1).open(sseBlock.id('7-1'));
  drainEvents();
  await env.hide();
  await env.advance(29_000);
  await env.show();
  await env.advance(29_000);
  assert.deepEqual(drainEvents(), [], 'must not pause if the page becomes visible before the timeout');
  await env.hide();
  await env.advance(30_000);
  assert.deepEqual(drainEvents(), ['paused']);
  assert.ok(env.lastRequest(1).aborted);
  assert.equal(env.pendingTimers, 0);
  await env.fire('online');
  assert.equal(env.requests.length, 1);
  await env.show();
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-1');
  await env.lastRequest().open(sseBlock.frame('7-2'));
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-2 payload 7-2']);
  subscription.close();
});

test('a paused EventSource resumes over fetch', async () => {
  const { env, subscription } = await subscribe(stream, { from: 'live' });
  await env.lastRequest(1).open();
  await env.lastRequest().emit('fanfare.caught_up', { stream, position: '7-1' }, '7-1');
  await env.fire('pagehide');
  assert.ok(env.lastRequest(1).aborted);
  await env.fire('pageshow');
  assert.deepEqual([env.lastRequest(2).kind, env.lastRequest().headers['Last-Event-ID']], ['fetch', '7-1']);
  subscription.close();
});

test('a page that starts hidden connects, then pauses', async () => {
  const env = new FakeBrowser();
  env.document.visibilityState = 'hidden';
  const { subscription } = await subscribe(stream, { ...viaFetch, pauseWhenHidden: 1000 }, env);
  await env.lastRequest(1).open(sseBlock.id('7-1'));
  await env.advance(1000);
  assert.equal(subscription.status.state, 'paused');
  subscription.close();
});

for (const [suspendEvent, resumeEvent, target] of [
  ['pagehide', 'pageshow', 'window'],
  ['freeze', 'resume', 'document'],
]) {
  test(`disconnects on the ${suspendEvent} event and reconnects on the ${resumeEvent} event`, async () => {
    const { env, subscription, drainEvents } = await subscribe(stream, viaFetch);
    await env.lastRequest(1).open(sseBlock.id('7-1'));
    drainEvents();
    await env.fire(suspendEvent, env[target]);
    assert.deepEqual(drainEvents(), ['paused']);
    assert.ok(env.lastRequest(1).aborted);
    await env.fire(resumeEvent, env[target]);
    assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-1');
    subscription.close();
  });
}

test('uses EventSource by default and lets it reconnect', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { from: 'live', credentials: 'include' });
  const source = env.lastRequest(1);
  assert.deepEqual([source.kind, source.credentials], ['EventSource', 'include']);
  assert.equal(source.url.searchParams.get('from'), 'live');
  await source.open();
  await source.emit('fanfare.caught_up', { stream, position: '7-1' }, '7-1');
  await source.emit('message', { stream, position: '7-2', payload: 'two' }, '7-2');
  await source.emit('message', { stream, payload: 'typing', ephemeral: true }, '7-2');
  await source.disconnect();
  await env.advance(6_000);
  await source.open();
  await source.emit('message', { stream, position: '7-2', payload: 'two' }, '7-2');
  await source.emit('message', { stream, position: '7-3', payload: 'three' }, '7-3');
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'caught up 7-1', 'frame 7-2 two', 'frame ephemeral typing', 'waiting', 'open', 'frame 7-3 three']);
  assert.equal(env.requests.length, 1);
  subscription.close();
  assert.ok(source.aborted);
});

test('clears the reconnect reason after EventSource reconnects', async () => {
  const { env, subscription } = await subscribe(stream);
  const source = env.lastRequest(1);
  await source.open();
  await source.emit('fanfare.reconnect', { reason: 'DRAINING', retry_in_ms: 1 }, '');
  await source.disconnect();
  assert.equal(subscription.status.error.reason, 'DRAINING');
  await source.open();
  await source.disconnect();
  assert.deepEqual(subscription.status, { state: 'waiting', listening: true });
  subscription.close();
});

test('uses fetch when credentials are omitted', async () => {
  const { env, subscription } = await subscribe(stream, { credentials: 'omit' });
  assert.deepEqual([env.lastRequest(1).kind, env.lastRequest().credentials], ['fetch', 'omit']);
  subscription.close();
});

test('falls back to fetch when EventSource stops reconnecting', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream);
  const source = env.lastRequest(1);
  await source.open();
  await source.emit('message', { stream, position: '7-2', payload: 'two' }, '7-2');
  await source.disconnect(/* permanent */ true);
  drainEvents();
  await env.advance(100);
  assert.equal(env.lastRequest(2).kind, 'fetch');
  assert.equal(env.lastRequest().headers['Last-Event-ID'], '7-2');
  await env.lastRequest().respond(502, 'bad gateway');
  await env.advance(200);
  await env.lastRequest(3).open(sseBlock.frame('7-3'));
  assert.deepEqual(drainEvents(), ['connecting', 'waiting', 'connecting', 'open', 'frame 7-3 payload 7-3']);
  subscription.close();
});

test('detects a closed stream after EventSource fails on a 204', async () => {
  const { env, drainEvents } = await subscribe(stream, { after: '7-2' });
  assert.equal(env.lastRequest(1).url.searchParams.get('after'), '7-2');
  await env.lastRequest().disconnect(/* permanent */ true);
  await env.advance(100);
  await env.lastRequest(2).respond(204);
  assert.deepEqual(drainEvents(), ['connecting', 'waiting', 'connecting', 'closed 7-2', 'ended']);
});

test('reconnects with fetch when EventSource skips a frame', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream);
  await env.lastRequest(1).open();
  await env.lastRequest().emit('message', { stream, position: '7-2', payload: 'two' }, '7-2');
  await env.lastRequest().emit('message', { stream, position: '7-4', payload: 'four' }, '7-4');
  assert.deepEqual(drainEvents(), ['connecting', 'open', 'frame 7-2 two', 'waiting']);
  assert.ok(env.lastRequest().aborted);
  await env.advance(200);
  assert.equal(env.lastRequest(2).headers['Last-Event-ID'], '7-2');
  subscription.close();
});

test('does not wait for EventSource to reconnect when the network returns', async () => {
  const { env, subscription } = await subscribe(stream);
  await env.lastRequest(1).open();
  await env.lastRequest().emit('fanfare.caught_up', { stream, position: '7-1' }, '7-1');
  await env.lastRequest().disconnect();
  await env.fire('online');
  assert.ok(env.lastRequest(2).kind === 'fetch' && env.requests[0].aborted);
  assert.equal(env.lastRequest().headers['Last-Event-ID'], '7-1');
  subscription.close();
});

test('a page that is unfrozen while hidden pauses again', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, pauseWhenHidden: 1000 });
  await env.hide();
  await env.advance(1000);
  await env.fire('freeze', env.document);
  await env.fire('resume', env.document);
  drainEvents();
  await env.advance(1000);
  assert.deepEqual([drainEvents(), env.lastRequest().aborted, env.pendingTimers], [['paused'], true, 0]);
  subscription.close();
});

test('overlapping lifecycle events pause only once', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream, { ...viaFetch, pauseWhenHidden: 0 });
  await env.hide();
  await env.advance(0);
  await env.fire('pagehide');
  await env.fire('freeze', env.document);
  assert.deepEqual(drainEvents(), ['connecting', 'paused']);
  subscription.close();
});

// During an outage, a proxy may respond with status 200 and a body that holds only an SSE
// retry field. It does so because EventSource stops reconnecting after an error status.
test('a 200 without stream data does not report the "open" state', async () => {
  const { env, subscription, drainEvents } = await subscribe(stream);
  const source = env.lastRequest(1);
  await source.open();
  await source.disconnect();
  assert.deepEqual(drainEvents(), ['connecting', 'waiting']);
  await source.open();
  assert.deepEqual(drainEvents(), []);
  await source.emit('fanfare.caught_up', { stream, position: '7-1' }, '7-1');
  assert.deepEqual(drainEvents(), ['open', 'caught up 7-1']);
  subscription.close();

  const fetchClient = await subscribe(stream, viaFetch);
  await fetchClient.env.lastRequest(1).open('retry: 4000\n\n');
  await fetchClient.env.lastRequest().end();
  assert.deepEqual(fetchClient.drainEvents(), ['connecting', 'waiting']);
  await fetchClient.env.advance(4100);
  await fetchClient.env.lastRequest(2).open('retry: 4000\n' + sseBlock.id('7-1'));
  assert.deepEqual(fetchClient.drainEvents(), ['connecting', 'open'], 'an event ID counts as stream data');
  await fetchClient.env.lastRequest().end();
  await fetchClient.env.advance(5_000);
  await fetchClient.env.lastRequest(3).open(sseBlock.id('7-1') + 'retry: 2000\n' + sseBlock.event('fanfare.reconnect', { reason: 'UNAVAILABLE', retry_in_ms: 2000 }));
  assert.deepEqual(fetchClient.drainEvents(), ['waiting', 'connecting'], 'an immediate reconnect event must not report the "open" state');
  fetchClient.subscription.close();
});

test('rounds retry delays to whole milliseconds', async () => {
  const env = new FakeBrowser();
  env.randomValue = 1 / 3;
  const { subscription } = await subscribe(stream, viaFetch, env);
  await env.lastRequest(1).fail();
  assert.equal(subscription.status.retryIn, 33);
  await env.advance(33);
  await env.lastRequest(2).respond(503, { message: 'busy', retry_in_ms: 1.5 });
  assert.equal(subscription.status.error.retryIn, 2);
  subscription.close();
});
