import assert from 'node:assert/strict';
import { test } from 'node:test';

import { FanfareError, type Code } from '../src/errors.js';
import { GapReason } from '../src/gen/fanfare/v1/fanfare_pb.js';
import { Position } from '../src/position.js';
import type { Start } from '../src/subscription.js';
import { collect, caughtUp, closed, ScriptedServer, frames, gap, notice, heartbeat, subscribed, summarize } from './scripted-server.js';

// Positions are written EPOCH-SEQUENCE, so '7-2' is frame 2 in epoch 7. Each array passed to
// ScriptedServer holds the responses to one call. The most common responses are built by
// subscribed(resumeAfter, head, resumed) and gap(requested, resumeAfter, reason).

const disconnected = new FanfareError('UNAVAILABLE', 'the connection is lost');

test('resumes after the last frame', async () => {
  const server = new ScriptedServer(
    [subscribed('7-0', '7-2'), frames('7-1', '7-2'), disconnected],
    [subscribed('7-2', '7-3', true), frames('7-3'), closed('7-3')],
  );
  assert.deepEqual(await collect(server.subscribe()), [
    'subscribed after 7-0', '7-1', '7-2', 'interrupted UNAVAILABLE',
    'subscribed after 7-2, resumed', '7-3', 'closed at 7-3',
  ]);
  assert.deepEqual(server.starts, ['oldest true', 'after 7-2']);
});

test('repeats the original start option if the call fails before Subscribed', async () => {
  const server = new ScriptedServer([disconnected], [disconnected], [subscribed('7-4'), closed('7-4')]);
  await collect(server.subscribe({ start: { last: 3 } }));
  assert.deepEqual(server.starts, ['last 3', 'last 3', 'last 3']);
});

test('frames() warns while it cannot connect', async (t) => {
  const warn = t.mock.method(console, 'warn', () => {});
  const failures = (n: number) => Array.from({ length: n }, () => [disconnected]);
  const server = new ScriptedServer(...failures(5), [subscribed('7-0'), disconnected], ...failures(1), [subscribed('7-0', '7-0', true), closed('7-0')]);
  await collect(server.subscribe().frames());
  assert.deepEqual(warn.mock.calls.map((call) => call.arguments[3]), [1, 2, 4, 1]);
});

test('a live subscription resumes from its initial position', async () => {
  const server = new ScriptedServer([subscribed('7-4'), disconnected], [subscribed('7-4', '7-5', true), frames('7-5'), closed('7-5')]);
  await collect(server.subscribe({ start: 'live' }));
  assert.deepEqual(server.starts, ['live true', 'after 7-4']);
});

// The Subscribed notice must not advance the position. Otherwise, if the connection failed
// before the gap notice arrived, the client would resume without ever reporting the gap.
test('keeps its position until the gap arrives', async () => {
  const server = new ScriptedServer(
    [subscribed('9-4'), disconnected],
    [subscribed('9-4'), gap('7-2', '9-4', GapReason.EPOCH_CHANGED), closed('9-4')],
  );
  const subscription = server.subscribe({ start: { after: '7-2' } });
  assert.equal(String(subscription.position), '7-2');
  assert.deepEqual(await collect(subscription), [
    'subscribed after 7-2', 'interrupted UNAVAILABLE', 'subscribed after 7-2', 'gap EPOCH_CHANGED 7-2 9-4', 'closed at 9-4',
  ]);
  assert.deepEqual(server.starts, ['after 7-2', 'after 7-2']);
});

test('the position advances as each frame is yielded', async () => {
  const server = new ScriptedServer([subscribed('7-0'), frames('7-1', '7-2', '7-3'), 'wait']);
  const subscription = server.subscribe();
  assert.equal(subscription.position, undefined);
  for (const position of ['7-0', '7-1', '7-2']) {
    await subscription.next();
    assert.equal(String(subscription.position), position);
  }
  await subscription.close();
  assert.equal(String(subscription.position), '7-2');
});

test('positions above 2^53 keep their precision', async () => {
  const epoch = (1n << 63n) - 1n;
  const server = new ScriptedServer(
    [subscribed(`${epoch}-9007199254740991`), frames(`${epoch}-9007199254740992`, `${epoch}-9007199254740993`), disconnected],
    [subscribed(`${epoch}-9007199254740993`, undefined, true), frames(`${epoch}-9007199254740994`), closed(`${epoch}-9007199254740994`)],
  );
  const got = await collect(server.subscribe());
  assert.deepEqual(got.slice(1, 3), [`${epoch}-9007199254740992`, `${epoch}-9007199254740993`]);
  assert.deepEqual(server.starts, ['oldest true', `after ${epoch}-9007199254740993`]);
});

