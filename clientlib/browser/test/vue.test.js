import assert from 'node:assert/strict';
import { test } from 'node:test';
import { reactive, readonly, ref } from 'vue';

import { EventStreamParser, FanfareError, Position } from '../fanfare.js';
import { setup } from './fake-server.js';

for (const [name, wrap] of Object.entries({ ref: (value) => ref(value).value, reactive, readonly })) {
  test(`a client and its handles work inside Vue's ${name}`, async () => {
    const { env, client: original } = setup();
    const [client, stream] = [wrap(original), wrap({ channel: 'a' })];
    const subscription = wrap(client.subscribe(stream));
    const query = wrap(client.liveQuery(stream, () => ({ count: 1 })));
    const table = wrap(client.liveRows(stream, { snapshot: () => ({ rows: [{ id: 1 }], position: '7-0' }) }));
    const room = wrap(client.presence(stream));
    await env.settle();
    await env.requests.find(({ url }) => url.pathname === '/v1/presence').respond(200, { members: [{ name: 'ann' }], position: '7-0' });
    room.update('here');
    await query.refetch();
    await env.advance(1000);
    assert.deepEqual([client.status.state, subscription.status.state, subscription.position], ['open', 'open', '7-0']);
    assert.deepEqual([query.state.data.count, table.state.rows[0].id, room.state.members[0].name], [1, 1, 'ann']);
    [subscription, query, table, room, client].forEach((handle) => handle.close());
    assert.equal(client.status.state, 'ended');
  });

  test(`frames, positions and errors work inside Vue's ${name}`, async () => {
    const { env, server, open } = setup();
    const frames = [];
    await open('a', { onframe: (frame) => frames.push(frame) });
    server.publish('a', '1');
    await env.settle();
    const [frame] = wrap(frames);
    assert.deepEqual([frame.text, frame.json(), [...frame.payload]], ['1', 1, [49]]);
    assert.equal(wrap(Position.parse(frame.position)).text, '7-1');
    assert.equal(wrap(new FanfareError('', { status: 403 })).final, true);
  });

  test(`a parser works inside Vue's ${name}`, () => {
    const events = [];
    wrap(new EventStreamParser({ event: ({ data }) => events.push(data) })).push(new TextEncoder().encode('data: a\n\n'));
    assert.deepEqual(events, ['a']);
  });
}
