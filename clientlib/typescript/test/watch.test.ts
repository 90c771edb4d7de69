import { create } from '@bufbuild/protobuf';
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate } from 'node:timers/promises';

import { WatchResponseSchema } from '../src/gen/fanfare/v1/fanfare_pb.js';
import { watch, type WatchOptions } from '../src/watch.js';
import { newClient, Server } from './server.js';

test('a slow loop gets merged changes, and leaving it ends the call', async () => {
  const message = new Uint8Array(1000);
  const frame = (scope: string, sequence: bigint) => ({ scope, frame: { position: { epoch: 1n, sequence }, payload: message.subarray(0, 1) } });
  let callSignal: AbortSignal | undefined;
  const updates = watch({ channel: 'c', prefix: '' }, new AbortController(), {
    async *open(_, signal) {
      callSignal = signal;
      yield create(WatchResponseSchema, { changes: [frame('a', 1n), frame('b', 1n)], notice: { case: 'synced', value: {} } });
      await setImmediate();
      for (const change of [frame('a', 2n), frame('brief', 1n), frame('a', 3n), { scope: 'brief' }, { scope: 'b' }]) {
        yield create(WatchResponseSchema, { changes: [change] });
      }
      await new Promise(() => {});
    },
    tryRefresh: () => false,
    backoff: undefined,
    clientClosed: new AbortController().signal,
  });
  await updates.next();
  await setImmediate();
  const { entries, changed, removed } = (await updates.next()).value!;
  assert.deepEqual([changed, removed, entries.size, entries.get('a')?.position.sequence], [['a'], ['b'], 1, 3n]);
  assert.equal(entries.get('a')?.payload.buffer.byteLength, 1);
  await updates.return();
  assert.ok(callSignal?.aborted);
});

test('a signal or closing the client ends a waiting watch', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const controller = new AbortController();
  for (const [signal, end] of [[controller.signal, () => controller.abort()], [undefined, () => client.close()]] as const) {
    const updates = client.watch({ channel: 'c', prefix: '', signal });
    await updates.next();
    const waiting = updates.next();
    await end();
    assert.equal((await waiting).done, true);
  }
});

test('a watch without a prefix is refused', (t) => {
  const client = newClient(t, '127.0.0.1:1');
  for (const options of [{ channel: 'c' }, { channel: 'c', prefix: '', scope: 'a/' }]) {
    assert.throws(() => client.watch(options as WatchOptions), { reason: 'INVALID_FIELD' });
  }
});