test('accepts an epoch change with a contiguous sequence', async () => {
  const server = new ScriptedServer([subscribed('7-0'), frames('7-1', '8-2', '8-3'), closed('8-3')]);
  assert.deepEqual(await collect(server.subscribe()), ['subscribed after 7-0', '7-1', '8-2', '8-3', 'closed at 8-3']);
});

test('drops duplicate frames', async () => {
  const server = new ScriptedServer([subscribed('7-0'), frames('7-1', '7-2'), frames('7-2', '7-1', '7-3'), closed('7-3')]);
  assert.deepEqual(await collect(server.subscribe()), ['subscribed after 7-0', '7-1', '7-2', '7-3', 'closed at 7-3']);
});

for (const [name, invalidResponse] of [
  ['a frame is missing', frames('7-3')],
  ['the sequence restarts without a gap notice', frames('8-1')],
  ['the replay ends too early', caughtUp('7-2')],
  ['the stream is closed too early', closed('7-2')],
  ['a heartbeat is ahead of the last frame', heartbeat('7-2')],
  // A database restart changes the epoch but keeps the sequence.
  ['the replay ends too early, in another epoch', caughtUp('8-2')],
  ['the stream is closed too early, in another epoch', closed('8-2')],
] as const) {
  test(`resumes after the last valid frame when ${name}`, async () => {
    const server = new ScriptedServer(
      [subscribed('7-0'), frames('7-1'), invalidResponse],
      [subscribed('7-1', '7-3', true), frames('7-2', '7-3'), closed('7-3')],
    );
    assert.deepEqual(await collect(server.subscribe()), [
      'subscribed after 7-0', '7-1', 'interrupted DATA_LOSS', 'subscribed after 7-1, resumed', '7-2', '7-3', 'closed at 7-3',
    ]);
    assert.deepEqual(server.starts, ['oldest true', 'after 7-1']);
  });
}

// If the server could not resume (resumed=false), it must send a gap before any frame.
// Frame 9-3 only appears to follow 7-2: it belongs to another epoch.
test('rejects frames that arrive before an expected gap', async () => {
  const server = new ScriptedServer(
    [subscribed('7-2', '9-4'), frames('9-3')],
    [subscribed('7-2', '9-4'), gap('7-2', '9-0', GapReason.EPOCH_CHANGED), frames('9-1'), closed('9-1')],
  );
  assert.deepEqual(await collect(server.subscribe({ start: { after: '7-2' } })), [
    'subscribed after 7-2', 'interrupted DATA_LOSS',
    'subscribed after 7-2', 'gap EPOCH_CHANGED 7-2 9-0', '9-1', 'closed at 9-1',
  ]);
  assert.deepEqual(server.starts, ['after 7-2', 'after 7-2']);
});

test('fails after five consecutive sequence errors', async () => {
  const faultyCall = [subscribed('7-0', '7-2', true), frames('7-2')];
  const server = new ScriptedServer(faultyCall, faultyCall, faultyCall, faultyCall, faultyCall);
  await assert.rejects(collect(server.subscribe()), { code: 'DATA_LOSS' });
  assert.equal(server.requests.length, 5);
});

test('rejects a frame before Subscribed', async () => {
  const server = new ScriptedServer([frames('7-1')], [subscribed('7-0'), frames('7-1'), closed('7-1')]);
  assert.deepEqual(await collect(server.subscribe()), ['interrupted DATA_LOSS', 'subscribed after 7-0', '7-1', 'closed at 7-1']);
});

test('a TRIMMED gap advances the position', async () => {
  const server = new ScriptedServer(
    [subscribed('7-5'), gap('7-2', '7-5', GapReason.TRIMMED), frames('7-6', 'ephemeral'), gap('7-6', '7-6', GapReason.EPHEMERAL_MAYBE_MISSED), frames('7-7'), closed('7-7')],
  );
  assert.deepEqual(await collect(server.subscribe({ start: { after: '7-2' } })), [
    'subscribed after 7-2', 'gap TRIMMED 7-2 7-5', '7-6', 'ephemeral', 'gap EPHEMERAL_MAYBE_MISSED 7-6 7-6', '7-7', 'closed at 7-7',
  ]);
});

// Here the gap carries the stream's head (7-3) while frames 7-2 and 7-3 are still
// undelivered. Advancing to the gap's position would skip those frames.
test('an EPHEMERAL_MAYBE_MISSED gap does not advance the position', async () => {
  const server = new ScriptedServer(
    [subscribed('7-0', '7-3'), frames('7-1'), gap('7-1', '7-3', GapReason.EPHEMERAL_MAYBE_MISSED), frames('7-2', '7-3'), disconnected],
    [subscribed('7-3', '7-3', true), closed('7-3')],
  );
  assert.deepEqual(await collect(server.subscribe()), [
    'subscribed after 7-0', '7-1', 'gap EPHEMERAL_MAYBE_MISSED 7-1 7-1', '7-2', '7-3', 'interrupted UNAVAILABLE',
    // The earlier gap showed that the stream carries ephemeral frames.
    'subscribed after 7-3, resumed', 'gap EPHEMERAL_MAYBE_MISSED 7-3 7-3', 'closed at 7-3',
  ]);
});

