import assert from 'node:assert/strict';
import { test } from 'node:test';

import { setup } from './fake-server.js';

/** Follows a table whose snapshots return table.rows at the stream's head. */
async function followTable(rows, options) {
  const fixture = setup({ idleTimeout: Infinity });
  const table = { rows, loads: 0 };
  const states = [];
  const snapshot = () => {
    table.loads++;
    return table.response?.() ?? { rows: table.rows, position: fixture.server.position('t') };
  };
  const live = fixture.client.liveRows({ channel: 't' }, { snapshot, onchange: (state) => states.push(state), ...options });
  assert.deepEqual(live.state, { rows: [], loading: true, status: 'connecting' });
  await fixture.env.settle();
  return { ...fixture, table, states, live };
}

const change = (old, row) => ({ op: old ? (row ? 'update' : 'delete') : 'insert', table: 't', old, new: row });

test('applies changes by key, including repeats and key changes', async () => {
  const { env, server, live, states } = await followTable([{ id: '1', n: 1 }, { id: '2' }, { id: '3' }]);
  for (const [old, row] of [[null, { id: 1, n: 0 }], [{ id: 1 }, { id: 1, n: 2 }], [{ id: 2 }, { id: 4 }], [{ id: 3 }, null], [{ id: 9 }, null]]) {
    server.publish('t', change(old, row));
  }
  server.ephemeral('t', 'typing');
  await env.advance(16);
  assert.deepEqual(live.state, { rows: [{ id: 1, n: 2 }, { id: 4 }], loading: false, status: 'open' });
  assert.deepEqual(states.map(({ rows }) => rows.length), [3, 2]);
});

test('keeps large and composite keys apart', async () => {
  const snapshot = () => new Response('{"position":"7-0","rows":[{"a":1234567890123456789,"b":"x"},{"a":1234567890123456790,"b":"x"},{"a":"1,","b":2},{"a":1,"b":",2"}]}');
  const { env, server, live } = await followTable([], { snapshot, key: ['a', 'b'] });
  server.publish('t', '{"op":"delete","old":{"a":1234567890123456789,"b":"x"},"new":null}');
  await env.advance(16);
  assert.deepEqual(live.state.rows.map(({ a }) => a), ['1234567890123456790', '1,', 1]);
});

test('keeps jsonb and array keys apart', async () => {
  const ids = [{ a: 1 }, { a: 2 }, ['x,y'], ['x', 'y']];
  const snapshot = () => new Response(JSON.stringify({ position: '7-0', rows: ids.map((id) => ({ id })) }));
  const { env, server, live } = await followTable([], { snapshot });
  server.publish('t', '{"op":"delete","old":{"id":{"a": 1}},"new":null}');
  await env.advance(16);
  assert.deepEqual(live.state.rows.map(({ id }) => id), ids.slice(1));
});

test('reloads when the stream no longer suffices, and keeps the old rows until then', async () => {
  for (const [trigger, loads, status = 'open'] of [
    [(server) => server.publish('t', { ...change(null, { id: 2 }), truncated: true }), 2],
    [(server) => server.publish('t', { op: 'truncate' }), 2],
    [(server) => server.publish('t', 'not JSON'), 2],
    [(server) => server.publish('t', change({ id: 0 }, { id: 1 })), 2],
    [(server) => server.emit('t', 'fanfare.gap', { reason: 'AHEAD', oldest: '1', resume_after: '7-0' }), 2],
    [(server) => server.emit('t', 'fanfare.closed', { last: '7-0' }), 2],
    [(server) => server.emit('t', 'fanfare.gap', { reason: 'EPHEMERAL_MAYBE_MISSED', oldest: '1' }), 1],
    [(server) => server.seal('t'), 1, 'ended'],
  ]) {
    const { env, server, table, live } = await followTable([{ id: 1 }]);
    table.rows = [{ id: 2 }];
    trigger(server);
    await env.advance(99);
    assert.deepEqual(live.state.rows, [{ id: 1 }]);
    await env.advance(60_000);
    assert.deepEqual([table.loads, live.state], [loads, { rows: [{ id: loads }], loading: false, status }], String(trigger));
  }
});

test('a flood of truncated rows reloads with backoff, and ends up current', async () => {
  const { env, server, table, live } = await followTable([]);
  for (let id = 1; id <= 200; id++) {
    table.rows = [{ id }];
    server.publish('t', { ...change(null, { id }), truncated: true });
    await env.advance(100);
  }
  assert.equal(table.loads, 9);
  await env.advance(5000);
  assert.deepEqual(live.state.rows, [{ id: 200 }]);
});

