import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { test, type TestContext } from 'node:test';

import { create } from '@bufbuild/protobuf';
import { Client, FanfareError, OutOfOrderError, Position, type Publisher } from '@fanfare/client';
import { ErrorReason, GetStreamRequestSchema, PublishPipelineResponseSchema, type GetStreamResponse, type PublishPipelineRequest } from '@fanfare/client/protocol';
import { status } from '@grpc/grpc-js';

import { serve } from './grpc-server.js';
import { Proxy } from './proxy.js';
import { call, newClient, Server, waitUntil } from './server.js';

/** The sequence of the stream's newest frame. */
async function headSequence(t: TestContext, server: Server): Promise<bigint> {
  try {
    const { stream } = await call<GetStreamResponse>(t, server, 'getStream', create(GetStreamRequestSchema, { channel: 'c', scope: 's' }));
    return stream!.head!.sequence;
  } catch {
    return 0n; // the stream does not exist yet
  }
}

test('returns the original position for a duplicate key', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const frame = { channel: 'c', scope: 's', payload: 'hello', idempotencyKey: 'k' };
  const first = await client.publish(frame);
  assert.equal(first.position!.sequence, 1n);
  assert.equal(first.duplicate, false);
  const second = await client.publish(frame);
  assert.ok(second.position!.equals(first.position!));
  assert.equal(second.duplicate, true);
  assert.equal((await client.publish({ ...frame, idempotencyKey: undefined })).position!.sequence, 2n);
  assert.deepEqual(await client.publish({ channel: 'c', scope: 's', ephemeral: true }), { position: undefined, duplicate: false });
});

test('returns batch results in input order', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const frames = [{ channel: 'c', scope: '1' }, { channel: 'c', scope: '2' }, { channel: 'c', scope: '1' }, { channel: 'c', scope: '1', ephemeral: true }];
  const results = await client.publishBatch(frames);
  assert.deepEqual(results.map(({ position }) => position?.sequence), [1n, 1n, 2n, undefined]);
});

test('a failed conditional publish reports the head', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const frame = { channel: 'c', scope: 's' };
  const { position } = await client.publish({ ...frame, expected: { sequence: 0n } });
  await assert.rejects(client.publish({ ...frame, expected: { sequence: 0n } }), {
    code: 'ABORTED', reason: 'EXPECTATION_FAILED', metadata: { head: String(position) },
  });
  await assert.rejects(client.publish({ ...frame, expected: { sequence: 1n, epoch: position!.epoch + 1n } }), { reason: 'EXPECTATION_FAILED' });
  assert.equal((await client.publish({ ...frame, expected: position! })).position!.sequence, 2n);
});

test('errors carry the code, reason and field', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const frame = { channel: 'c', scope: 's' };
  await assert.rejects(client.publishBatch([frame, { ...frame, channel: '' }]), (error: unknown) => {
    assert.ok(error instanceof FanfareError);
    assert.deepEqual([error.name, error.code, error.reason, error.field, error.retryIn],
      ['FanfareError', 'INVALID_ARGUMENT', 'INVALID_FIELD', 'frames[1].channel', undefined]);
    assert.match(error.message, /channel/);
    return true;
  });
  await client.publish({ ...frame, payload: 'one', idempotencyKey: 'k' });
  await assert.rejects(client.publish({ ...frame, payload: 'other', idempotencyKey: 'k' }), { code: 'ALREADY_EXISTS', reason: 'KEY_CONFLICT' });
  await assert.rejects(client.publishBatch([{ ...frame, payload: 'one', idempotencyKey: 'k' }, frame]), { code: 'FAILED_PRECONDITION', reason: 'PARTLY_DUPLICATE' });
  await assert.rejects(client.publish({ ...frame, expected: { sequence: 1n << 64n } }), { code: 'INVALID_ARGUMENT' });
  await assert.rejects(client.publish({ ...frame, payload: new Uint8Array(20 << 20) }), { code: 'RESOURCE_EXHAUSTED' });
});

