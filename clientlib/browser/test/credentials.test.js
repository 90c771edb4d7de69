import assert from 'node:assert/strict';
import { test } from 'node:test';

import { setup } from './fake-server.js';

const expired = (details) => [401, { code: 'unauthenticated', message: 'expired', reason: 'TOKEN_EXPIRED', ...details }];

/** Like setup, with a token callback that records its refresh flags and calls issue with their count. */
function setupTokens(issue = (n) => `t${n}`) {
  const calls = [];
  return { calls, ...setup({ idleTimeout: Infinity, token: async ({ refresh }) => issue(calls.push(refresh)) }) };
}

test('identifies an event stream to service workers', async () => {
  const { env, open } = setupTokens();
  await open('a');
  assert.equal(env.lastRequest().headers.Accept, 'text/event-stream');
});

test('publishes and connections share one token request', async () => {
  const { env, client, calls, open } = setupTokens();
  client.publish({ channel: 'a' });
  client.publish({ channel: 'a' });
  await open('a');
  await open('b');
  assert.deepEqual([calls, env.requests.map(({ headers }) => headers.Authorization)], [[false], Array(4).fill('Bearer t1')]);
});

test('renews a token before it expires, without an interruption', async () => {
  for (const lifetime of [3000, 30 * 86_400_000, 365 * 86_400_000]) {
    const { env, server, calls, open } = setupTokens();
    server.expiresIn = () => lifetime;
    const a = await open('a');
    env.freeze(Math.min(0.7 * lifetime, 2 ** 31 - 1) - 251); // skips weeks of polling
    await env.advance(0);
    assert.deepEqual(calls, [false]);
    await env.advance(251);
    assert.deepEqual([calls, server.open.map(({ request }) => request.headers.Authorization), a.takeEvents()], [[false, true], ['Bearer t2'], []]);
  }
});

test('only a renewal that comes too late causes a gap', async () => {
  for (const [late, gaps] of [[false, []], [true, ['gap EPHEMERAL_MAYBE_MISSED']]]) {
    const { env, server, calls, open } = setupTokens();
    server.expiresIn = () => 12_000;
    server.ephemeral('a', '');
    const a = await open('a');
    const [old] = server.open;
    while (calls.length < 2) {
      await env.advance(100);
    }
    if (late) {
      old.send('fanfare.reconnect', { reason: 'TOKEN_EXPIRED' });
    }
    await env.advance(60_000);
    assert.deepEqual(a.takeEvents(), gaps);
  }
});

test('frequent replacements do not postpone the renewal', async () => {
  const { env, server, calls, open } = setupTokens();
  const expiry = env.time + 3000;
  server.expiresIn = () => expiry - env.time;
  while (calls.length < 2 && env.time < expiry) {
    await open(`c${env.time}`);
  }
  assert.ok(env.time < expiry);
});

test('keeps using the old token while the renewal fails', async () => {
  const { env, server, calls, open } = setupTokens((n) => (n === 1 || n > 5 ? `t${n}` : assert.fail()));
  server.expiresIn = () => 10_000;
  const a = await open('a');
  await env.advance(7000);
  const b = await open('b');
  assert.deepEqual([b.status.state, env.lastRequest().headers.Authorization], ['open', 'Bearer t1']);
  await env.advance(1500);
  assert.deepEqual([calls.length, env.lastRequest().headers.Authorization, a.takeEvents()], [6, 'Bearer t6', []]);
});

test('an unchanging token or cookie is renewed a few times, and then stops the client', async () => {
  for (const token of [() => 'same', undefined]) {
    const { env, server, errors, open } = setup({ token, idleTimeout: Infinity });
    const expiry = env.time + 3_600_000;
    server.expiresIn = () => expiry - env.time;
    server.reject = () => env.time >= expiry && expired();
    const a = await open('a');
    await env.advance(expiry - env.time);
    assert.deepEqual(a.takeEvents(), []);
    server.open.forEach((connection) => connection.send('fanfare.reconnect', { reason: 'TOKEN_EXPIRED', retry_in_ms: 1000 }));
    await env.advance(60_000);
    assert.deepEqual(errors.map(({ reason }) => reason), ['TOKEN_EXPIRED']);
    assert.ok(env.requests.length < 15, `${env.requests.length} requests`);
  }
});

