import assert from 'node:assert/strict';
import { test } from 'node:test';

import { seededRandom, setup } from './fake-server.js';
import { FakeWatch } from './fake-watch.js';

const revocation = { reason: 'TOKEN_EXPIRED', retry_in_ms: 2700, metadata: { revoked: 'true' } };

/** Returns a client with a subscription, and a live query, live rows and a live map of one item each. */
async function setupValues(options) {
  const fixture = setup(options);
  const { env, client, open } = fixture;
  const query = client.liveQuery({ channel: 'a' }, () => [1]);
  const rows = client.liveRows({ channel: 'b' }, { snapshot: () => ({ rows: [{ id: 1 }], position: '7-0' }) });
  const map = client.liveMap({ channel: 'c', prefix: '' });
  const watch = await FakeWatch.accept(env);
  await watch.sync({ 1: 1 });
  const subscription = await open('d');
  await env.advance(500);
  const states = () => [client.status, subscription.status, query.state, rows.state, map.state];
  return {
    ...fixture,
    watch,
    states,
    statuses: () => new Set(states().map(({ state, status }) => state ?? status)),
    sizes: () => [query.state.data?.length ?? 0, rows.state.rows.length, map.state.data.size],
    async send(type, body) {
      fixture.server.open[0].send(type, body);
      await watch.send(type, body);
      await env.advance(16);
    },
  };
}

test('one overdue heartbeat changes the status, but keeps the connections', async () => {
  const { env, send, statuses } = await setupValues();
  const requests = env.requests.length;
  for (let i = 0; i < 2; i++) {
    await send('fanfare.heartbeat', { interval_ms: 15_000 });
    await env.advance(16_000);
    assert.deepEqual(statuses(), new Set(['open']));
    await env.advance(1000);
    assert.deepEqual(statuses(), new Set(['waiting']));
  }
  assert.equal(env.requests.length, requests);
});

test('shows a revocation at once, and resumes after the retry time', async () => {
  const { env, send, states, statuses, sizes } = await setupValues({ token: () => 't' });
  await send('fanfare.reconnect', revocation);
  assert.deepEqual([states().map(({ error }) => error.revoked), sizes()], [Array(5).fill(true), [1, 1, 1]]);
  await env.advance(2800);
  await (await FakeWatch.accept(env)).sync({ 1: 1 });
  assert.deepEqual([statuses(), states().filter(({ error }) => error)], [new Set(['open']), []]);
});

test('drops the data when the user has lost access', async () => {
  const { env, errors, send, states, sizes } = await setupValues({ token: ({ refresh }) => (refresh ? null : 't') });
  await send('fanfare.reconnect', revocation);
  await env.advance(2800);
  assert.deepEqual([sizes(), errors.length, env.pendingTimers], [[0, 0, 0], 1, 0]);
  states().forEach(({ error }) => assert.equal(error, errors[0]));
});

test('drops only the data that a new token does not cover', async () => {
  const { env, server, send, sizes } = await setupValues({ token: () => 't' });
  server.refusals.set('a', 'PERMISSION_DENIED').set('b', 'PERMISSION_DENIED');
  await send('fanfare.reconnect', revocation);
  await env.advance(2800);
  assert.deepEqual(sizes(), [0, 0, 1]);
});

test('waits for the tokens of an issuer that backdates them, unless the callback repeats itself', async () => {
  for (const [fresh, metadata, state] of [
    [true, { reissue_in_ms: '30000' }, 'open'],
    [false, { reissue_in_ms: '30000' }, 'ended'],
    [true, {}, 'ended'],
  ]) {
    let calls = 0;
    const { env, server, open } = setup({ idleTimeout: Infinity, token: () => ++calls && `t${Math.floor(env.time / 1000) * fresh}` });
    const a = await open('a');
    const cutoff = env.time + 300_000;
    server.reject = () => env.time < cutoff && [401, { reason: 'TOKEN_EXPIRED', metadata: { revoked: 'true', ...metadata } }];
    server.open[0].send('fanfare.reconnect', revocation);
    await env.advance(340_000);
    assert.equal(a.status.state, state);
    assert.ok(calls < 15, `${calls} token requests`);
  }
});

test('two connections that are rejected in any order wait for a backdated token, but not for a constant one', async () => {
  for (let seed = 1; seed <= 100; seed++) {
    const [random, fresh] = [seededRandom(Math.imul(seed, 0x9e3779b1)), seed % 4 !== 0];
    let second = 0;
    const { env, client, send } = await setupValues({ token: () => `t${second}` });
    env.random = () => random(1000) / 1000;
    env.onrequest = (request) => {
      const body = { reason: 'TOKEN_EXPIRED', metadata: { revoked: 'true', reissue_in_ms: '8000' } };
      env.setTimeout(() => request.respond(401, body), random(200));
    };
    await send('fanfare.reconnect', revocation);
    for (let i = 0; i < 30; i++) {
      second += Number(fresh);
      await env.advance(1000);
    }
    assert.equal(client.status.state === 'ended', !fresh, `seed ${seed}`);
  }
});