// If the connection breaks, the client sees UNAVAILABLE even though the server may have
// stored the frame. A retry is then safe only with an idempotency key. The client generates
// a key if idempotencyKey is undefined, and sends no key if idempotencyKey is empty.
for (const [name, key, outcome] of [
  ['a lost response does not duplicate the frame', undefined, 'published'],
  ['a lost response without an idempotency key is OUTCOME_UNKNOWN', '', 'unknown'],
] as const) {
  test(name, async (t) => {
    const server = await Server.start(t);
    const proxy = await Proxy.start(t, server.address);
    const client = newClient(t, proxy.address);
    await client.publish({ channel: 'warm', scope: 'up' }); // finish the handshake first

    proxy.dropResponses();
    const pendingPublish = client.publish({ channel: 'c', scope: 's', idempotencyKey: key });
    pendingPublish.catch(() => {});
    await waitUntil('the frame is stored', async () => (await headSequence(t, server)) === 1n);
    proxy.cut();
    if (outcome === 'published') {
      const { position, duplicate } = await pendingPublish;
      assert.equal(position!.sequence, 1n);
      assert.equal(duplicate, true);
    } else {
      await assert.rejects(pendingPublish, { code: 'UNKNOWN', reason: 'OUTCOME_UNKNOWN' });
    }
    const nextPublish = await client.publish({ channel: 'c', scope: 's' });
    assert.equal(nextPublish.position!.sequence, 2n, 'the frame must be stored only once');
  });
}

test('retries across a server restart, even without an idempotency key', async (t) => {
  const server = await Server.start(t);
  const client = newClient(t, server.address);
  await client.publish({ channel: 'c', scope: 's' });
  await server.kill();
  const pendingPublishes = [client.publish({ channel: 'c', scope: 's' }), newClient(t, server.address).publish({ channel: 'c', scope: 's', idempotencyKey: '' })];
  await server.start();
  const sequences = (await Promise.all(pendingPublishes)).map(({ position }) => position!.sequence);
  assert.deepEqual(sequences.sort(), [2n, 3n]);
});

test('fails over to another target', async (t) => {
  const server = await Server.start(t);
  const proxy = await Proxy.start(t, server.address);
  proxy.close();
  // The client sorts its targets and publishes to the first. The "ipv4:" prefix makes a
  // target sort last, so the closed proxy is tried first in one case and last in the
  // other.
  for (const targets of [[proxy.address, `ipv4:${server.address}`], [server.address, `ipv4:${proxy.address}`]]) {
    await newClient(t, targets).publish({ channel: 'c', scope: 's' });
  }
});

test('stops retrying on timeout or abort', async (t) => {
  const server = await Server.start(t);
  const client = newClient(t, server.address);
  await server.kill();
  await assert.rejects(client.publish({ channel: 'c', scope: 's' }, { timeout: 50 }), { code: /UNAVAILABLE|CANCELLED/ });
  await assert.rejects(client.publish({ channel: 'c', scope: 's' }, { signal: AbortSignal.timeout(50) }), { code: /UNAVAILABLE|CANCELLED/ });
});

test('publishes over a Unix socket', async (t) => {
  const server = new Server(t);
  server.address = `unix://${server.path('fanfare.sock')}`;
  await server.start();
  const { position } = await newClient(t, `unix://${server.path('fanfare.sock')}`).publish({ channel: 'c', scope: 's' });
  assert.equal(position!.sequence, 1n);
});

test('rejects a publish after close', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  client.close();
  await assert.rejects(client.publish({ channel: 'c', scope: 's' }), { code: 'CANCELLED' });
});

test('each client owns one connection', async (t) => {
  const proxy = await Proxy.start(t, (await Server.start(t)).address);
  const clients = [newClient(t, proxy.address), newClient(t, proxy.address)];
  for (const client of [...clients, ...clients]) {
    await client.publish({ channel: 'c', scope: 's' });
  }
  assert.equal(proxy.openConnections, 2);
  clients[0]!.close();
  await waitUntil('one connection is closed', () => proxy.openConnections === 1);
  await clients[1]!.publish({ channel: 'c', scope: 's' });
});