test('refreshes a rejected token, and stops if the new one is rejected too', async () => {
  for (const [accepted, state] of [['Bearer t2', 'open'], ['Bearer t3', 'ended']]) {
    const { server, calls, open } = setupTokens();
    server.reject = ({ headers }) => headers.Authorization !== accepted && expired();
    assert.deepEqual([(await open('a')).status.state, calls], [state, [false, true]]);
  }
});

test('after a revocation, waits for the retry time before asking for a token', async () => {
  const { env, server, calls, open } = setupTokens();
  const a = await open('a');
  server.reject = () => calls.length < 4 && expired({ retry_in_ms: 3000 });
  server.open[0].send('fanfare.reconnect', { reason: 'TOKEN_EXPIRED', retry_in_ms: 3000 });
  for (const n of [1, 2, 3]) {
    await env.settle();
    await env.fire('online');
    await env.advance(2999);
    assert.equal(calls.length, n);
    await env.advance(1);
  }
  assert.equal(a.status.state, 'open');
});

test('a null token stops the client with one error', async () => {
  const { env, server, client, errors, calls, subscribe, open } = setupTokens((n) => (n === 1 ? 't' : null));
  const a = await open('a');
  const rows = client.liveRows({ channel: 'b' }, { snapshot: () => new Promise(() => {}) });
  server.open[0].send('fanfare.reconnect', { reason: 'TOKEN_EXPIRED', retry_in_ms: 1000 });
  await env.settle();
  const publishError = client.publish({ channel: 'a' }).catch((error) => error);
  await env.advance(60_000);
  const late = subscribe('a');
  await env.fire('online');
  const reported = [await publishError, await client.publish({ channel: 'a' }).catch((error) => error), a.status.error, late.status.error, rows.state.error];
  assert.deepEqual(errors.map(({ reason }) => reason), ['UNAUTHENTICATED']);
  reported.forEach((error) => assert.equal(error, errors[0]));
  assert.deepEqual([calls.length, env.requests.length, env.pendingTimers], [2, 1, 0]);
});

test('retries a token callback that throws or hangs', async () => {
  const { env, calls, subscribe } = setupTokens((n) => (n === 1 ? assert.fail() : n === 2 ? new Promise(() => {}) : 't'));
  const a = subscribe('a');
  await env.advance(45_299);
  assert.deepEqual([calls.length, a.status.state], [2, 'waiting']);
  await env.advance(1);
  assert.equal(a.status.state, 'open');
});

test('ignores a token or URL that arrives after the last unsubscribe', async () => {
  for (const name of ['token', 'signUrl']) {
    let resolve;
    const { env, open } = setup({ [name]: () => new Promise((r) => (resolve = r)) });
    (await open('a')).close();
    await env.settle();
    resolve('/v1/events?stream=a/');
    await env.settle();
    assert.deepEqual([env.requests.length, env.pendingTimers], [0, 0]);
  }
});

test('signs a URL for each connection, and renews it', async () => {
  const requests = [];
  const signUrl = (request) => (requests.push(request) > 2 ? null : '/v1/events?stream=a%2f&signature=x~y');
  const { env, server, errors, open } = setup({ server: '/prefix', signUrl });
  server.expiresIn = () => 10_000;
  const a = await open('a', { join: 'hi', member: 'ann' });
  await env.advance(7000);
  assert.deepEqual(requests, [false, true].map((refresh) => ({ streams: [{ channel: 'a', scope: '', join: 'hi' }], refresh })));
  assert.equal(env.lastRequest(2).url.href, 'https://page.example/prefix/v1/events?stream=a%2f&signature=x~y&per_stream=true&heartbeat=event&event_ids=false&after.0=7-0');
  assert.deepEqual(a.takeEvents(), []);
  await env.advance(7000);
  assert.deepEqual([errors.length, server.open.length], [1, 0]);
});