test('maps an unknown gap reason to UNSPECIFIED', async () => {
  const server = new ScriptedServer([subscribed('7-5'), gap('7-2', '7-5', 99), frames('7-6'), closed('7-6')]);
  assert.deepEqual((await collect(server.subscribe({ start: { after: '7-2' } })))[1], 'gap UNSPECIFIED 7-2 7-5');
});

test('reports an EPHEMERAL_MAYBE_MISSED gap after each reconnect', async () => {
  const server = new ScriptedServer(
    [subscribed('7-0'), frames('7-1', 'ephemeral'), disconnected],
    [disconnected],
    [subscribed('7-1', '7-1', true), disconnected],
    [subscribed('7-1', '7-1', true), closed('7-1')],
  );
  assert.deepEqual(await collect(server.subscribe()), [
    'subscribed after 7-0', '7-1', 'ephemeral', 'interrupted UNAVAILABLE', 'interrupted UNAVAILABLE',
    'subscribed after 7-1, resumed', 'gap EPHEMERAL_MAYBE_MISSED 7-1 7-1', 'interrupted UNAVAILABLE',
    'subscribed after 7-1, resumed', 'gap EPHEMERAL_MAYBE_MISSED 7-1 7-1', 'closed at 7-1',
  ]);
});

test('heartbeats and unknown responses yield no event', async () => {
  const heartbeat = notice({ case: 'heartbeat', value: {} });
  const server = new ScriptedServer([subscribed('7-0'), heartbeat, frames(), notice({ case: 'status', value: { listening: false } }), closed('7-0')]);
  assert.deepEqual(await collect(server.subscribe()), ['subscribed after 7-0', 'not listening', 'closed at 7-0']);
});

test('resumes after an unexpected OK status', async () => {
  const server = new ScriptedServer([subscribed('7-0')], [subscribed('7-0', '7-0', true), closed('7-0')]);
  assert.equal((await collect(server.subscribe()))[1], 'interrupted UNAVAILABLE');
});

test('honors the retry delay from the status or the Reconnect notice', async () => {
  const reconnect = notice({ case: 'reconnect', value: { retryIn: { seconds: 0n, nanos: 30_000_000 } } });
  const server = new ScriptedServer(
    [subscribed('7-0'), new FanfareError('UNAVAILABLE', '', { reason: 'DRAINING', retryIn: 20 })],
    [subscribed('7-0'), reconnect, disconnected],
    [subscribed('7-0'), disconnected],
    [subscribed('7-0'), closed('7-0')],
  );
  const delays: number[] = [];
  const startedAt = performance.now();
  for await (const event of server.subscribe()) {
    if (event.type === 'interrupted') {
      delays.push(event.retryIn);
    }
  }
  assert.deepEqual(delays, [20, 30, 0]);
  assert.ok(performance.now() - startedAt >= 45, 'must wait for the reported delays'); // timers may be a millisecond early
});

for (const code of ['INVALID_ARGUMENT', 'NOT_FOUND', 'ALREADY_EXISTS', 'PERMISSION_DENIED', 'UNAUTHENTICATED', 'FAILED_PRECONDITION', 'UNIMPLEMENTED'] satisfies Code[]) {
  test(`${code} is permanent`, async () => {
    const server = new ScriptedServer([new FanfareError(code, 'injected error')]);
    const subscription = server.subscribe();
    await assert.rejects(subscription.next(), { name: 'FanfareError', code });
    assert.deepEqual(await subscription.next(), { done: true, value: undefined });
    assert.equal(server.requests.length, 1);
  });
}

test('LIMIT_REACHED is permanent only without a retry delay', async () => {
  const server = new ScriptedServer(
    [new FanfareError('RESOURCE_EXHAUSTED', '', { reason: 'LIMIT_REACHED', retryIn: 1 })],
    [new FanfareError('RESOURCE_EXHAUSTED', '', { reason: 'LIMIT_REACHED' })],
  );
  const subscription = server.subscribe();
  assert.equal(summarize((await subscription.next()).value!), 'interrupted RESOURCE_EXHAUSTED LIMIT_REACHED');
  await assert.rejects(subscription.next(), { reason: 'LIMIT_REACHED' });
});

