import assert from 'node:assert/strict';
import { test } from 'node:test';

import { setup } from './fake-server.js';

/** The ways in which a page stops running. Each returns when the page runs again. */
const suspensions = {
  async 'a freeze'(env, milliseconds) {
    await env.fire('freeze', env.document);
    env.freeze(milliseconds);
    await env.fire('resume', env.document);
  },
  'sleep that stops timers': (env, milliseconds) => env.sleep(milliseconds),
  'sleep that does not stop timers': (env, milliseconds) => env.freeze(milliseconds),
};

/** Returns a callback whose first call stays pending until `first.resolve` is called. */
function stallOnce(result) {
  const first = {};
  let calls = 0;
  const callback = (request) =>
    ++calls > 1 ? result() : new Promise((resolve) => Object.assign(first, { resolve, signal: request.signal }));
  return { first, callback };
}

for (const [name, suspend] of Object.entries(suspensions)) {
  test(`after ${name}, a query that was fetching is current within 2 s and reports no error`, async () => {
    for (const milliseconds of [5000, 30_000, 97_000]) {
      for (const answered of [true, false]) {
        const { env, server, client } = setup();
        const { first, callback } = stallOnce(() => 'new');
        const errors = [];
        const query = client.liveQuery({ channel: 'a' }, callback, { onchange: ({ error }) => error && errors.push(error) });
        await env.advance(100);
        await suspend(env, milliseconds);
        if (answered) {
          first.resolve('old');
        }
        server.publish('a');
        await env.advance(2000);
        assert.deepEqual([query.state.data, errors, first.signal.aborted], ['new', [], !answered], `${milliseconds} ms`);
      }
    }
  });

  test(`after ${name}, a stalled snapshot or token call is repeated`, async () => {
    const token = stallOnce(() => 'token').callback;
    const snapshot = stallOnce(() => ({ rows: [{ id: 1 }], position: '7-0' })).callback;
    const { env, client, subscribe } = setup({ token });
    const [a, live] = [subscribe('a'), client.liveRows({ channel: 'b' }, { snapshot })];
    await env.advance(100);
    await suspend(env, 10_000);
    await env.advance(2000);
    assert.deepEqual([a.status.state, live.state], ['open', { rows: [{ id: 1 }], loading: false, status: 'open' }]);
  });

  test(`${name} counts toward the delays of retries`, async () => {
    const { env, server, client, subscribe } = setup();
    let available = false;
    const respond = (body) => () => new Response(JSON.stringify(body), available ? {} : { status: 503, headers: { 'Retry-After': '60' } });
    const query = client.liveQuery({ channel: 'a' }, respond(1));
    const live = client.liveRows({ channel: 'b' }, { snapshot: respond({ rows: [], position: '7-0' }) });
    server.refusals.set('c', 'STORE_UNAVAILABLE');
    const c = subscribe('c');
    await env.advance(20_000);
    assert.equal(c.status.retryIn, 16_000);
    available = true;
    server.refusals.clear();
    await suspend(env, 60_000);
    await env.advance(2000);
    assert.deepEqual([query.state.data, live.state.loading, c.status.state], [1, false, 'open']);
  });

  test(`${name} counts toward a query's interval and a publish timeout`, async () => {
    const { env, server, client } = setup();
    let fetches = 0;
    let error;
    client.liveQuery({ channel: 'a' }, () => ++fetches, { interval: 30_000 });
    client.publish({ channel: 'b' }).catch((cause) => (error = cause));
    await env.advance(100);
    await suspend(env, 30_000);
    server.publish('a');
    await env.advance(2000);
    assert.deepEqual([fetches, error?.reason], [2, 'OUTCOME_UNKNOWN']);
  });

  test(`${name} counts toward a token's renewal`, async () => {
    let tokens = 0;
    const { env, server, open } = setup({ token: () => `t${++tokens}`, idleTimeout: Infinity });
    server.expiresIn = () => 100_000;
    await open('a');
    await suspend(env, 80_000);
    await env.advance(2000);
    assert.equal(tokens, 2);
  });

  test(`after ${name}, a dead connection is replaced within 2 s, without the server's retry delay`, async () => {
    const { env, server, open } = setup();
    const a = await open('a');
    await env.lastRequest().send('retry: 5000\n\n');
    await suspend(env, 20_000);
    await env.advance(2000);
    assert.deepEqual([a.status.state, server.connections.length], ['open', 2]);
  });
}