test('does not cache a token that cannot be sent', async () => {
  const { env, open } = setupTokens((n) => (n === 1 ? '<html>\n</html>' : 't2'));
  const a = await open('a');
  assert.deepEqual([a.status.state, env.lastRequest(1).headers.Authorization], ['open', 'Bearer t2']);
});

test('retries a denied subscription once with a new token', async () => {
  for (const [granted, state] of [[true, 'open'], [false, 'ended']]) {
    const { env, server, calls, open } = setupTokens((n) => {
      if (n === 2 && granted) {
        server.refusals.clear();
      }
      return `t${n}`;
    });
    server.refusals.set('b', 'PERMISSION_DENIED');
    const a = await open('a');
    const b = await open('b');
    await env.advance(60_000);
    assert.deepEqual([b.status.state, calls, a.takeEvents()], [state, [false, true], []]);
  }
});

test('retries a denied publish or member list once with a new token', async () => {
  for (const start of [(client) => client.publish({ channel: 'b' }).catch(() => {}), (client) => client.presence({ channel: 'b' })]) {
    const { env, client, open } = setupTokens();
    await open('a');
    env.onrequest = (request) => request.respond(403, JSON.stringify({ code: 'permission_denied', reason: 'PERMISSION_DENIED' }));
    start(client);
    await env.advance(60_000);
    assert.deepEqual(env.requests.slice(1).map(({ headers }) => headers.Authorization), ['Bearer t1', 'Bearer t2']);
  }
});

test('limits the token requests that denied publishes cause, per stream', async () => {
  const { env, client, calls } = setupTokens();
  env.onrequest = (request) => request.respond(403, JSON.stringify({ code: 'permission_denied', reason: 'PERMISSION_DENIED' }));
  const publishEvery100ms = async (channel, count) => {
    for (let i = 0; i < count; i++) {
      await assert.rejects(client.publish({ channel }), { reason: 'PERMISSION_DENIED' });
      await env.advance(100);
    }
    return calls.length;
  };
  assert.deepEqual([await publishEvery100ms('a', 40), await publishEvery100ms('b', 10), await publishEvery100ms('a', 40)], [1, 2, 3]);
});

test('does not send the token with a signed URL', async () => {
  const signUrl = ({ streams: [{ channel }] }) => `https://other.example/v1/events?stream=${channel}/`;
  const { env, client, open } = setup({ token: () => 'secret', signUrl });
  await open('a');
  client.presence({ channel: 'a' });
  await env.advance(1000);
  client.publish({ channel: 'a' });
  await env.advance(1);
  assert.deepEqual(new Set(env.requests.map(({ url, headers }) => `${url.host}${url.pathname} ${headers.Authorization}`)),
    new Set(['other.example/v1/events undefined', 'other.example/v1/presence undefined', 'page.example/v1/publish Bearer secret']));
});

const signAll = (streams) => `/v1/events?${streams.map(({ channel }) => `stream=${channel}/`).join('&')}`;

test('a stream that signUrl refuses does not affect the others', async () => {
  let calls = 0;
  const signUrl = ({ streams }) => ++calls && streams.every(({ channel }) => !channel.endsWith('secret')) && signAll(streams);
  const { env, client, errors, open } = setup({ signUrl, idleTimeout: Infinity });
  const alone = await open('secret');
  const [a, forbidden, b] = await Promise.all([open('a'), open('secret'), open('b')]);
  const room = client.presence({ channel: 'secret' });
  await env.advance(1000);
  assert.deepEqual([a.status.state, b.status.state, errors], ['open', 'open', []]);
  assert.deepEqual([alone.status, forbidden.status, room.state].map(({ error }) => error.reason), Array(3).fill('PERMISSION_DENIED'));
  const settled = calls;
  await env.advance(60_000);
  assert.equal(calls, settled);
});

test('does not deliver the frames of a stream that was signed in the place of another', async () => {
  const { env, server, open } = setup({ signUrl: ({ streams }) => signAll(streams.reverse()) });
  server.publish('b', 'for b');
  const [a] = await Promise.all([open('a'), open('b')]);
  await env.advance(1);
  assert.match(a.status.error.message, /wrong stream/);
  assert.equal(a.position, undefined);
});
