import assert from 'node:assert/strict';
import { test } from 'node:test';
import { act, Activity, createElement, StrictMode } from 'react';
import { createRoot } from 'react-dom/client';
import { renderToString } from 'react-dom/server';

import { FanfareProvider, useLiveMap, useLiveQuery, useLiveRows, usePresence, useStream } from '../react.js';
import { setup } from './fake-server.js';
import { FakeWatch } from './fake-watch.js';

// The components render nothing, so React needs only this much of a DOM.
const container = () => ({ nodeType: 1, tagName: 'DIV', ownerDocument: null, addEventListener() {} });
Object.assign(globalThis, { IS_REACT_ACT_ENVIRONMENT: true, window: { HTMLIFrameElement: class {} } });

/** Renders useHook(props) under StrictMode. `results` has its result in every render. */
function setupHook(useHook) {
  const fixture = setup({ idleTimeout: Infinity });
  const results = [];
  const Component = (props) => void results.push(useHook(props));
  const element = (props) =>
    createElement(StrictMode, null, createElement(FanfareProvider, { client: fixture.client }, createElement(Component, props)));
  const root = createRoot(container());
  const advance = (milliseconds, action) =>
    act(async () => {
      await action?.();
      await fixture.env.advance(milliseconds);
    });
  const render = async (props) => {
    await act(async () => root.render(element(props)));
    await advance(0);
  };
  return { ...fixture, results, element, root, advance, render };
}

test('useLiveQuery keeps its subscription for new dependencies, and clears its data for a new stream', async () => {
  const fetches = [];
  const { env, server, results, root, advance, render } = setupHook(({ scope, filter }) =>
    useLiveQuery(scope && { channel: 'a', scope }, () => new Promise((resolve) => fetches.push(() => resolve(scope + filter))), [filter]),
  );
  await render({ scope: null, filter: 0 });
  assert.deepEqual([results.at(-1).status, results.at(-1).loading, env.requests.length], ['idle', false, 0]);
  await render({ scope: 'x', filter: 1 });
  await advance(0, fetches[0]);
  await render({ scope: 'x', filter: 1 });
  assert.deepEqual([results.at(-1).data, results.at(-1).status, fetches.length], ['x1', 'open', 1]);

  await render({ scope: 'x', filter: 2 });
  await render({ scope: 'x', filter: 3 });
  await advance(0, fetches[1]);
  assert.deepEqual([results.at(-1).data, results.at(-1).previousData], [undefined, 'x1']);
  await advance(0, fetches[2]);
  assert.deepEqual([results.at(-1).data, server.connections.length], ['x3', 1]);

  await advance(0, () => void results.at(-1).refetch());
  results.length = 0;
  await render({ scope: 'y', filter: 4 });
  await advance(0, fetches[3]);
  assert.ok(results.every(({ data, previousData, loading }) => data === undefined && previousData === undefined && loading));
  await advance(0, fetches[4]);
  assert.deepEqual([results.at(-1).data, fetches.length], ['y4', 5]);

  await act(async () => root.unmount());
  await env.settle();
  assert.deepEqual([server.open, env.pendingTimers], [[], 0]);
});

test('useLiveMap never returns the entries of another prefix', async () => {
  const { env, results, root, advance, render } = setupHook(({ prefix }) => useLiveMap(prefix && { channel: 'c', prefix }));
  await render({ prefix: null });
  assert.deepEqual([results.at(-1).status, results.at(-1).data.size, env.requests.length], ['idle', 0, 0]);
  for (const [i, prefix] of ['a/', 'b/'].entries()) {
    results.length = 0;
    await render({ prefix });
    await advance(0, async () => (await FakeWatch.accept(env)).sync({ [`${prefix}1`]: 1 }));
    await render({ prefix });
    assert.deepEqual([new Set(results.flatMap(({ data }) => [...data.keys()])), env.requests.length], [new Set([`${prefix}1`]), i + 1]);
  }
  await act(async () => root.unmount());
  await env.settle();
  assert.deepEqual([env.lastRequest().aborted, env.pendingTimers], [true, 0]);
});

const stream = { channel: 'a' };

test('useLiveQuery never returns the result or error of other dependencies', async () => {
  const fetches = [];
  const { client, results, advance, render } = setupHook(({ id }) =>
    useLiveQuery(stream, () => new Promise((resolve) => fetches.push(() => resolve(id === 404 ? new Response('', { status: 404 }) : id))), [id]),
  );
  // Returns the distinct states of every render since the last call.
  const seen = () => [...new Set(results.splice(0).map(({ data, previousData, loading, error }) =>
    [data, loading && 'loading', previousData && `after ${previousData}`, error?.code].filter(Boolean).join(' ')))];
  for (const [id, answer, states] of [
    [1, true, ['loading', '1']],
    [2, true, ['loading after 1', '2']],
    [404, true, ['loading after 2', 'UNIMPLEMENTED']],
    [3, false, ['loading']],
    [404, true, ['loading', 'UNIMPLEMENTED']],
    [1, true, ['loading', '1']],
  ]) {
    await render({ id });
    if (answer) await advance(0, fetches.at(-1));
    assert.deepEqual(seen(), states, `order ${id}`);
  }
  await advance(0, () => client.close());
  seen();
  await render({ id: 2 });
  assert.deepEqual(seen(), ['loading after 1', 'CANCELLED']);
});

