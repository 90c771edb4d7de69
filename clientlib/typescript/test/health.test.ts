import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Client, credentials, status } from '@grpc/grpc-js';

import { isStable, StalledCalls } from '../src/health.js';
import { serve, type Handlers } from './grpc-server.js';
import { waitUntil } from './server.js';

const checks: [string, NonNullable<Handlers['check']>, boolean][] = [
  ['SERVING', (_, done) => done(null, Buffer.from([0x08, 1])), true],
  ['SERVING after an unknown field', (_, done) => done(null, Buffer.from([0x10, 2, 0x08, 1])), true],
  ['NOT_SERVING', (_, done) => done(null, Buffer.from([0x08, 2])), false],
  ['an empty response', (_, done) => done(null, Buffer.alloc(0)), false],
  ['a malformed response', (_, done) => done(null, Buffer.from([0x08])), false],
  ['NOT_FOUND', (_, done) => done({ code: status.NOT_FOUND }), false],
  ['no response', () => {}, false],
];
for (const [name, check, want] of checks) {
  test(`isStable returns ${want} for ${name}`, async (t) => {
    const client = new Client(await serve(t, { check }), credentials.createInsecure(), { 'grpc.enable_http_proxy': 0 });
    t.after(() => client.close());
    await new Promise((resolve) => client.waitForReady(Infinity, resolve));
    assert.equal(await isStable(client, new AbortController().signal), want);
  });
}

test('stalled calls share one sequence of checks, whose delay doubles up to the limit', async (t) => {
  const realSetTimeout = setTimeout;
  const delays: number[] = [];
  t.mock.method(Math, 'random', () => 0);
  t.mock.method(globalThis, 'setTimeout', (callback: () => void, delay: number) => {
    delays.push(delay);
    return realSetTimeout(callback, 0);
  });
  const calls = new StalledCalls(async () => (delays.length === 6 ? 'b' : undefined));
  const moves = [1, 2, 3].map(() => new Promise((resolve) => calls.add(resolve)));
  assert.deepEqual(await Promise.all(moves), ['b', 'b', 'b']);
  assert.deepEqual(delays, [2_000, 4_000, 8_000, 16_000, 20_000, 20_000]);
});

test('the result of a canceled check moves no call', async () => {
  const pending: { signal: AbortSignal; resolve: (destination: string) => void }[] = [];
  const calls = new StalledCalls<string>((signal) => new Promise((resolve) => pending.push({ signal, resolve })), { first: 1, max: 1 });
  const moves: string[] = [];
  const move = (destination: string) => moves.push(destination);
  calls.add(move);
  await waitUntil('the first check', () => pending.length === 1);
  calls.delete(move);
  assert.ok(pending[0]!.signal.aborted);
  calls.add(move);
  pending[0]!.resolve('outdated');
  await waitUntil('the second check', () => pending.length === 2);
  pending[1]!.resolve('current');
  await waitUntil('the call moves', () => moves.length > 0);
  assert.deepEqual(moves, ['current']);
});
