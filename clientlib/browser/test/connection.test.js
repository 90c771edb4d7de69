import assert from 'node:assert/strict';
import { test } from 'node:test';

import { FakeBrowser } from './fake-browser.js';
import { setup } from './fake-server.js';

test('backoff doubles, and resets once a connection has started', async () => {
  const { env, server, client, subscribe } = setup();
  server.reject = () => [503];
  subscribe('a');
  await env.settle();
  for (const delay of [100, 200, 400, 800, 1600, 3200, 5000, 5000]) {
    assert.equal(client.status.retryIn, delay);
    await env.advance(delay);
  }
  server.reject = undefined;
  await env.fire('online');
  assert.equal(client.status.state, 'open');
  await env.lastRequest().end();
  assert.equal(client.status.retryIn, 100);
});

test('honors the delays that the server requests', async () => {
  for (const respond of [
    (request) => request.open('retry: 2000\n\n').then(() => request.end()),
    (request) => request.open('event: fanfare.reconnect\ndata: {"reason":"DRAINING","retry_in_ms":2000}\n\n'),
    (request) => request.respond(503, '', { 'Retry-After': '2' }),
  ]) {
    const { env, server, subscribe } = setup();
    server.manual = true;
    const a = subscribe('a');
    await env.settle();
    await respond(env.lastRequest());
    await env.advance(2099);
    assert.deepEqual([a.takeEvents(), env.requests.length], [['connecting', 'waiting'], 1]);
    await env.advance(1);
    env.lastRequest(2);
  }
});

test('retries transient responses and stops on permanent ones', async () => {
  for (const [status, state, body = '<html>'] of [[200, 'waiting'], [400, 'waiting'], [408, 'waiting'], [429, 'waiting'], [502, 'waiting'], [400, 'ended', '{"code":"invalid_argument"}'], [403, 'ended'], [404, 'ended']]) {
    const { server, client, errors, open } = setup();
    server.reject = () => [status, body];
    const a = await open('a');
    assert.deepEqual([a.status.state, client.status.state, a.status.error.status, errors.length], [state, state, status, state === 'ended' ? 1 : 0]);
  }
});

test("retries a proxy's 404 once the client has worked, even after a pause", async () => {
  for (const interrupt of [(env) => env.lastRequest().end(), (env) => env.fire('pagehide').then(() => env.fire('pageshow'))]) {
    const { env, server, client, errors, open } = setup();
    const table = client.liveRows({ channel: 't' }, { snapshot: () => ({ rows: [], position: '7-0' }) });
    const query = client.liveQuery({ channel: 'a' }, () => server.position('a'));
    const a = await open('a');
    server.reject = () => [404, '<html>'];
    await interrupt(env);
    await env.advance(15_000);
    assert.deepEqual([a.status.state, a.status.error.status, a.status.retryIn], ['waiting', 404, 5000]);
    server.publish('a');
    server.publish('t', { op: 'insert', new: { id: 1 } });
    server.reject = undefined;
    await env.advance(10_000);
    assert.deepEqual([a.position, query.state.data, table.state.rows, errors], ['7-1', '7-1', [{ id: 1 }], []]);
  }
});

test('a client that has worked still stops on other permanent responses', async () => {
  for (const response of [[403], [404, { reason: 'STREAM_NOT_FOUND' }]]) {
    const { env, server, client, open } = setup();
    await open('a');
    server.reject = () => response;
    await env.lastRequest().end();
    await env.advance(100);
    assert.equal(client.status.state, 'ended');
  }
});

test('reconnects after the idle timeout', async () => {
  for (const [idleTimeout, interval, timeout] of [[undefined, 15_000, 45_000], [undefined, 1000, 3000], [undefined, -1, 45_000], [1, 1000, 2000], [60_000, 1000, 60_000]]) {
    const { env, server, open } = setup({ idleTimeout });
    const a = await open('a');
    server.open[0].send('fanfare.heartbeat', { interval_ms: interval });
    await env.advance(timeout - 1);
    await env.lastRequest().send('data: part of a large frame');
    server.manual = true; // the request that reports the silence must not take over
    await env.advance(timeout + 499);
    assert.equal(env.requests[0].aborted, false);
    await env.advance(1);
    assert.equal(env.requests[0].aborted, true);
    assert.notEqual(a.status.state, 'open');
  }
  const { env, open } = setup({ idleTimeout: Infinity });
  await open('a');
  assert.equal(env.pendingTimers, 0);
});

test('times out a request that gets no response', async () => {
  const { env, server, subscribe } = setup({ idleTimeout: 1 });
  server.manual = true;
  const a = subscribe('a');
  await env.advance(30_500);
  assert.match(a.status.error.message, /30500 ms; .*limit on concurrent requests/);
});