test('closeStream checks the expected epoch', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const last = (await client.publish({ channel: 'c', scope: 's' })).position!;
  await assert.rejects(client.closeStream({ channel: 'c', scope: 's', expectedEpoch: last.epoch + 1n }), (error: FanfareError) =>
    error.reason === 'EXPECTATION_FAILED' && error.position!.equals(last));
  assert.ok((await client.closeStream({ channel: 'c', scope: 's', expectedEpoch: last.epoch })).equals(last));
  assert.ok((await client.closeStream({ channel: 'c' })).equals(Position.zero));
  await assert.rejects(client.closeStream({ channel: 'c\ud800' }), { field: 'channel' });
});

test('rejects non-positive durations', async (t) => {
  const targets = '127.0.0.1:1';
  for (const duration of [0, -1, NaN]) {
    for (const name of ['timeout', 'attemptTimeout', 'connectTimeout', 'idleTimeout']) {
      assert.throws(() => new Client({ targets, [name]: duration }), { name: 'RangeError', message: `${name} must be positive, got ${duration}` });
    }
    for (const name of ['min', 'max']) {
      assert.throws(() => new Client({ targets, backoff: { [name]: duration } }), { name: 'RangeError' });
    }
    await assert.rejects(newClient(t, targets).publish({ channel: 'c' }, { timeout: duration }), { name: 'RangeError' });
  }
});

test('rejects an empty target list', () => {
  assert.throws(() => new Client({ targets: [] }), TypeError);
});

test('a publisher splits batches and stops at the first failure', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);

  // The server rejects the first event type, and the client rejects the second.
  for (const [scope, eventType] of [['server', 'fanfare.reserved'], ['client', '\ud800']]) {
    const stream = { channel: 'c', scope };
    const publisher = client.publisher();
    const results = [{}, {}, {}, { eventType }, {}, { seal: true }].map((frame) => publisher.publish({ ...stream, ...frame }));
    await assert.rejects(publisher.flush(), { reason: 'INVALID_FIELD' });
    await assert.rejects(results[3]!, { reason: 'INVALID_FIELD' });
    await assert.rejects(results[4]!, { code: 'ABORTED' });
    const state = await client.getStream(stream);
    assert.deepEqual([state.head.sequence, state.sealed, publisher.pending], [3n, false, 0]);
  }

  const publisher = client.publisher();
  const keyedResults = await Promise.all(['a', 'b', 'a', 'c', 'c'].map((idempotencyKey) => publisher.publish({ channel: 'keys', idempotencyKey })));
  assert.deepEqual(keyedResults.map(({ position }) => position!.sequence), [1n, 2n, 1n, 3n, 3n]);

  const conditional = client.publisher();
  conditional.publish({ channel: 'keys', expected: { sequence: 9n } });
  conditional.publish({ channel: 'keys' });
  await assert.rejects(conditional.flush(), (error: FanfareError) => error.position?.sequence === 3n);
  assert.equal((await client.getStream({ channel: 'keys' })).head.sequence, 3n);

  // An oversized frame aborts its call, which other publishers must not be using.
  const shared = await Promise.allSettled([1, 20 << 20, 1].map((bytes) =>
    client.publisher().publish({ channel: 'shared', ephemeral: true, payload: new Uint8Array(bytes) })));
  assert.deepEqual(shared.map(({ status }) => status), ['fulfilled', 'rejected', 'fulfilled']);

  // These frames exceed both the byte limit and the frame limit of one batch.
  for (let i = 0; i < 1100; i++) {
    publisher.publish({ channel: 'large', payload: new Uint8Array(i < 6 ? 1 << 20 : 1) });
  }
  await publisher.flush();
  assert.equal((await client.getStream({ channel: 'large' })).head.sequence, 1100n);
});