test('reports a burst of changes once', async () => {
  const rows = Array.from({ length: 10_000 }, (_, id) => ({ id }));
  const { env, server, states } = await followTable(rows);
  rows.forEach((row) => server.publish('t', change(row, null)));
  await env.advance(16);
  assert.deepEqual(states.map(({ rows }) => rows.length), [10_000, 0]);
});

test('shows a failed snapshot and retries it', async () => {
  for (const [response, message] of [
    [() => new Response('', { status: 500 }), /HTTP 500/],
    [() => ({ rows: [] }), /invalid snapshot/],
    [() => ({ rows: [{ key: 1 }], position: '7-0' }), /no key column "id"/],
    [() => ({ channel: 'u', scope: '', rows: [], position: '7-0' }), /snapshot of another stream/],
    [() => ({ channel: 't', scope: '7', rows: [], position: '7-0' }), /snapshot of another stream/],
    [() => new Promise(() => {}), /timed out/],
  ]) {
    const { env, server, table, live } = await followTable([{ id: 1 }]);
    Object.assign(table, { response, rows: null });
    server.publish('t', { op: 'truncate' });
    await env.advance(46_000);
    assert.match(live.state.error.message, message);
    assert.deepEqual(live.state.rows, [{ id: 1 }]);
    table.response = undefined;
    await env.advance(51_000);
    assert.deepEqual(live.state, { rows: [], loading: false, status: 'open' });
  }
});

test('takes the key from the snapshot', async () => {
  const snapshot = () => ({ channel: 't', scope: '', position: '7-0', key: ['id', 'n'], rows: [{ id: 1, n: 1 }, { id: 1, n: 2 }] });
  const { env, server, live } = await followTable([], { snapshot });
  server.publish('t', change({ id: 1, n: 2 }, null));
  await env.advance(16);
  assert.deepEqual(live.state.rows, [{ id: 1, n: 1 }]);
});

test('reports a fault that reloading does not cure, until the view is stable', async () => {
  for (const [trigger, times, message] of [
    [(server) => server.publish('t', change(null, { name: 'x' })), 1, /no key column "id"/],
    [(server) => server.publish('t', { op: 'signal' }), 1, /not a row change/],
    [(server) => server.emit('t', 'fanfare.gap', { reason: 'AHEAD', oldest: '1', resume_after: '7-0' }), 3, /reload loop/],
  ]) {
    const { env, server, table, live } = await followTable([]);
    for (let i = 0; i < times; i++) {
      assert.equal(live.state.error, undefined);
      trigger(server);
      await env.advance(1000);
    }
    assert.equal(table.loads, times + 1);
    assert.match(live.state.error.message, message);
    await env.advance(10_000);
    assert.equal(live.state.error, undefined);
  }
});

test('a forbidden stream is not retried', async () => {
  const { env, server, table, live } = await followTable([]);
  server.emit('t', 'fanfare.error', { reason: 'PERMISSION_DENIED' });
  await env.advance(60_000);
  assert.deepEqual([live.state.error.reason, table.loads, env.pendingTimers], ['PERMISSION_DENIED', 1, 0]);
});

test('close aborts a pending snapshot, and an immediate close loads nothing', async () => {
  const signals = [];
  const snapshot = ({ signal }) => new Promise(() => signals.push(signal));
  const { env, client, live, states } = await followTable([], { snapshot });
  live.close();
  client.liveRows({ channel: 't' }, { snapshot }).close();
  await env.settle();
  assert.deepEqual([signals.map(({ aborted }) => aborted), states, env.pendingTimers], [[true], [], 0]);
});

const changes = 'fanfare.presence.room';
const snapshots = (env) => env.requests.filter(({ url }) => url.pathname === '/v1/presence');
const joins = (server) => server.open.flatMap(({ query }) => [...query].filter(([name]) => name.startsWith('join.')).map(([, info]) => info));

async function answerSnapshot(env, ...names) {
  await env.settle();
  await snapshots(env).at(-1).respond(200, { members: names.map((name) => ({ name, info: '' })), position: '7-0' });
  await env.advance(500);
}