test('useLiveQuery drops its result if the dependencies change while it is hidden', async () => {
  const fetches = [];
  const { results, root, element, advance } = setupHook(({ id }) =>
    useLiveQuery(stream, () => new Promise((resolve) => fetches.push(() => resolve(id))), [id]),
  );
  const show = async (mode, id) => {
    await act(async () => root.render(createElement(Activity, { mode }, element({ id }))));
    await advance(0);
  };
  await show('visible', 1);
  await advance(0, fetches.at(-1));
  results.length = 0;
  await show('hidden', 2);
  await show('visible', 2);
  assert.ok(results.every(({ data, loading }) => data === undefined && loading));
  await advance(0, fetches.at(-1));
  assert.equal(results.at(-1).data, 2);
});

test('useLiveQuery stays idle without a stream if the dependencies change', async () => {
  const { results, render } = setupHook(({ id }) => useLiveQuery(null, () => id, [id]));
  await render({ id: 1 });
  await render({ id: 2 });
  assert.ok(results.every(({ loading, status }) => !loading && status === 'idle'));
});

test("useLiveQuery's refetch resolves with the new data, on unmount, and without a stream", async () => {
  const fetches = [];
  const { results, root, advance, render } = setupHook(({ stream }) => useLiveQuery(stream, () => new Promise((resolve) => fetches.push(resolve))));
  let resolved = 0;
  const refetch = () => void results.at(-1).refetch().then(() => resolved++);
  await render({ stream: null });
  await advance(0, refetch);
  await render({ stream });
  await advance(0, refetch);
  assert.equal(resolved, 1);
  await advance(0, () => fetches.at(-1)('new'));
  assert.deepEqual([resolved, results.at(-1).data], [2, 'new']);
  await advance(0, refetch);
  await act(async () => root.unmount());
  await advance(0);
  assert.equal(resolved, 3);
});

test('useStream counts system sleep toward maxAge', async (t) => {
  const { server, results, root, advance, render } = setupHook(() => useStream(stream, { maxAge: 60_000 }));
  await render();
  const setTimeout = t.mock.method(globalThis, 'setTimeout', () => {});
  await advance(0, () => server.publish('a'));
  assert.equal(results.at(-1).frames.length, 1);
  const wakeTime = Date.now() + 60_000;
  t.mock.method(Date, 'now', () => wakeTime);
  const dueSoon = setTimeout.mock.calls.filter((call) => call.arguments[1] <= 1000);
  await advance(0, () => dueSoon.forEach((call) => call.arguments[0]()));
  assert.deepEqual(results.at(-1).frames, []);
  await act(async () => root.unmount());
});

const hooks = {
  useStream: () => useStream(stream),
  useLiveQuery: () => useLiveQuery([stream], () => 1),
  useLiveRows: () => useLiveRows(stream, { snapshot: () => ({ rows: [], position: '7-0' }) }),
  usePresence: () => usePresence(stream),
};

// Answers the requests for members, which FakeServer leaves pending.
function serveMembers(env) {
  const serveEvents = env.onrequest;
  env.onrequest = (request) =>
    request.url.pathname === '/v1/presence' ? request.respond(200, { position: '7-0' }) : serveEvents(request);
}

for (const [name, useHook] of Object.entries(hooks)) {
  test(`${name} starts nothing on a server`, async () => {
    const { env, results, element } = setupHook(useHook);
    renderToString(element());
    await env.settle();
    assert.deepEqual([results[0].loading, results[0].status, env.requests, env.pendingTimers], [true, 'connecting', [], 0]);
  });

  test(`${name} names the likely causes if it cannot connect`, async () => {
    for (const [onrequest, message] of [
      [(request) => request.fail(), /https:\/\/page.example\/v1\/\w+: .*"server" option.*--http-allowed-origin may lack https:\/\/page.example$/],
      [(request) => request.respond(404, { code: 404 }), /HTTP 404; the "server" option/],
      [(request) => request.respond(200, '<html>', { 'Content-Type': 'text/html' }), /"server" option/],
    ]) {
      const { env, results, advance, render } = setupHook(useHook);
      env.onrequest = onrequest;
      await render();
      await advance(1000);
      assert.match(results.at(-1).error.message, message);
    }
  });

  test(`${name} reports a reconnect only in its status`, async () => {
    const { env, server, results, advance, render } = setupHook(useHook);
    serveMembers(env);
    await render();
    server.reject = () => [503];
    await advance(1000, () => server.open[0].request.end());
    assert.deepEqual([results.at(-1).status, results.at(-1).error], ['waiting', undefined]);
  });

  test(`${name} waits at the stream limit until another subscription ends`, async () => {
    const { env, subscribe, results, advance, render } = setupHook(useHook);
    serveMembers(env);
    const others = Array.from({ length: 50 }, (_, i) => subscribe(`c${i}`));
    await render();
    await advance(60_000);
    const requests = env.requests.length;
    await advance(60_000);
    assert.deepEqual([results.at(-1).error.reason, env.requests.length], ['LIMIT_REACHED', requests]);
    await advance(1000, others[0].close);
    assert.deepEqual([results.at(-1).error, results.at(-1).status], [undefined, 'open']);
  });
}

test('useStream is waiting while the server has no database', async () => {
  const { server, results, advance, render } = setupHook(() => useStream(stream));
  await render({});
  for (const [listening, status] of [[false, 'waiting'], [true, 'open']]) {
    await advance(100, () => server.emit('a', 'fanfare.status', { listening }));
    assert.equal(results.at(-1).status, status);
  }
});