test('other RESOURCE_EXHAUSTED errors are retried', async () => {
  for (const reason of ['SLOW_SUBSCRIBER', '']) {
    const server = new ScriptedServer(
      [subscribed('7-0'), frames('7-1'), new FanfareError('RESOURCE_EXHAUSTED', '', { reason })],
      [subscribed('7-1', '7-1', true), closed('7-1')],
    );
    assert.deepEqual((await collect(server.subscribe())).slice(2), [
      `interrupted RESOURCE_EXHAUSTED ${reason}`.trimEnd(), 'subscribed after 7-1, resumed', 'closed at 7-1',
    ]);
  }
});

test('TOKEN_EXPIRED is permanent only if the token cannot be refreshed', async () => {
  const expiredError = new FanfareError('UNAUTHENTICATED', '', { reason: 'TOKEN_EXPIRED' });
  const server = new ScriptedServer([subscribed('7-0'), expiredError], [subscribed('7-0', '7-0', true), expiredError]);
  let refreshesLeft = 1;
  server.tryRefresh = () => refreshesLeft-- > 0;
  const subscription = server.subscribe();
  await subscription.next();
  assert.equal(summarize((await subscription.next()).value!), 'interrupted UNAUTHENTICATED TOKEN_EXPIRED');
  await subscription.next();
  await assert.rejects(subscription.next(), { reason: 'TOKEN_EXPIRED' });
});

for (const [method, end] of [
  ['close', (subscription: ReturnType<ScriptedServer['subscribe']>, _: AbortController) => subscription.close()],
  ['abort', (_: ReturnType<ScriptedServer['subscribe']>, controller: AbortController) => controller.abort()],
] as const) {
  test(`${method} resolves a pending next() and cancels the call`, async () => {
    const server = new ScriptedServer([subscribed('7-0'), 'wait']);
    const controller = new AbortController();
    const subscription = server.subscribe({ signal: controller.signal });
    await subscription.next();
    const pending = subscription.next();
    await end(subscription, controller);
    assert.deepEqual(await pending, { done: true, value: undefined });
    assert.ok(server.signals[0]!.aborted);
  });

  test(`${method} interrupts the backoff`, async () => {
    const server = new ScriptedServer([new FanfareError('UNAVAILABLE', '', { retryIn: 3_600_000 })]);
    const controller = new AbortController();
    const subscription = server.subscribe({ signal: controller.signal });
    await subscription.next();
    const pending = subscription.next();
    await end(subscription, controller);
    assert.deepEqual(await pending, { done: true, value: undefined });
    assert.equal(server.requests.length, 1);
  });

  test(`${method} discards buffered frames`, async () => {
    const server = new ScriptedServer([subscribed('7-0'), frames('7-1', '7-2'), 'wait']);
    const controller = new AbortController();
    const subscription = server.subscribe({ signal: controller.signal });
    await subscription.next();
    await subscription.next();
    await end(subscription, controller);
    assert.deepEqual(await subscription.next(), { done: true, value: undefined });
    assert.equal(String(subscription.position), '7-1');
  });
}

test('makes no call if aborted or closed before the first iteration', async () => {
  const server = new ScriptedServer();
  assert.deepEqual(await collect(server.subscribe({ signal: AbortSignal.abort() })), []);
  const subscription = server.subscribe();
  await subscription.close();
  assert.deepEqual(await collect(subscription), []);
  assert.equal(server.requests.length, 0);
});

test('breaking out of the loop cancels the call', async () => {
  const server = new ScriptedServer([subscribed('7-0'), frames('7-1', '7-2'), 'wait']);
  for await (const event of server.subscribe()) {
    if (event.type === 'frame') {
      break;
    }
  }
  assert.ok(server.signals[0]!.aborted);
});

test('reads responses only on demand', async () => {
  const server = new ScriptedServer([subscribed('7-0'), frames('7-1'), frames('7-2'), frames('7-3'), 'wait']);
  const subscription = server.subscribe();
  await subscription.next();
  await subscription.next();
  assert.equal(server.responsesRead, 2);
  await subscription.close();
});

test('rejects a malformed start position', () => {
  assert.throws(() => new ScriptedServer().subscribe({ start: { after: '7' } }), SyntaxError);
});

test('rejects an invalid start with a descriptive error', () => {
  for (const start of ['newest', {}, { after: undefined }, { after: null }, new Position(7n, 1n)] as unknown[] as Start[]) {
    assert.throws(() => new ScriptedServer().subscribe({ start }), { name: 'TypeError', message: /^start must be 'oldest'/ }, String(start));
  }
});

test('rejects an unencodable scope without making a call', async () => {
  const server = new ScriptedServer();
  await assert.rejects(server.subscribe({ scope: 's\ud800' }).next(), { code: 'INVALID_ARGUMENT', field: 'scope' });
  assert.deepEqual(server.starts, []);
});
