import assert from 'node:assert/strict';
import { test } from 'node:test';

import { FakeBrowser } from './fake-browser.js';
import { setup } from './fake-server.js';
import { FakeWatch } from './fake-watch.js';

const reports = (env) => env.requests.flatMap(({ url }) => url.searchParams.getAll('reconnect'));

/** Advances the clock while the server sends heartbeats. */
async function run({ env, server }, seconds) {
  for (let i = 0; i < seconds; i++) {
    server.open.forEach((connection) => connection.started && connection.send('fanfare.heartbeat', { interval_ms: 15_000 }));
    await env.advance(1000);
  }
}

for (const [name, interrupt, want] of [
  ['a cut connection', ({ env }) => env.lastRequest().disconnect(), ['closed,100,0']],
  ['a silent connection', ({ env }) => env.advance(45_500), ['silent,45600,0']],
  ['a silence that ends by itself', ({ env }) => env.advance(29_750), ['silent,30000,0']],
  ['no slightly late heartbeat', ({ env }) => env.advance(17_000), []],
  ['an expired token', ({ server }) => server.open[0].send('fanfare.reconnect', { reason: 'TOKEN_EXPIRED', retry_in_ms: 900 }), ['token,1000,0']],
  ['no planned reconnect', ({ server }) => server.open[0].send('fanfare.reconnect', { reason: 'MAX_CALL_AGE' }), []],
  ['a change of the network', ({ env }) => env.fire('online'), ['offline,100,0']],
  [
    'the refusals after a planned reconnect',
    ({ env, server }) => {
      server.reject = () => env.requests.length < 4 && [503];
      server.open[0].send('fanfare.reconnect', { reason: 'DRAINING' });
    },
    ['refused,300,0', 'refused,700,0'],
  ],
  [
    'a connection that fails while the browser is offline',
    ({ env }) => {
      env.window.navigator = { onLine: false };
      return env.lastRequest().disconnect();
    },
    ['offline,100,0'],
  ],
  [
    'a freeze',
    async ({ env }) => {
      await env.fire('freeze', env.document);
      env.freeze(60_000);
      await env.fire('resume', env.document);
    },
    ['offline,60000,0'],
  ],
]) {
  test(`reports ${name}`, async () => {
    const fixture = setup({ token: () => 't' });
    await fixture.open('a');
    await interrupt(fixture);
    await run(fixture, 31);
    assert.deepEqual(reports(fixture.env), want);
    await fixture.open('b');
    assert.deepEqual(reports(fixture.env), want);
  });
}

test('a healthy page reports nothing', async () => {
  let tokens = 0;
  const fixture = setup({ token: () => `t${++tokens}` });
  const { env, server, open } = fixture;
  server.expiresIn = () => 10_000;
  const a = await open('a');
  const b = await open('b');
  await run(fixture, 30);
  a.close();
  server.seal('b');
  await env.settle();
  const expired = `Bearer t${tokens}`;
  server.reject = ({ headers }) => headers.Authorization === expired && [401, { reason: 'TOKEN_EXPIRED' }];
  assert.deepEqual([b.status.state, (await open('c')).status.state, tokens > 4, reports(env)], ['ended', 'open', true, []]);
});

test('reports a failing endpoint at first and on recovery, at a bounded rate', async () => {
  const fixture = setup();
  const { env, server, client, open } = fixture;
  let fails = () => false;
  client.liveQuery({ channel: 'a' }, () => new Response('[]', { status: fails() ? 500 : 200 }));
  const other = await open('b');
  let failures = 0;
  const fail = async (condition, seconds) => {
    fails = () => condition() && ++failures;
    server.publish('a');
    await run(fixture, seconds);
  };
  await fail(() => failures < 1, 10);
  assert.deepEqual(reports(env), [], 'one failure is no interruption');
  failures = 0;
  await fail(() => failures < 20, 120);
  assert.match(reports(env).join(' '), /^fetch,1000,2 fetch,\d{5},20$/);
  let calls = 0;
  for (let i = 0; i < 24; i++) {
    await fail(() => ++calls % 3 !== 0, 5);
  }
  assert.ok(reports(env).length > 2 && reports(env).length <= 2 + 120 / 30, reports(env).join(' '));
  assert.deepEqual(other.takeEvents(), []);
});

test('counts the fetches that fail during an outage, without blaming the endpoint', async () => {
  const fixture = setup();
  const { env, server, client } = fixture;
  let down = true;
  server.reject = () => down && [502];
  client.liveQuery({ channel: 'a' }, () => new Response('[]', { status: down ? 502 : 200 }));
  await env.advance(3000);
  down = false;
  await run(fixture, 60);
  assert.equal(reports(env).at(-1), 'refused,3100,3');
});

test('reports the interruption of a signed watch, and does without if the server is older', async () => {
  const { env, client } = setup({ signUrl: () => '/v1/watch?channel=c&prefix=&signature=x' });
  const map = client.liveMap({ channel: 'c', prefix: '' });
  await (await FakeWatch.accept(env)).request.disconnect();
  await env.advance(100);
  assert.equal(env.lastRequest(2).url.search, '?channel=c&prefix=&signature=x&heartbeat=event&reconnect=closed,100,0');
  await env.lastRequest().respond(400, { reason: 'INVALID_FIELD', field: 'reconnect' });
  await env.advance(200);
  await (await FakeWatch.accept(env)).sync();
  assert.deepEqual([map.state.status, reports(env).length], ['open', 1]);
});

test('reports a single fetch that hangs', async () => {
  const fixture = setup();
  let calls = 0;
  fixture.client.liveQuery({ channel: 'a' }, () => (++calls === 2 ? new Promise(() => {}) : new Response('[]')));
  await run(fixture, 5);
  fixture.server.publish('a');
  await run(fixture, 60);
  assert.deepEqual(reports(fixture.env), ['fetch,45000,1']);
});

for (const [name, silentMs, want] of [
  ['reports the silence that made the user reload, once', 22_000, [/^silent,22\d{3},0$/, /^$/]],
  ['reports nothing after the reload of a healthy page', 12_000, [/^$/]],
]) {
  test(name, async () => {
    const items = new Map();
    const sessionStorage = { getItem: (key) => items.get(key), setItem: items.set.bind(items), removeItem: items.delete.bind(items) };
    const load = async () => {
      const env = new FakeBrowser();
      Object.assign(env.window, { sessionStorage });
      await setup({}, env).open('a');
      return env;
    };
    let page = await load();
    await page.advance(silentMs);
    for (const pattern of want) {
      await page.fire('pagehide');
      page = await load();
      assert.match(reports(page).join(), pattern);
    }
  });
}
