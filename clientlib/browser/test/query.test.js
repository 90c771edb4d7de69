import assert from 'node:assert/strict';
import { test } from 'node:test';

import { setup } from './fake-server.js';

/**
 * Starts a live query of the channels a and b. A fetch takes api.duration milliseconds and
 * returns its own number, or api.response() if that is set. api.starts holds the start times.
 */
async function startQuery({ prepare, ...options } = {}) {
  const fixture = setup({ idleTimeout: Infinity });
  const { env, client } = fixture;
  const api = { starts: [], signals: [], duration: 0, origin: env.time };
  prepare?.(fixture.server);
  const fetch = async ({ signal }) => {
    const [number, response] = [api.starts.push(env.time - api.origin), api.response];
    api.signals.push(signal);
    await new Promise((resolve) => env.setTimeout(resolve, api.duration));
    return response ? response() : number;
  };
  const query = client.liveQuery([{ channel: 'a' }, { channel: 'b' }], fetch, options);
  assert.deepEqual(query.state, { data: undefined, loading: true, status: 'connecting', error: undefined });
  await env.advance(0);
  return { ...fixture, api, query };
}

const gap = (reason) => (server) => server.emit('b', 'fanfare.gap', { reason, oldest: '1', resume_after: '7-0' });

test('refetches after a frame, gap or close, but not after a resume', async () => {
  const reconnect = async (server) => {
    await server.open[0].request.end();
  };
  for (const [actions, fetches] of [
    [[(server) => server.publish('b')], 2],
    [[gap('AHEAD')], 2],
    [[(server) => server.emit('b', 'fanfare.closed', { last: '7-0' }), (server) => server.publish('b')], 3],
    [[reconnect], 1],
    [[reconnect, gap('EPHEMERAL_MAYBE_MISSED'), gap('EPHEMERAL_MAYBE_MISSED')], 3],
    [[(server) => server.ephemeral('b', ''), gap('EPHEMERAL_MAYBE_MISSED')], 3],
  ]) {
    const { env, server, query } = await startQuery({ prepare: (server) => server.publish('a') });
    assert.equal(server.connections[0].query.get('from.0'), 'live');
    for (const action of actions) {
      await action(server);
      await env.advance(10_000);
    }
    assert.deepEqual(query.state, { data: fetches, loading: false, status: 'open', error: undefined }, String(actions));
  }
});

test('a result that changes the streams causes no further fetch', async () => {
  const { env, server, client, subscribe } = setup({ idleTimeout: Infinity });
  let [fetches, child] = [0, undefined];
  const onchange = () => {
    child?.close();
    child = subscribe('child');
  };
  const query = client.liveQuery({ channel: 'a' }, () => ++fetches, { onchange });
  await env.advance(5000);
  server.ephemeral('a', '');
  await env.advance(5000);
  const before = fetches;
  await env.advance(60_000);
  assert.equal(fetches, before);
  query.close();
  child.close();
  await env.settle();
  assert.equal(env.pendingTimers, 0);
});

test('the first fetch waits for all acknowledgements, for at most 300 ms', async () => {
  for (const [delay, starts] of [
    [200, [200]],
    [2000, [300, 2100]],
  ]) {
    const { env, server, api } = await startQuery({ prepare: (server) => (server.manual = true) });
    await env.advance(delay);
    server.open[0].start();
    server.open[0].deliver();
    await env.advance(10_000);
    assert.deepEqual(api.starts, starts);
  }
  const { env, api } = await startQuery({ prepare: (server) => server.refusals.set('b', 'STORE_UNAVAILABLE') });
  await env.advance(300);
  assert.deepEqual(api.starts, [300]);
});

test('signals during a fetch cause one more fetch after it', async () => {
  const { env, server, api } = await startQuery({ jitter: 0, interval: 0 });
  api.duration = 50;
  for (let i = 0; i < 3; i++) {
    server.publish('a');
    await env.advance(10);
  }
  await env.advance(10_000);
  assert.deepEqual(api.starts, [0, 0, 100]);
});