test('a freeze of any length is not part of the rest after a fetch', async () => {
  const { env, server, client } = setup();
  const { first, callback } = stallOnce(() => 'new');
  const query = client.liveQuery({ channel: 'a' }, callback);
  await env.settle();
  await suspensions['a freeze'](env, 2500);
  first.resolve('old');
  server.publish('a');
  await env.advance(100);
  assert.equal(query.state.data, 'new');
});

test('a slow fetch that starts after a wake is not repeated', async () => {
  const { env, client } = setup();
  let fetches = 0;
  const query = client.liveQuery({ channel: 'a' }, () => ++fetches === 1 || new Promise(() => {}));
  await env.settle();
  env.sleep(60_000);
  query.refetch();
  await env.advance(10_000);
  assert.equal(fetches, 2);
});

test('a fetch that blocks the page is not repeated forever', async () => {
  const { env, client } = setup();
  const query = client.liveQuery({ channel: 'a' }, async () => {
    env.freeze(4000);
    await new Promise((resolve) => env.setTimeout(resolve, 2000));
    return 'done';
  });
  await env.advance(30_000);
  assert.equal(query.state.data, 'done');
});

test('setting the wall clock back delays nothing', async () => {
  const { env, server, client } = setup();
  let fetches = 0;
  client.liveQuery({ channel: 'a' }, () => ++fetches);
  await env.settle();
  env.sleep(-3_600_000);
  server.publish('a');
  await env.advance(1000);
  assert.equal(fetches, 2);
});

test('a page that is shown again reconnects only when a heartbeat is overdue', async () => {
  for (const [idleTimeout, silence, heartbeat, connections] of [
    [undefined, 20_000, false, [2, 2]],
    [undefined, 20_000, true, [1, 1]],
    [undefined, 10_000, false, [1, 2]],
    [undefined, 10_000, true, [1, 1]],
    [Infinity, 20_000, false, [1, 1]],
  ]) {
    const { env, server, open } = setup({ idleTimeout });
    await open('a');
    await env.hide();
    await env.advance(silence);
    await env.show();
    if (heartbeat) {
      server.open[0].send('fanfare.heartbeat', { interval_ms: 15_000 });
    }
    await env.advance(600);
    const atOnce = server.connections.length;
    await env.advance(20_000);
    assert.deepEqual([atOnce, server.connections.length], connections, String([idleTimeout, silence, heartbeat]));
  }
});

test('when the network returns, an open or pending request is replaced after a random delay', async () => {
  for (const pending of [false, true]) {
    const { env, server, open } = setup();
    server.manual = pending;
    const a = await open('a');
    [server.manual, env.randomValue] = [false, 0.5];
    await env.fire('online');
    await env.advance(499);
    assert.equal(server.connections[0].request.aborted, false);
    await env.advance(51);
    assert.deepEqual([a.status.state, server.open], ['open', [server.connections[1]]]);
    await env.advance(10_000);
    env.lastRequest(2);
  }
});

test('replacing a connection that may be dead reports possibly missed ephemeral frames', async () => {
  for (const interrupt of [(env) => env.sleep(20_000), (env) => env.fire('online')]) {
    const { env, server, open } = setup();
    const a = await open('a');
    server.ephemeral('a', 'typing');
    await env.settle();
    await interrupt(env);
    await open('b');
    await env.advance(2000);
    server.ephemeral('a', 'marker');
    await env.settle();
    assert.deepEqual(a.takeEvents(), ['typing', 'gap EPHEMERAL_MAYBE_MISSED', 'marker']);
  }
});
