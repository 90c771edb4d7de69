import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Position } from '../fanfare.js';
import { seededRandom, setup } from './fake-server.js';

const seeds = process.env.FANFARE_LONG ? 1000 : 40;
const sequenceOf = (position) => Number(Position.parse(position).sequence);

// Interleaves the application, publishers and a slow, unreliable network at random. Every
// subscription must see each durable frame once and in order, except those that a gap covers.
async function run(seed) {
  const random = seededRandom(Math.imul(seed, 0x9e3779b1));
  const pick = (list) => list[random(list.length || 1)];
  const { env, server, client, errors } = setup({ token: async () => 't', idleTimeout: Infinity });
  env.random = () => random(1000) / 1000;
  server.manual = true;
  server.expiresIn = () => 3000;
  const channels = ['a', 'b', 'c'];
  const followers = [];

  const subscribe = () => {
    const channel = pick(channels);
    const stream = server.stream(channel);
    const start = pick([{}, { from: 'live' }, { last: 2 }, { after: server.position(channel, random(stream.frames.length + 1)) }]);
    const follower = { channel, sequence: start.after && sequenceOf(start.after) };
    followers.push(follower);
    follower.subscription = client.subscribe({ channel }, {
      ...start,
      onsubscribed: (_, { position }) => (follower.sequence ??= sequenceOf(position)),
      onframe: ({ position }) => assert.equal(follower.done ? 'no frame' : position, server.position(channel, ++follower.sequence)),
      ongap({ reason, resumeAfter }) {
        assert.equal(reason, 'TRIMMED');
        assert.ok(sequenceOf(resumeAfter) > follower.sequence, 'the gap skips nothing');
        follower.sequence = sequenceOf(resumeAfter);
      },
      onclosed() {
        assert.equal(follower.sequence, stream.frames.length);
        follower.done = true;
      },
      onstatus: ({ error }) => assert.doesNotMatch(error?.message ?? '', /received|ahead/),
      onerror: assert.ifError,
    });
  };
  const unsubscribe = (follower) => {
    follower?.subscription.close();
    Object.assign(follower ?? {}, { done: true });
  };
  const deliver = (connection, limit) => (connection.started ? connection.deliver(limit) : connection.start());
  const withConnection = (f) => server.open.length > 0 && f(pick(server.open));
  const actions = [
    [4, subscribe],
    [2, () => unsubscribe(pick(followers.filter(({ done }) => !done)))],
    [14, () => server.publish(pick(channels))],
    [24, () => withConnection((connection) => deliver(connection, 1 + random(12)))],
    [6, () => env.advance(random(1000))],
    [1, () => withConnection(({ request, started }) => (started ? request.disconnect() : request.fail()))],
    [1, () => server.emit(pick(channels), 'fanfare.error', { reason: 'UNAVAILABLE', message: 'unavailable' })],
    [1, () => server.stream(pick(channels)).epoch++],
    [2, (stream = server.stream(pick(channels))) => (stream.trimmed = Math.max(stream.trimmed, stream.frames.length - random(3)))],
    [1, () => env.fire(pick(['pagehide', 'pageshow', 'pageshow', 'pageshow', 'online']))],
    [1, (i = random(channels.length)) => server.seal(channels.splice(i, 1, `${channels[i]}'`)[0])],
  ].flatMap(([weight, action]) => Array(weight).fill(action));

  for (let step = 0; step < 300; step++) {
    const result = pick(actions)();
    if (result instanceof Promise || random(3) > 0) {
      await result;
      await env.settle();
    }
  }

  server.expiresIn = undefined;
  await env.fire('pageshow');
  for (let round = 0; round < 12; round++) {
    [1, 2].forEach(() => server.open.forEach((connection) => deliver(connection)));
    await env.advance(5000);
  }
  assert.deepEqual([...env.reportedErrors, ...errors], []);
  const active = followers.filter(({ done }) => !done);
  for (const { channel, sequence, subscription } of active) {
    assert.deepEqual([subscription.status.state, sequence, server.stream(channel).sealed], ['open', server.stream(channel).frames.length, false]);
  }
  assert.ok(server.peak <= 2, `${server.peak} connections`);
  assert.equal(server.open.length, Math.min(1, active.length));
  active.forEach(unsubscribe);
  await env.settle();
  assert.deepEqual([server.open.length, env.pendingTimers], [0, 0]);
}

test('delivers exactly once over at most two connections, whatever the interleaving', async () => {
  for (let seed = 1; seed <= seeds; seed++) {
    await run(seed).catch((cause) => {
      throw new Error(`seed ${seed}: ${cause.message}`, { cause });
    });
  }
});
