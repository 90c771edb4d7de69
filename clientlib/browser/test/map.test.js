import assert from 'node:assert/strict';
import { test } from 'node:test';

import { seededRandom, setup } from './fake-server.js';
import { FakeWatch, watchRequests } from './fake-watch.js';

const acme = { channel: 'c', prefix: 'acme/' };
const values = ({ state }) => Object.fromEntries([...state.data].map(([scope, { value }]) => [scope, value]));

/** Returns a client with a map of acme, whose first set has arrived. */
async function setupMap(options, set = { 'acme/1': 1, 'acme/2': 2 }) {
  const fixture = setup({ idleTimeout: Infinity, ...options });
  const states = [];
  const map = fixture.client.liveMap(acme, { onchange: (state) => states.push(state) });
  const watch = await FakeWatch.accept(fixture.env);
  await watch.sync(set);
  states.length = 0;
  return { ...fixture, map, watch, states };
}

test('shows a set only when it is complete, and keeps the old one until then', async () => {
  const { env, map, watch } = await setupMap();
  const unchanged = map.state.data.get('acme/1');
  await watch.request.disconnect();
  await env.advance(100);
  const next = await FakeWatch.accept(env);
  await next.set({ 'acme/1': 1, 'acme/3': 3 });
  assert.deepEqual([values(map), map.state.status, map.state.loading], [{ 'acme/1': 1, 'acme/2': 2 }, 'connecting', false]);
  await next.sync();
  assert.deepEqual([values(map), map.state.status], [{ 'acme/1': 1, 'acme/3': 3 }, 'open']);
  assert.equal(map.state.data.get('acme/1'), unchanged);
});

test('an update neither parses the other entries nor changes earlier states', async (t) => {
  const set = Object.fromEntries(Array.from({ length: 1000 }, (_, i) => [`acme/${i}`, i]));
  const { map, watch } = await setupMap({}, set);
  const before = { state: map.state };
  assert.deepEqual(values(before), set);
  const parse = t.mock.method(JSON, 'parse');
  await watch.set({ 'acme/7': 70 });
  assert.deepEqual([values(map), values(before)], [{ ...set, 'acme/7': 70 }, set]);
  assert.equal(parse.mock.callCount(), 2, 'the event and its payload');
});

test('every state keeps the entries that it was reported with', async () => {
  const { map, watch } = await setupMap({}, {});
  const [random, model, history] = [seededRandom(1), new Map(), []];
  for (let round = 0; round < 200; round++) {
    const changes = Array.from({ length: random(60) }, () => [`acme/${round * 5 + random(100)}`, random(3) ? round : undefined]);
    changes.push(...[...model.keys()].filter(() => round % 50 === 0 || random(10) === 0).map((key) => [key, undefined]));
    changes.forEach(([key, value]) => (value === undefined ? model.delete(key) : model.set(key, value)));
    await watch.set(Object.fromEntries(changes));
    history.push([map.state, Object.fromEntries(model)]);
  }
  for (const [state, want] of history) {
    assert.deepEqual([values({ state }), state.data.size], [want, Object.keys(want).length]);
    assert.deepEqual([...state.data.keys()].map((key) => state.data.get(key)), [...state.data.values()]);
    assert.equal(state.data.has('acme/500'), 'acme/500' in want);
  }
});

test('maps share a connection that subscriptions and maps of the same prefix leave alone', async () => {
  const { env, client, map, open, states } = await setupMap();
  (await open('a')).close();
  const same = client.liveMap(acme);
  map.close();
  await env.advance(1000);
  assert.deepEqual([watchRequests(env).length, values(same), states], [1, { 'acme/1': 1, 'acme/2': 2 }, []]);
  const other = client.liveMap({ channel: 'd', prefix: '' });
  const next = await FakeWatch.accept(env);
  assert.equal(next.request.url.search, '?channel=c&prefix=acme%2F&channel=d&prefix=&heartbeat=event');
  assert.deepEqual(watchRequests(env).map(({ aborted }) => aborted), [true, false]);
  [same, other].forEach((map) => map.close());
  await env.settle();
  assert.deepEqual([next.request.aborted, env.pendingTimers, client.status.state], [true, 0, 'idle']);
});