test('a timeout names a buffering proxy only if no event has arrived', async () => {
  for (const [respond, named] of [
    [() => {}, true],
    [({ request }) => request.open(), true],
    [({ request }) => request.open('event: fanfare.heartbeat\ndata: {}\n\n'), false],
  ]) {
    const { env, server, subscribe } = setup();
    server.manual = true;
    const a = subscribe('a');
    await env.settle();
    await respond(server.open[0]);
    await env.advance(45_500);
    assert.equal(/proxy may be buffering/.test(a.status.error.message), named);
  }
});

test('after system sleep, a connection is kept only if data arrives', async () => {
  for (const [data, state] of [['', 'waiting'], [':\n', 'open']]) {
    const { env, open } = setup();
    const a = await open('a');
    env.sleep(60_000);
    await env.show();
    await env.lastRequest().send(data);
    await env.advance(500);
    assert.equal(a.status.state, state);
  }
});

async function openTab(channels, options, visibilityState = 'visible') {
  const env = Object.assign(new FakeBrowser(), { channels });
  env.document.visibilityState = visibilityState;
  const tab = setup(options, env);
  await tab.open('a');
  return tab;
}

const states = (...tabs) => tabs.map(({ client, server }) => `${client.status.state} ${server.open.length}`);

test('a hidden tab pauses only for a visible one, whichever learns of the switch first', async () => {
  const channels = new Set();
  const first = await openTab(channels);
  await first.env.hide();
  assert.deepEqual(states(first), ['open 1']);
  const second = await openTab(channels);
  assert.deepEqual(states(first, second), ['paused 0', 'open 1']);
  first.server.publish('a');
  await first.env.show();
  await second.env.hide();
  assert.deepEqual(states(first, second), ['open 1', 'paused 0']);
  await first.env.hide();
  assert.deepEqual(states(first, second), ['open 1', 'paused 0']);
  await second.env.show();
  assert.deepEqual(states(first, second), ['paused 0', 'open 1']);
});

test('when the visible tab goes away, the tab that was visible last resumes', async () => {
  for (const leave of [({ env }) => env.fire('pagehide'), ({ client }) => client.close()]) {
    const channels = new Set();
    const tabs = [];
    for (const hiddenAfter of [1000, 3000, 2000]) {
      const tab = await openTab(channels);
      await tab.env.advance(hiddenAfter);
      await tab.env.hide();
      tabs.push(tab);
    }
    const visible = [await openTab(channels), await openTab(channels)];
    await leave(visible[0]);
    await tabs[0].env.settle();
    assert.deepEqual(states(...tabs), ['paused 0', 'paused 0', 'paused 0']);
    await leave(visible[1]);
    await tabs[0].env.settle();
    assert.deepEqual(states(...tabs), ['paused 0', 'open 1', 'paused 0']);
  }
});

test('a tab that starts hidden waits, unless pauseWhenHidden is false', async () => {
  const channels = new Set();
  const tabs = [await openTab(channels, {}, 'hidden'), await openTab(channels, { pauseWhenHidden: false }, 'hidden')];
  assert.deepEqual(states(...tabs), ['paused 0', 'open 1']);
  await tabs[0].env.show();
  assert.deepEqual(states(...tabs), ['open 1', 'open 1']);
});

test('without BroadcastChannel, a hidden tab pauses', async () => {
  const tab = setup({}, Object.assign(new FakeBrowser(), { BroadcastChannel: undefined }));
  await tab.open('a');
  await tab.env.hide();
  assert.deepEqual(states(tab), ['paused 0']);
});

test('a frozen or cached page holds no connection or channel, and catches up', async () => {
  for (const [target, suspend, restore] of [['window', 'pagehide', 'pageshow'], ['document', 'freeze', 'resume']]) {
    const { env, server, open } = setup({ pauseWhenHidden: false });
    const a = await open('a');
    await env.fire(suspend, env[target]);
    await env.hide();
    server.publish('a');
    assert.deepEqual([server.open.length, env.channels.size, env.pendingTimers], [0, 0, 0]);
    await env.fire(restore, env[target]);
    assert.deepEqual(a.takeEvents(), ['paused', 'connecting', 'open', 'subscribed', '7-1', 'caught up']);
  }
});

test('connects in a worker, which has no document', async () => {
  const tab = setup({}, Object.assign(new FakeBrowser(), { document: undefined }));
  await tab.open('a');
  assert.deepEqual([states(tab), tab.env.channels.size], [['open 1'], 0]);
});