/** Serves PublishPipeline. It takes one step of the script for each frame, and then accepts all frames. */
async function servePipeline(t: TestContext, script: string) {
  const errors = {
    down: { code: status.UNAVAILABLE, reason: ErrorReason.STORE_UNAVAILABLE },
    unknown: { code: status.UNKNOWN, reason: ErrorReason.OUTCOME_UNKNOWN },
    conflict: { code: status.ALREADY_EXISTS, reason: ErrorReason.KEY_CONFLICT },
  };
  const steps = script.split(' ');
  const seen = { calls: 0, requests: [] as string[] };
  const target = await serve(t, {
    publishPipeline(call) {
      seen.calls++;
      call.on('data', ({ requestId, frame, moreFrames }: PublishPipelineRequest) => {
        const frames = [frame!, ...moreFrames];
        seen.requests.push(Buffer.concat(frames.map(({ payload }) => payload)).toString());
        for (const i of frames.keys()) {
          const step = steps.shift();
          if (step === 'cut' || step === 'expire') {
            call.emit('error', { code: step === 'cut' ? status.UNAVAILABLE : status.UNAUTHENTICATED });
            return;
          }
          const error = errors[step as keyof typeof errors];
          // "new2" stores the frame with sequence 2, and "dup2" reports that it is already there.
          const [, kind, sequence] = /(new|dup)(\d)/.exec(step ?? '') ?? [];
          const value = sequence ? { position: { epoch: BigInt(sequence), sequence: BigInt(sequence) }, duplicate: kind === 'dup' } : {};
          if (step !== 'ignore') {
            call.write(create(PublishPipelineResponseSchema, {
              requestId: requestId + BigInt(i), outcome: error ? { case: 'error', value: error } : { case: 'published', value },
            }));
          }
        }
      });
    },
  });
  const client = new Client({ targets: target, token: String, ...(script.includes('ignore') && { attemptTimeout: 500 }) });
  t.after(() => client.close());
  return { client, seen };
}

// The publisher sends "0" at once, and the other frames queue behind it.
for (const [idempotencyKey, script, requests, results] of [
  [undefined, 'ok down down', 'abc bc !', 'ok ok ok ok'],
  [undefined, 'ok unknown unknown', 'abc bc !', 'ok ok ok ok'],
  [undefined, 'ok cut', 'abc bc !', 'ok ok ok ok'],
  [undefined, 'ok ignore ignore', 'abc bc !', 'ok ok ok ok'],
  ['', 'ok expire', 'abc bc !', 'ok ok ok ok'],
  ['', 'ok cut', 'abc', 'ok UNKNOWN UNKNOWN ABORTED'],
  ['', 'ok down unknown', 'abc', 'ok UNKNOWN UNKNOWN ABORTED'],
  [undefined, 'ok down ok', 'abc', 'ok UNAVAILABLE ok ABORTED'],
  [undefined, 'ok down cut', 'abc', 'ok UNAVAILABLE UNKNOWN ABORTED'],
  [undefined, 'cut new2 dup1 new3', 'abc abc', 'ok UNKNOWN ok ABORTED'],
  [undefined, 'cut new3 cut dup1 dup2', 'abc abc bc', 'ok UNKNOWN UNKNOWN ABORTED'],
  [undefined, 'cut cut dup2 dup1 dup3', 'abc abc abc', 'ok UNKNOWN ok ABORTED'],
  [undefined, 'down unknown down new2 dup1 new3', 'abc abc', 'ok UNKNOWN ok ABORTED'],
  [undefined, 'cut new2 dup1 conflict', 'abc abc', 'ok UNKNOWN ALREADY_EXISTS ABORTED'],
  [undefined, 'cut conflict down down', 'abc abc', 'ALREADY_EXISTS UNKNOWN UNKNOWN ABORTED'],
  [undefined, 'ignore ok cut', 'abc', 'UNKNOWN ok UNKNOWN ABORTED'],
  [undefined, 'cut dup1 dup2 new3', 'abc abc !', 'ok ok ok ok'],
  [undefined, 'cut dup3 new1 new2', 'abc abc !', 'ok ok ok ok'],
  [undefined, 'new2 new3 dup1', 'abc !', 'ok ok ok ok'],
  ['k', 'ok conflict', 'a b', 'ok ALREADY_EXISTS ABORTED ABORTED'],
] as const) {
  test(`a publisher's retries keep the order: ${script}, ${idempotencyKey === '' ? 'without' : 'with'} keys`, async (t) => {
    const { client, seen } = await servePipeline(t, `ok ${script}`);
    const publisher = client.publisher();
    const outcomes = await Promise.all([...'0abc!'].map((payload) =>
      publisher.publish({ channel: 'c', payload, idempotencyKey, seal: payload === '!' }).then(() => 'ok', (error: FanfareError) => error.code)));
    assert.deepEqual([seen.requests.join(' '), outcomes.join(' ')], [`0 ${requests}`, `ok ${results}`]);
  });
}