test('reports a failed fetch, keeps the data and retries with backoff', async () => {
  for (const [response, message, starts] of [
    [() => Promise.reject(new Error('boom')), /boom/, [0, 0, 100, 300, 700]],
    [() => new Response('', { status: 503, headers: { 'Retry-After': '0.25' } }), /HTTP 503/, [0, 0, 350, 800]],
  ]) {
    const { env, server, api, query } = await startQuery({ jitter: 0, interval: 0 });
    api.response = response;
    server.publish('a');
    await env.advance(1000);
    assert.match(query.state.error.message, message);
    assert.deepEqual([query.state.data, api.starts], [1, starts]);
    api.response = () => new Response('{"id":1234567890123456789}');
    await env.advance(1000);
    assert.deepEqual([query.state.data, query.state.error], [{ id: '1234567890123456789' }, undefined]);
  }
});

test('a fetch that times out is aborted, and its late result is discarded', async () => {
  const { env, server, api, query } = await startQuery();
  api.duration = 50_000;
  server.publish('a');
  await env.advance(60_000);
  assert.match(query.state.error.message, /timed out/);
  assert.deepEqual([query.state.data, api.signals[1].aborted], [1, true]);
  api.duration = 0;
  await env.advance(60_000);
  assert.deepEqual([query.state.data, query.state.error], [3, undefined]);
});

test('throttles by jitter, interval and the duration of the last fetch', async () => {
  for (const [options, duration, starts] of [
    [{}, 0, [0, 5050, 6050, 7050, 8050]],
    [{ jitter: 4000 }, 0, [0, 7000, 9000]],
    [{ interval: 2000 }, 0, [0, 5050, 7050, 9050]],
    [{}, 800, [0, 5050, 6650, 8250]],
  ]) {
    const { env, server, api } = await startQuery(options);
    await env.advance(5000);
    [env.randomValue, api.duration] = [0.5, duration];
    for (let i = 0; i < 30; i++) {
      server.publish('a');
      await env.advance(100);
    }
    await env.advance(20_000);
    assert.deepEqual(api.starts, starts);
  }
});

test('reports a seal or a refusal as an error, beside the data', async () => {
  for (const [prepare, reason] of [
    [(server) => server.seal('b'), 'STREAM_SEALED'],
    [(server) => server.refusals.set('b', 'PERMISSION_DENIED'), 'PERMISSION_DENIED'],
    [(server) => (server.reject = () => [403, { reason: 'PERMISSION_DENIED' }]), 'PERMISSION_DENIED'],
  ]) {
    const { env, query } = await startQuery({ prepare });
    await env.advance(60_000);
    const { data, status, error } = query.state;
    assert.deepEqual([data, status, error.reason, env.requests.length], [1, 'ended', reason, 1]);
  }
});

test('refetch skips the waits and discards older results', async () => {
  const { env, api, query } = await startQuery();
  api.duration = 500;
  query.refetch();
  await env.advance(10);
  api.duration = 0;
  query.refetch();
  query.refetch();
  await env.advance(10_000);
  assert.deepEqual([api.starts, api.signals[1].aborted, query.state.data], [[0, 0, 10], true, 3]);
});

test('reset drops the result at once, so that it does not outlive a failed fetch', async () => {
  const states = [];
  const { env, api, query } = await startQuery({ onchange: ({ data, loading, error }) => states.push([data, loading, error?.status]) });
  states.length = 0;
  api.response = () => new Response('', { status: 404 });
  query.reset();
  assert.deepEqual(states, [[undefined, true, undefined]]);
  await env.advance(10_000);
  assert.deepEqual(states.slice(1), [[undefined, false, 404]]);
});