test('a token renewal is invisible, unless the new set is late or the request fails', async () => {
  const { env, client, map, watch, states } = await setupMap({ token: ({ refresh }) => `${refresh}` });
  const renew = async (watch) => {
    await watch.send('fanfare.heartbeat', { interval_ms: 15_000, expires_in_ms: 1000 });
    await env.advance(700);
  };
  await renew(watch);
  const second = await FakeWatch.accept(env);
  await second.sync({ 'acme/1': 1, 'acme/2': 2 });
  assert.deepEqual([second.request.headers.Authorization, states, client.status.state], ['Bearer true', [], 'open']);
  await renew(second);
  await env.advance(2016);
  assert.equal(map.state.status, 'connecting');
  await env.lastRequest().fail();
  await env.advance(16);
  assert.deepEqual([map.state.status, client.status.state], ['waiting', 'waiting']);
});

test('retries a failed watch only if the server names a delay', async () => {
  const { env, map, watch } = await setupMap();
  await watch.send('fanfare.error', { ...acme, reason: 'LIMIT_REACHED', message: 'memory', retry_in_ms: 5000 });
  await env.advance(5000);
  assert.deepEqual([map.state.status, map.state.error.message, env.requests.length], ['waiting', 'memory', 1]);
  await env.advance(1000);
  await (await FakeWatch.accept(env)).send('fanfare.error', { ...acme, reason: 'LIMIT_REACHED', message: 'too many streams' });
  await env.advance(60_000);
  assert.deepEqual([map.state.status, map.state.error.message, env.requests.length], ['ended', 'too many streams', 2]);
});

test('says that it is not current while the server has no database', async () => {
  const { map, watch } = await setupMap();
  for (const [listening, status] of [[false, 'waiting'], [true, 'open']]) {
    await watch.send('fanfare.status', { ...acme, listening });
    assert.equal(map.state.status, status);
  }
});

test('a server without the route fails the maps, but not the subscriptions', async () => {
  const { env, client, errors, open } = setup();
  const a = await open('a');
  const map = client.liveMap(acme);
  await env.settle();
  assert.equal(client.status.state, 'open');
  await env.lastRequest().respond(405);
  assert.deepEqual([map.state.status, map.state.loading, map.state.error.status, a.status.state, errors], ['ended', false, 405, 'open', []]);
});

test('rejects a missing or invalid prefix, and a URL that was signed for streams', async () => {
  const { env, client } = setup({ signUrl: () => '/v1/events?stream=c/' });
  assert.throws(() => client.liveMap({ channel: 'c', scope: 'acme/*' }), TypeError);
  const [invalid, unsigned] = ['\n', 'acme/'].map((prefix) => client.liveMap({ channel: 'c', prefix }));
  await env.advance(16);
  assert.equal(invalid.state.error.field, 'prefix');
  assert.match(unsigned.state.error.message, /"watches"/);
  client.close();
  assert.deepEqual([unsigned.state.error.code, env.requests.length], ['CANCELLED', 0]);
});

test('warns once of a scope that looks like a pattern and has no frames', async () => {
  const { env, server, client } = setup();
  server.publish('used');
  client.subscribe({ channel: 'used', scope: 'acme/*' }, { from: 'live' });
  client.subscribe({ channel: 'c', scope: 'acme/' });
  await env.advance(1000);
  assert.deepEqual(env.warnings, []);
  for (let i = 0; i < 2; i++) {
    client.subscribe({ channel: 'c', scope: 'acme/*' });
    await env.advance(1000);
  }
  assert.equal(env.warnings.length, 1);
  assert.match(env.warnings[0][0], /liveMap\({"channel":"c","prefix":"acme\/"}\)/);
});

test('warns of a prefix that looks like a pattern and has no streams', async () => {
  const { env, client } = setup();
  client.liveMap({ channel: 'c', prefix: 'acme/*' }, {});
  await (await FakeWatch.accept(env)).sync({});
  assert.match(env.warnings.join(), /prefix "acme\/\*" has no streams/);
  assert.deepEqual((await setupMap({}, {})).env.warnings, []);
});
