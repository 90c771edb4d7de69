import assert from 'node:assert/strict';
import { test } from 'node:test';

import { reactive, watchSyncEffect } from 'vue';

import { Client, Position } from '../fanfare.js';
import { setup } from './fake-server.js';

const stream = { channel: 'a', scope: 's' };
const received = { stream, position: '1-1', sender: '', contentType: '', created: new Date(), ephemeral: false };

test('rejects what it would ignore', async () => {
  const { env, client } = setup();
  const f = () => {};
  const calls = [
    [/"url"/, () => new Client({ url: 'https://a.example' })],
    [/plain object/, () => client.subscribe(stream, f)],
    [/"start"/, () => client.subscribe(stream, { start: 'live' })],
    [/"onFrame"/, () => client.subscribe(stream, { onFrame: f })],
    [/"room"/, () => client.subscribe({ channel: 'a', room: 's' })],
    [/"onChange"/, () => client.liveQuery(stream, f, { onChange: f })],
    [/"onChange"/, () => client.liveRows(stream, { snapshot: f, onChange: f })],
    [/"info"/, () => client.presence(stream, { info: 'x' })],
    [/"onGap".* ongap/, () => client.subscribe(stream, { onGap: f })],
    [/AbortSignal/, () => client.subscribe(stream, AbortSignal.abort())],
    [/promise/, () => client.publish({ ...stream, json: Promise.resolve(1) })],
    [/"epoc"/, () => client.publish({ ...stream, expected: { sequence: 1, epoc: 1n } })],
    [/scope\?: string/, () => client.publish({ channel: 'a', scope: f })],
    [/scope\?: string/, () => client.publish({ channel: 'a', scope: NaN })],
    [/"data"/, () => client.publish({ ...stream, data: 'x' })],
    [/"idempotencyKey"/, () => client.publish(stream, { idempotencyKey: 'k' })],
    [/plain object/, () => client.publish({ ...stream, headers: new Headers() })],
    [/no payload/, () => client.publish({ ...received, ...stream })],
  ];
  for (const [message, call] of calls) {
    await assert.rejects(async () => call(), { name: 'TypeError', message });
  }
  await env.settle();
  assert.equal(env.requests.length, 0);
});

test('accepts undefined values, Vue proxies, larger stream names and a received frame with its payload', async () => {
  const { env, client } = setup();
  client.subscribe(reactive({ ...stream, title: 'x', after: undefined }), reactive({ later: undefined }));
  client.subscribe(stream, new AbortController());
  const props = { ...stream, onFrame() {}, onError() {} };
  client.subscribe(props, { onframe: props.onFrame });
  const { stream: origin, ...content } = received;
  const frame = { ...content, ...origin, payload: 'x', headers: {}, expected: Position.parse('1-1') };
  client.publish(reactive(frame)).catch(() => {});
  await env.settle();
  assert.deepEqual(env.requests.map(({ url }) => url.pathname).sort(), ['/v1/events', '/v1/publish']);
  client.close();
});

test('accepts an instance or a custom element as a stream, whatever it inherits', () => {
  class Room {
    channel = 'a';
    scope = 's';
    member = null;
    get onchange() {
      return null;
    }
    start() {}
    join() {}
  }
  const { client } = setup();
  client.subscribe(new Room());
  client.presence(new Room());
  client.liveQuery(new Room(), () => 1);
  client.close();
});

test("an effect that subscribes does not depend on the stream's other fields", () => {
  const { client } = setup();
  const room = reactive({ ...stream, unread: 0, last: null });
  let runs = 0;
  const stop = watchSyncEffect(() => {
    runs++;
    client.subscribe(room);
    client.presence(room);
    client.watch(room, () => {});
    client.liveQuery([room], () => 1);
    client.liveQuery(room, () => 1);
    client.liveRows(room, { snapshot: () => ({ rows: [], position: '0-0' }) });
  });
  room.unread++;
  room.last = 'hello';
  room.title = 'x';
  assert.equal(runs, 1);
  client.subscribe(room);
  stop();
  client.close();
});

test('warns of a failed subscription only if no callback would see the error', async () => {
  const { env, server, client } = setup();
  const forbidden = { channel: 'secret' };
  server.refusals.set('secret', 'PERMISSION_DENIED');
  client.subscribe(forbidden, { onerror() {} });
  client.subscribe(forbidden, { onstatus() {} });
  client.subscribe(stream).close();
  await env.advance(1_000);
  assert.deepEqual(env.warnings, []);
  client.subscribe(forbidden, { onframe() {} });
  client.subscribe(stream, { onframe() {} });
  await env.advance(60_000);
  client.close();
  assert.deepEqual(env.warnings.map(([, , error]) => error.reason), ['PERMISSION_DENIED']);
});

test('warns of a failed watch only if it has no onchange', async () => {
  const { env, server, client } = setup();
  server.refusals.set('secret', 'PERMISSION_DENIED');
  client.watch({ channel: 'secret' }, () => {}, { onchange() {} });
  client.watch({ channel: 'secret' }, () => {});
  client.watch(stream, () => {});
  await env.advance(60_000);
  client.close();
  assert.deepEqual(env.warnings.map(([, , error]) => error.reason), ['PERMISSION_DENIED']);
});