test('presence follows the members, and stays joined through reloads and updates', async () => {
  const { env, server, client } = setup({ token: () => 't' });
  const room = client.presence({ channel: 'room' }, { join: 'here' });
  await answerSnapshot(env, 'ann', 'bo');
  assert.deepEqual([snapshots(env)[0].url.search, snapshots(env)[0].headers], ['?channel=room&scope=', { Authorization: 'Bearer t' }]);
  server.emit(changes, 'fanfare.closed', { last: '7-0' });
  await env.advance(1000);
  assert.deepEqual([joins(server), room.state.members.length, snapshots(env).length], [['here'], 2, 2]);
  await answerSnapshot(env, 'ann', 'cy');
  room.update('away');
  server.publish(changes, { joined: [{ name: 'di', info: '' }], updated: [{ name: 'ann', info: 'away' }], left: ['cy'] });
  await env.advance(500);
  assert.deepEqual([joins(server), room.state], [['away'], { members: [{ name: 'ann', info: 'away' }, { name: 'di', info: '' }], loading: false, status: 'open' }]);
  assert.ok(server.connections.every(({ request }) => request.url.search.includes('join.')));
  room.close();
  await env.settle();
  assert.deepEqual([server.open.length, env.pendingTimers], [0, 0]);
});

// Presence subscribes once it has the members, which replaces the connection on every page load.
test('loading presence beside a room with ephemeral frames causes no gap', async () => {
  const { env, server, client, open } = setup({ idleTimeout: Infinity });
  server.ephemeral('room', 'typing');
  client.presence({ channel: 'room' }, { join: '' });
  const room = await open('room');
  await answerSnapshot(env, 'ann');
  await env.advance(60_000);
  assert.deepEqual([server.connections.length, room.takeEvents()], [2, []]);
});

test('a full room can be watched, and the join is retried', async () => {
  const { env, server, client } = setup();
  server.refusals.set(`${changes} join`, 'LIMIT_REACHED');
  const room = client.presence({ channel: 'room' }, { join: '', member: 'ann' });
  await answerSnapshot(env, 'bo');
  assert.deepEqual([room.state.members.length, room.state.error.reason], [1, 'LIMIT_REACHED']);
  server.refusals.clear();
  await env.advance(5000);
  assert.deepEqual([room.state.error, joins(server)], [undefined, ['']]);
});

test('presence renews its signed URL after a 401, and gives up after a 403', async () => {
  const { env, client } = setup({ signUrl: ({ streams, refresh }) => `/v1/events?channel=${streams[0].channel}&signature=${refresh}` });
  const room = client.presence({ channel: 'room' });
  await env.settle();
  await env.lastRequest(1).respond(401);
  await env.advance(100);
  assert.equal(env.lastRequest(2).url.href, `https://page.example/v1/presence?channel=${changes}&signature=true`);
  await env.lastRequest().respond(403);
  assert.deepEqual([room.state.loading, room.state.error.status, env.pendingTimers], [false, 403, 0]);
});

test("presence retries a proxy's 404 only once the client has worked", async () => {
  for (const [worked, status, members] of [[false, 'ended', 0], [true, 'open', 1]]) {
    const { env, client, open } = setup();
    if (worked) {
      await open('a');
    }
    const room = client.presence({ channel: 'room' });
    await env.settle();
    await env.lastRequest().respond(404);
    await env.advance(100);
    assert.equal(room.state.error.status, 404);
    await answerSnapshot(env, 'ann');
    assert.deepEqual([room.state.status, room.state.members.length], [status, members]);
  }
});

test("presence retries a proxy's 404 between its snapshot and its subscription", async () => {
  const { env, server, client } = setup();
  server.reject = () => [404];
  const room = client.presence({ channel: 'room' });
  await answerSnapshot(env, 'ann');
  server.reject = undefined;
  await env.advance(1000);
  assert.equal(room.state.status, 'open');
});

test('an insert of a known row reloads only if the key is deferrable', async () => {
  for (const [deferrable, loads, rows] of [[true, 3, [{ id: 1 }]], [undefined, 2, []]]) {
    const { env, server, table, live } = await followTable([]);
    table.response = () => ({ deferrable, position: server.position('t'), rows: [{ id: 1 }] });
    server.publish('t', { op: 'truncate' });
    await env.advance(60_000);
    // Two rows swap their scopes.
    server.publish('t', change(null, { id: 1 }));
    server.publish('t', change({ id: 1 }, null));
    await env.advance(60_000);
    assert.deepEqual([table.loads, live.state.rows], [loads, rows]);
  }
});

test('live rows and queries are waiting while the server has no database', async () => {
  const { env, server, client, live } = await followTable([]);
  const query = client.liveQuery({ channel: 'q' }, () => 1);
  await env.advance(1000);
  for (const [listening, status] of [[false, 'waiting'], [true, 'open']]) {
    ['t', 'q'].forEach((channel) => server.emit(channel, 'fanfare.status', { listening }));
    await env.advance(16);
    assert.deepEqual([live.state.status, query.state.status], [status, status]);
  }
});