test('refetch resolves once a later fetch has put its result or error in the state', async () => {
  const { env, server, api, query } = await startQuery({ jitter: 0, interval: 0 });
  const seen = [];
  const refetch = () => query.refetch().then(() => seen.push(query.state.error?.message ?? query.state.data));
  api.duration = 500;
  server.publish('a');
  await env.advance(400);
  refetch();
  await env.advance(400);
  refetch();
  await env.advance(499);
  assert.deepEqual(seen, []);
  await env.advance(1);
  assert.deepEqual(seen, [4, 4]);
  api.response = () => Promise.reject(new Error('boom'));
  refetch();
  await env.advance(500);
  assert.deepEqual(seen, [4, 4, 'boom']);
});

test('refetch from onchange waits for another fetch', async () => {
  const { env, client } = setup();
  let fetches = 0;
  let seen;
  const query = client.liveQuery({ channel: 'a' }, () => new Promise((resolve) => env.setTimeout(() => resolve(++fetches), 10)), {
    onchange: ({ data }) => data === 1 && query.refetch().then(() => (seen = query.state.data)),
  });
  await env.advance(100);
  assert.equal(seen, 2);
});

test('refetch resolves on close', async () => {
  for (const close of [({ query }) => query.close(), ({ client }) => client.close()]) {
    const fixture = await startQuery();
    let resolved = 0;
    const refetch = () => fixture.query.refetch().then(() => resolved++);
    refetch();
    await fixture.env.settle();
    close(fixture);
    refetch();
    await fixture.env.settle();
    assert.equal(resolved, 2);
  }
});

test('after a final error, a query waits for the next signal', async () => {
  const { env, server, api, query } = await startQuery();
  [api.response, api.duration] = [() => new Response('', { status: 403 }), 500];
  server.publish('a');
  await env.advance(1100);
  server.publish('a'); // arrives during the first failing fetch
  await env.advance(60_000);
  assert.deepEqual([api.starts.length, query.state.data, query.state.error.status], [3, 1, 403]);
  api.response = undefined;
  server.publish('a');
  await env.advance(1000);
  assert.deepEqual([query.state.data, query.state.error], [4, undefined]);
});

test('watch accepts any 2xx response, read or not, and retries only transient errors', async () => {
  for (const read of [false, true]) {
    for (const [status, body, loading, errorStatus, calls] of [
      [200, '<p>', false, undefined, 1],
      [201, '<p>', false, undefined, 1],
      [204, null, false, undefined, 1],
      [403, '<p>', false, 403, 1],
      [503, '<p>', true, 503, 3],
    ]) {
      const { env, client } = setup();
      const responses = [];
      const watch = client.watch({ channel: 'a' }, async () => {
        responses.push(new Response(body, { status }));
        await (read && responses.at(-1).text());
        return responses.at(-1);
      });
      await env.advance(2500);
      assert.deepEqual([watch.state.loading, watch.state.error?.status, responses.length], [loading, errorStatus, calls]);
    }
  }
});

test('closing the query or the client stops everything', async () => {
  for (const [close, code] of [
    [({ query }) => query.close(), undefined],
    [({ client }) => client.close(), 'CANCELLED'],
  ]) {
    const fixture = await startQuery();
    const { env, server, api, query } = fixture;
    server.publish('a');
    await env.settle();
    close(fixture);
    query.refetch();
    await env.settle();
    assert.deepEqual([api.starts, server.open, env.pendingTimers, query.state.error?.code], [[0], [], 0, code]);
  }
});

test('watch awaits its function, and checks its arguments', async () => {
  const { env, server, client } = setup();
  const pending = [];
  const watch = client.watch({ channel: 'a' }, () => new Promise((resolve) => pending.push(resolve)));
  await env.settle();
  server.publish('a');
  await env.advance(5000);
  assert.deepEqual([pending.length, watch.state.loading], [1, true]);
  pending[0](new Response('', { status: 500 }));
  await env.settle();
  assert.equal(watch.state.error.status, 500);
  assert.throws(() => client.watch({ channel: 'a' }), TypeError);
  assert.throws(() => client.watch([null], () => {}), TypeError);
  assert.throws(() => client.watch({ channel: 'a' }, () => {}, { jitter: -1 }), /"jitter"/);
});
