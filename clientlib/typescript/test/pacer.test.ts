import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { test } from 'node:test';
import { setImmediate } from 'node:timers/promises';

import { Client } from '@fanfare/client';
import { Client as GrpcClient } from '@grpc/grpc-js';

import { FanfareError } from '../src/errors.js';
import { Pacer, type Turn } from '../src/pacer.js';
import { ackPublish, serve } from './grpc-server.js';
import { newClient, Server, waitUntil } from './server.js';

test("a burst that far exceeds the token's call quota is stored without a storm of retries", async (t) => {
  const server = new Server(t);
  const secret = server.path('secret');
  writeFileSync(secret, 'k'.repeat(32));
  await server.start('--jwt-secret-file', secret, '--quota-calls', '32');
  const token = execFileSync(process.env.FANFARE_BIN!, ['token', '--jwt-secret-file', secret, '--subject', 'ann', '--publish', 'c'], { encoding: 'utf8', env: {} });
  let attempts = 0;
  const client = new Client({ targets: server.address, timeout: 120_000, token: () => (attempts++, token) });
  t.after(() => client.close());
  // Two or three rounds of 256 attempts start before the first refusal arrives, so the burst must be much larger.
  const calls = 6000;
  await Promise.all(Array.from({ length: calls }, () => client.publish({ channel: 'c' })));
  assert.ok(attempts < 1.5 * calls, `${attempts} attempts`);
});

test('calls that time out behind failing connections report that failure', async (t) => {
  const server = await Server.start(t);
  server.suspend();
  const client = newClient(t, server.address, { connectTimeout: 50 });
  const errors = await Promise.all(Array.from({ length: 2000 }, () => client.publish({ channel: 'c' }, { timeout: 2000 }).catch((error) => error)));
  assert.ok(errors.some(({ code }) => code === 'UNAVAILABLE'));
  // A call that is connecting when it times out reports CANCELLED too, so only the message tells them apart.
  assert.equal(errors.filter(({ message }) => message.includes('waited to be sent')).length, 0);
});

test('the unsent calls of a canceled burst do not have an unknown outcome', async (t) => {
  const controller = new AbortController();
  const client = newClient(t, await serve(t, { publish: () => controller.abort() }));
  const errors = await Promise.all(Array.from({ length: 1000 }, () => client.publish({ channel: 'c' }, controller).catch((error) => error)));
  assert.ok(errors.filter(({ code }) => code === 'CANCELLED').length > 700);
});

test('stalled calls do not hold up others', async (t) => {
  let stalled = 0;
  const client = newClient(t, await serve(t, {
    publish: (call, done) => (call.request.frame!.channel === 'locked' ? stalled++ : ackPublish(call, done)),
  }, { 'grpc.max_concurrent_streams': 1000 }), { timeout: Infinity, attemptTimeout: Infinity });
  for (let i = 0; i < 300; i++) {
    client.publish({ channel: 'locked' }).catch(() => {});
  }
  await waitUntil('all are sent', () => stalled === 300);
  await client.publish({ channel: 'free' });
});

test('after a refusal, an attempt starts only when another ends or the delay has passed', async () => {
  let idle = 0;
  const pacer = new Pacer(setImmediate, () => idle++);
  const turns: Turn[] = [];
  const start = async () => turns.push(await pacer.wait(new AbortController().signal));
  await Promise.all([start(), start()]);
  turns.pop()!.end(new FanfareError('RESOURCE_EXHAUSTED', 'quota', { reason: 'LIMIT_REACHED', retryIn: 10 }));
  const [first, second] = [start(), start()];
  turns.pop()!.end(undefined);
  await first;
  assert.equal(turns.length, 1);
  await second;
  turns.forEach((turn) => turn.end(undefined));
  assert.equal(idle, 1);
});

for (const [refusals, expected] of [[10, 246], [256, 32]] as const) {
  test(`after ${refusals} refusals of a burst, the pacer starts ${expected} attempts at a time`, async () => {
    const pacer = new Pacer(() => new Promise(() => {}), () => {});
    const { signal } = new AbortController();
    const turns: Turn[] = [];
    for (let i = 0; i < 1000; i++) {
      void Promise.resolve(pacer.wait(signal)).then((turn) => turns.push(turn));
    }
    await setImmediate();
    const refusal = new FanfareError('RESOURCE_EXHAUSTED', 'quota', { reason: 'LIMIT_REACHED', retryIn: 1 });
    turns.splice(0).forEach((turn, i) => turn.end(i < refusals ? refusal : undefined));
    await waitUntil('the delay has passed', () => turns.length > 0);
    assert.equal(turns.length, expected);
  });
}

for (const refusals of [0, 300]) {
  test(`the pacer keeps up with 100 calls in each iteration of the event loop, after ${refusals} refusals`, async () => {
    const pacer = new Pacer(setImmediate, () => {});
    const { signal } = new AbortController();
    await pacer.wait(signal); // stays in flight, because a client discards an idle pacer
    for (let i = 0; i < refusals; i++) {
      (await pacer.wait(signal)).end(new FanfareError('RESOURCE_EXHAUSTED', 'quota', { reason: 'LIMIT_REACHED', retryIn: 1 }));
    }
    (await pacer.wait(signal)).end(undefined); // waits for the last refusal's delay

    const turns: Turn[] = [];
    let waiting = 0;
    for (let round = 0; round < 100; round++) {
      turns.splice(0).forEach((turn) => turn.end(undefined));
      for (let i = 0; i < 100; i++, waiting++) {
        void Promise.resolve(pacer.wait(signal)).then((turn) => {
          waiting--;
          turn.sent();
          turns.push(turn);
        });
      }
      await setImmediate();
    }
    assert.ok(waiting <= 100, `${waiting} calls are waiting`);
  });
}

test('a client starts 250 calls in each iteration of the event loop, although none has ended', async (t) => {
  const { mock } = t.mock.method(GrpcClient.prototype, 'makeUnaryRequest');
  const client = newClient(t, await serve(t, { publish: () => {} }));
  const publish = () => void client.publish({ channel: 'c' }).catch(() => {});
  publish();
  await waitUntil('the client is connected', () => mock.callCount() === 1);
  for (let round = 0; round < 10; round++) {
    Array.from({ length: 250 }, publish);
    await setImmediate();
  }
  assert.ok(mock.callCount() > 2000, `${mock.callCount()} calls have started`);
});