test('a publisher reports reordering after lost responses', async (t) => {
  // The first call rejects "a" and stores "b", but both responses are lost.
  const { client, seen } = await servePipeline(t, 'ok cut new2 dup1');
  const publisher = client.publisher();
  [...'0ab!'].forEach((payload) => publisher.publish({ channel: 'c', payload, seal: payload === '!' }));
  await assert.rejects(publisher.flush(), (error) => error instanceof OutOfOrderError && error.position?.sequence === 1n);
  assert.deepEqual(seen.requests, ['0', 'ab', 'ab']);
});

test('a new publisher can seal after another has failed', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  await assert.rejects(client.publisher().publish({ channel: 'c', expected: { sequence: 7n } }), { reason: 'EXPECTATION_FAILED' });
  await client.publisher().publish({ channel: 'c', seal: true });
});

test('publishers share calls', async (t) => {
  const { client, seen } = await servePipeline(t, '');
  await Promise.all(Array.from({ length: 300 }, () => client.publisher().publish({ channel: 'c' })));
  assert.ok(seen.calls < 10, `${seen.calls} calls`);
});

for (const [name, handle] of Object.entries({
  nothing: () => {},
  flush: (_: Promise<unknown>, publisher: Publisher) => publisher.flush().catch(() => {}),
  catch: (result: Promise<unknown>) => result.catch(() => {}),
  await: async (result: Promise<unknown>) => assert.rejects(async () => await result),
})) {
  test(`close rejects only if the application does not get the error, which it handles with ${name}`, async (t) => {
    const { client } = await servePipeline(t, 'conflict');
    const publisher = client.publisher();
    const handled = handle(publisher.publish({ channel: 'c' }), publisher);
    const outcomes = await Promise.allSettled([client.close(), client.close(), handled]);
    assert.deepEqual(outcomes.map(({ status }) => status), [name === 'nothing' ? 'rejected' : 'fulfilled', 'fulfilled', 'fulfilled']);
  });
}

test('close gives up on a publisher that has no timeout, and refuses later frames', async (t) => {
  const target = await serve(t, { publishPipeline() {} });
  const client = newClient(t, target, { timeout: 200 });
  client.publisher({ timeout: Infinity }).publish({ channel: 'c', idempotencyKey: 'k' });
  const closed = client.close();
  await assert.rejects(client.publisher().publish({ channel: 'c' }), { code: 'CANCELLED' });
  await assert.rejects(closed, FanfareError);
});

test('an exit during close warns about unacknowledged frames', () => {
  const { stderr } = spawnSync(process.execPath, ['-e', `
    const client = new (require('@fanfare/client').Client)({ targets: 'unix:///nonexistent' });
    client.publisher().publish({ channel: 'c' });
    client.close();
    process.exit();
  `], { encoding: 'utf8' });
  assert.match(stderr, /1 unacknowledged frames/);
});

test('a payload and headers may be reused while their call is queued', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  const publisher = client.publisher();
  const frame = { channel: 'c', payload: Buffer.from('1'), headers: { n: '1' } };
  const published = Array.from({ length: 300 }, () => [client.publish(frame), client.publishBatch([frame]), publisher.publish(frame)]);
  const enqueued = client.enqueue('c', 'g', frame.payload, { headers: frame.headers });
  frame.payload.write('2');
  frame.headers.n = '2';
  await Promise.all(published.flat());
  const { frames } = await client.readFrames({ channel: 'c' });
  const task = await client.claimTask((await enqueued).taskId);
  assert.deepEqual([...frames, task].map(({ payload, headers }) => `${Buffer.from(payload)} ${headers.n}`), Array(901).fill('1 1'));
});
