import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import dns from 'node:dns';
import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Socket } from 'node:net';
import { test, type TestContext } from 'node:test';

import { create, type MessageInitShape } from '@bufbuild/protobuf';
import type { Client, FanfareError } from '@fanfare/client';
import { PublishPipelineResponseSchema, WorkResponseSchema, type WorkRequest } from '@fanfare/client/protocol';
import { Metadata, status, type ServerOptions } from '@grpc/grpc-js';

import { ackPublish, serve, type SubscribeCall, type WorkCall } from './grpc-server.js';
import { Proxy } from './proxy.js';
import { notice, subscribed, summarize } from './scripted-server.js';
import { newClient, waitUntil } from './server.js';

/** A fake replica that records its calls. */
class Replica {
  address = '';
  stable = true;
  /** If set, publishes fail with this code. */
  publishError: status | undefined;
  /** If set, publishes call this function and get no response. */
  ignorePublish: (() => void) | undefined;
  publishes = 0;
  readonly checks: string[] = [];
  readonly subscribeCalls: SubscribeCall[] = [];
  readonly workCalls: WorkCall[] = [];
  readonly workRequests: WorkRequest[] = [];

  async start(t: TestContext, options: ServerOptions, host: string, port: number): Promise<void> {
    this.address = await serve(t, {
      check: (call, done) => {
        this.checks.push(call.request.toString());
        done(null, Buffer.from([0x08, this.stable ? 1 : 2]));
      },
      publish: (call, done) => {
        this.publishes++;
        if (this.ignorePublish) {
          return this.ignorePublish();
        }
        return this.publishError ? done({ code: this.publishError }) : ackPublish(call, done);
      },
      publishPipeline: (call) => call.on('end', () => call.end()).on('data', ({ requestId }) => {
        this.publishes++;
        if (this.publishError) {
          call.emit('error', { code: this.publishError });
        } else {
          call.write(create(PublishPipelineResponseSchema, { requestId, outcome: { case: 'published', value: {} } }));
        }
      }),
      subscribe: (call) => {
        this.subscribeCalls.push(call);
        call.write(subscribed('7-0', '7-0', true));
      },
      work: (call) => {
        this.workCalls.push(call);
        call.on('data', (request: WorkRequest) => this.workRequests.push(request));
        this.sendToWorker({ case: 'started', value: { lease: { seconds: 3600n } } });
      },
    }, options, host, port);
  }

  sendToWorker(item: NonNullable<MessageInitShape<typeof WorkResponseSchema>['item']>): void {
    this.workCalls.at(-1)!.write(create(WorkResponseSchema, { item }));
  }

  sendStatus(listening: boolean): void {
    this.subscribeCalls.forEach((call) => call.write(notice({ case: 'status', value: { listening } })));
  }
}

/** Starts three replicas, in sort order, on one port of different loopback addresses. */
async function startReplicas(t: TestContext, options: ServerOptions = {}) {
  const replicas = [new Replica(), new Replica(), new Replica()] as const;
  let port = 0;
  for (const [i, replica] of replicas.entries()) {
    await replica.start(t, options, `127.0.0.${i + 1}`, port);
    port = Number(replica.address.split(':')[1]);
  }
  const [a, b, c] = replicas;
  // A client starts with the first replica. The tests change `random.value` to choose others.
  const random = { value: 0 };
  t.mock.method(Math, 'random', () => random.value);
  return { a, b, c, random, targets: replicas.map(({ address }) => address), name: `name.test:${port}` };
}

/** Starts a host that passes its connections to `accept`. By default it is silent, and sorts before the replicas `b` and `c`. */
async function startHost(t: TestContext, accept: (socket: Socket) => void = () => {}, ip = '127.0.0.1', port = 0): Promise<string> {
  const server = createServer((socket) => {
    t.after(() => socket.destroy());
    accept(socket.on('error', () => {}));
  }).listen(port, ip);
  t.after(() => server.close());
  await once(server, 'listening');
  return `${ip}:${(server.address() as AddressInfo).port}`;
}

/** Makes every name resolve to the replicas that `current` returns. */
function mockLookup(t: TestContext, current: () => { address: string }[]) {
  return t.mock.method(dns.promises, 'lookup', async () => current().map(({ address }) => ({ address: address.split(':')[0], family: 4 })));
}

/** Returns a function that moves the monotonic clock forward. */
function mockClock(t: TestContext): (milliseconds: number) => void {
  const realNow = performance.now.bind(performance);
  let offset = 0;
  t.mock.method(performance, 'now', () => realNow() + offset);
  return (milliseconds) => (offset += milliseconds);
}

/** Subscribes, and returns an array that collects the summaries of the events after the first. */
async function follow(client: Client): Promise<string[]> {
  const subscription = client.subscribe({ channel: 'c' });
  await subscription.next();
  const events: string[] = [];
  void (async () => {
    for await (const event of subscription) {
      events.push(event.type === 'subscribed' ? event.type : summarize(event));
    }
  })();
  return events;
}

function endWithMaxCallAge(call: SubscribeCall | WorkCall): void {
  const field = (number: number, ...parts: (string | Buffer)[]) => {
    const value = Buffer.concat(parts.map((part) => Buffer.from(part)));
    return Buffer.concat([Buffer.from([number << 3 | 2, value.length]), value]);
  };
  const errorInfo = field(2, field(1, 'MAX_CALL_AGE'), field(2, 'fanfare.dev'));
  const metadata = new Metadata();
  metadata.set('grpc-status-details-bin', field(3, field(1, 'type.googleapis.com/google.rpc.ErrorInfo'), errorInfo));
  call.emit('error', { code: status.UNAVAILABLE, metadata });
}

const moved = ['not listening', 'interrupted UNAVAILABLE NOT_LISTENING', 'subscribed'];

test('one check moves all subscriptions at once to the checked replica', async (t) => {
  const { a, b, c, random, targets } = await startReplicas(t);
  const client = newClient(t, targets, { backoff: { min: 1e9, max: 1e9 } });
  // These need two connections.
  const subscriptions = await Promise.all(Array.from({ length: 100 }, () => follow(client)));
  random.value = 0.5;
  a.sendStatus(false);
  await waitUntil('all have moved', () => subscriptions.every((events) => events.length === moved.length));
  subscriptions.forEach((events) => assert.deepEqual(events, moved));
  assert.deepEqual([a.checks, b.checks, c.checks], [[], [], ['\x0a\x06stable']]);
  assert.equal(c.subscribeCalls.length, 100);
  await waitUntil('the old calls are canceled', () => a.subscribeCalls.every((call) => call.cancelled));
  await client.publish({ channel: 'c' });
  assert.equal(a.publishes, 0);
});

test('a subscription stays until another replica is stable', async (t) => {
  const { a, b, targets } = await startReplicas(t);
  b.stable = false;
  const events = await follow(newClient(t, targets));
  a.sendStatus(false);
  await waitUntil('the first check', () => b.checks.length > 0);
  b.stable = true;
  await waitUntil('the subscription has moved', () => events.length === moved.length);
  assert.deepEqual(events, moved);
  assert.ok(b.checks.length > 1);
});

test('a subscription stays if the listener recovers or there is no other target', async (t) => {
  const { a, b, c, random, targets } = await startReplicas(t);
  const recovered = await follow(newClient(t, targets));
  const alone = await follow(newClient(t, b.address));
  a.sendStatus(false);
  a.sendStatus(true);
  b.sendStatus(false);
  await waitUntil('the statuses arrive', () => recovered.length === 2 && alone.length === 1);
  // This client waits longer, so its move shows that the others have had time to move.
  random.value = 0.9;
  const marker = await follow(newClient(t, targets));
  c.sendStatus(false);
  await waitUntil('the marker has moved', () => marker.length === moved.length);
  assert.deepEqual([recovered, alone], [['not listening', 'listening'], ['not listening']]);
});

test('a busy worker moves, keeps its handler and resends its unanswered result', async (t) => {
  const { a, b, targets } = await startReplicas(t);
  const errors: unknown[] = [];
  let finish!: () => void;
  const finished = new Promise<void>((resolve) => (finish = resolve));
  void newClient(t, targets).work('c', 'g', ({ id }) => (id === 1n ? undefined : finished), { onError: (error) => errors.push(error) });
  const completions = ({ workRequests }: Replica) => workRequests.flatMap(({ action }) => (action.case === 'complete' ? [action.value.taskId] : []));
  const claim = (id: bigint) => a.sendToWorker({ case: 'claim', value: { task: { id, created: {}, due: {} } } });
  await waitUntil('the worker starts', () => a.workCalls.length > 0);
  claim(1n);
  await waitUntil('the first result', () => completions(a).length > 0);
  claim(2n);
  a.sendToWorker({ case: 'status', value: { listening: false } });
  await waitUntil('the result is resent', () => completions(b).length > 0);
  finish();
  await waitUntil('the second result', () => completions(b).length > 1);
  assert.deepEqual(completions(b), [1n, 2n]);
  assert.deepEqual(errors.map((error) => (error as FanfareError).reason), ['NOT_LISTENING']);
});

test('a subscription outlives the removal of its address from DNS', async (t) => {
  const { a, b, c, name } = await startReplicas(t);
  const advance = mockClock(t);
  let published = [a, b];
  mockLookup(t, () => published);
  // A ping on a closed channel would end the call.
  const client = newClient(t, name, { channelOptions: { 'grpc.keepalive_time_ms': 10, 'grpc.keepalive_timeout_ms': 60_000 } });
  const events = await follow(client);
  published = [b, c];
  for (let i = 0; i < 3; i++) {
    advance(61_000);
    await client.publish({ channel: 'c' });
  }
  a.sendStatus(false);
  await waitUntil('the subscription has moved', () => events.includes('subscribed'));
  assert.deepEqual(events, moved);
});

test('a check looks up the name and finds an added replica', async (t) => {
  const { a, b, c, name } = await startReplicas(t);
  const advance = mockClock(t);
  let published = [a, b];
  mockLookup(t, () => published);
  b.stable = false;
  const events = await follow(newClient(t, name));
  published = [a, c];
  advance(61_000);
  a.sendStatus(false);
  await waitUntil('the subscription has moved', () => c.subscribeCalls.length > 0 && events.length === moved.length);
  assert.deepEqual(events, moved);
});

test('a pending check does not keep the process alive after close', async (t) => {
  const { a, targets } = await startReplicas(t);
  const script = `
    import { Client } from '@fanfare/client';
    Math.random = () => 0;
    const client = new Client({ targets: ${JSON.stringify(targets)}, channelOptions: { 'grpc.enable_http_proxy': 0 } });
    const subscription = client.subscribe({ channel: 'c' });
    while ((await subscription.next()).value.type !== 'status');
    client.close();
    process.exitCode = process.getActiveResourcesInfo().includes('Timeout') ? 1 : 0;`;
  const child = spawn(process.execPath, ['--input-type=module', '--eval', script], { stdio: 'inherit' });
  t.after(() => child.kill());
  const exited = once(child, 'exit');
  await waitUntil('the child subscribes', () => a.subscribeCalls.length > 0);
  a.sendStatus(false);
  assert.deepEqual(await exited, [0, null]);
});

test('all kinds of call share the cooldown', async (t) => {
  const { a, b, c, targets } = await startReplicas(t);
  const client = newClient(t, targets);
  a.publishError = status.UNAVAILABLE;
  await client.publish({ channel: 'c' });
  await follow(client);
  assert.equal(a.subscribeCalls.length, 0);
  b.subscribeCalls[0]!.emit('error', { code: status.UNAVAILABLE });
  await waitUntil('the subscription resumes', () => c.subscribeCalls.length > 0);
  await client.publish({ channel: 'c' });
  assert.deepEqual([a.publishes, b.publishes, c.publishes], [1, 1, 1]);
});

for (const ordered of [false, true]) {
  for (const idempotencyKey of ['k', '']) {
    test(`a foreign CANCELLED makes a publish fail over (ordered: ${ordered}, key: '${idempotencyKey}')`, async (t) => {
      const { a, b, targets } = await startReplicas(t);
      const client = newClient(t, targets);
      const publish = () => (ordered ? client.publisher() : client).publish({ channel: 'c', idempotencyKey });
      a.publishError = status.CANCELLED;
      if (idempotencyKey === '') {
        await assert.rejects(publish(), { reason: 'OUTCOME_UNKNOWN' });
      }
      await publish();
      assert.deepEqual([a.publishes, b.publishes], [1, 1]);
    });
  }
}

test('a foreign CANCELLED makes subscriptions and workers fail over, but closing them does not', async (t) => {
  const { a, b, c, targets } = await startReplicas(t);
  const client = newClient(t, targets);
  const closed = client.subscribe({ channel: 'c' });
  await closed.next();
  await Promise.all([closed.next(), closed.close()]);
  await follow(client);
  a.subscribeCalls[1]!.emit('error', { code: status.CANCELLED });
  await waitUntil('the subscription resumes', () => b.subscribeCalls.length > 0);
  void client.work('c', 'g', () => {}, { onError: () => {} });
  await waitUntil('the worker starts', () => b.workCalls.length > 0);
  b.workCalls[0]!.emit('error', { code: status.CANCELLED });
  await waitUntil('the worker resumes', () => c.workCalls.length > 0);
});

for (const [name, shortTimeout] of Object.entries({
  'the timeout option': () => ({ timeout: 500 }),
  'AbortSignal.timeout': () => ({ signal: AbortSignal.timeout(500) }),
})) {
  test(`${name} makes calls leave a host that does not answer the connection`, async (t) => {
    const { b } = await startReplicas(t);
    const client = newClient(t, [await startHost(t), b.address], { connectTimeout: 60_000 });
    await assert.rejects(client.publish({ channel: 'c' }, shortTimeout()), { code: 'CANCELLED' });
    await client.publish({ channel: 'c' });
  });

  test(`${name} makes calls leave a connected replica that has stopped answering`, async (t) => {
    const { a, b, targets } = await startReplicas(t);
    const client = newClient(t, targets);
    await client.publish({ channel: 'c' });
    a.ignorePublish = () => {};
    await assert.rejects(client.publish({ channel: 'c' }, shortTimeout()), { reason: 'OUTCOME_UNKNOWN' });
    a.ignorePublish = undefined;
    await client.publish({ channel: 'c' });
    assert.equal(b.publishes, 1);
  });
}

test('a timeout sends calls back to a replica in cooldown if it is connected', async (t) => {
  const { a, b } = await startReplicas(t);
  const client = newClient(t, [a.address, b.address]);
  for (const replica of [a, b]) {
    await client.publish({ channel: 'c' }); // connects, so that the next call times out on an open connection
    replica.ignorePublish = () => {};
    await assert.rejects(client.publish({ channel: 'c' }, { timeout: 500 }), { reason: 'OUTCOME_UNKNOWN' });
    replica.ignorePublish = undefined;
  }
  await client.publish({ channel: 'c' });
  assert.deepEqual([a.publishes, b.publishes], [3, 2]);
});

test('a timeout on the only connected replica does not send calls back to a silent host', async (t) => {
  const { b } = await startReplicas(t);
  const client = newClient(t, [await startHost(t), b.address], { connectTimeout: 60_000 });
  await assert.rejects(client.publish({ channel: 'c' }, { timeout: 500 }), { code: 'CANCELLED' });
  await client.publish({ channel: 'c' });
  b.ignorePublish = () => {};
  await assert.rejects(client.publish({ channel: 'c' }, { timeout: 500 }), { reason: 'OUTCOME_UNKNOWN' });
  b.ignorePublish = undefined;
  await client.publish({ channel: 'c' });
});

for (const [when, elapsed] of [['during', 0], ['after', 31_000]] as const) {
  test(`a timeout does not send calls back to a silent host ${when} its cooldown`, async (t) => {
    const { b } = await startReplicas(t);
    const advance = mockClock(t);
    const proxy = await Proxy.start(t, b.address);
    const client = newClient(t, [proxy.address, b.address], { connectTimeout: 60_000 });
    const events = await follow(client);
    proxy.cut();
    proxy.dropResponses();
    await waitUntil('the subscription has moved', () => events.includes('subscribed'));
    advance(elapsed);
    b.ignorePublish = () => {};
    await assert.rejects(client.publish({ channel: 'c' }, { timeout: 500 }), { reason: 'OUTCOME_UNKNOWN' });
    b.ignorePublish = undefined;
    await client.publish({ channel: 'c' });
  });
}

test('a subscription returns to a replica that failed long ago, instead of waiting for the one that has just failed', async (t) => {
  const { a } = await startReplicas(t);
  const advance = mockClock(t);
  const proxies = [await Proxy.start(t, a.address), await Proxy.start(t, a.address)];
  await follow(newClient(t, proxies.map(({ address }) => address), { connectTimeout: 60_000 }));
  const inUse = () => proxies.find(({ openConnections }) => openConnections > 0)!;
  inUse().cut();
  await waitUntil('the subscription has moved', () => a.subscribeCalls.length === 2);
  advance(3_600_000);
  const silent = inUse();
  silent.cut();
  silent.dropResponses();
  await waitUntil('the subscription has returned', () => a.subscribeCalls.length === 3);
});

test('a timeout while connecting makes the client look up its name again', async (t) => {
  const { b, c, name } = await startReplicas(t);
  const advance = mockClock(t);
  const port = Number(name.split(':')[1]);
  let published = await Promise.all(['127.0.0.8', '127.0.0.9'].map(async (ip) => ({ address: await startHost(t, undefined, ip, port) })));
  mockLookup(t, () => published);
  const client = newClient(t, name, { connectTimeout: 60_000 });
  await assert.rejects(client.publish({ channel: 'c' }, { timeout: 500 }), { code: 'CANCELLED' });
  published = [b, c];
  advance(1_000);
  await client.publish({ channel: 'c' }, { timeout: 500 }).catch(() => {}); // starts the lookup, but does not wait for it
  await client.publish({ channel: 'c' });
});

test('canceling a call does not make calls leave its replica', async (t) => {
  const { a, targets } = await startReplicas(t);
  const client = newClient(t, targets);
  const controller = new AbortController();
  a.ignorePublish = () => controller.abort();
  await assert.rejects(client.publish({ channel: 'c' }, { signal: controller.signal }), { reason: 'OUTCOME_UNKNOWN' });
  a.ignorePublish = undefined;
  await client.publish({ channel: 'c' });
  assert.equal(a.publishes, 2);
});

test('calls return to a healthy host after one was canceled while connecting to it', async (t) => {
  const { b, c } = await startReplicas(t);
  const [host, port] = c.address.split(':');
  const controller = new AbortController();
  const routeToC = await startHost(t, (socket) => {
    controller.abort();
    const upstream = connect(Number(port), host).on('error', () => {});
    t.after(() => upstream.destroy());
    socket.pipe(upstream).pipe(socket);
  });
  t.mock.method(performance, 'now', () => 0); // a cooldown would never end
  const client = newClient(t, [routeToC, b.address]);
  await assert.rejects(client.publish({ channel: 'c' }, { signal: controller.signal }), { code: 'CANCELLED' });
  await waitUntil('publishes return', async () => {
    await client.publish({ channel: 'c' });
    return c.publishes > 0;
  });
  await follow(client);
  assert.equal(c.subscribeCalls.length, 1);
});

test('after MAX_CALL_AGE, each call picks a random replica and none is in cooldown', async (t) => {
  const { a, b, c, random, name } = await startReplicas(t);
  const advance = mockClock(t);
  let published = [a, b];
  mockLookup(t, () => published);
  const client = newClient(t, name);
  await follow(client);
  void client.work('c', 'g', () => {});
  await waitUntil('the worker starts', () => a.workCalls.length > 0);
  published = [a, b, c];
  advance(61_000);
  random.value = 0.9;
  endWithMaxCallAge(a.subscribeCalls[0]!);
  await waitUntil('the subscription is on the added replica', () => c.subscribeCalls.length > 0);
  random.value = 0.5;
  endWithMaxCallAge(a.workCalls[0]!);
  await waitUntil('the worker is on another replica', () => b.workCalls.length > 0);
  await client.publish({ channel: 'c' });
  assert.equal(a.publishes, 1);
});

test('GOAWAY is not a failure of the replica', async (t) => {
  const { a, targets } = await startReplicas(t, { 'grpc.max_connection_age_ms': 500 });
  const client = newClient(t, targets, { channelOptions: { 'grpc.keepalive_time_ms': 2_000 } });
  const events = await follow(client);
  await waitUntil('the subscription resumes', () => events.length >= 2);
  assert.deepEqual(events.slice(0, 2), ['interrupted UNAVAILABLE MAX_CALL_AGE', 'subscribed']);
  await client.publish({ channel: 'c' });
  assert.equal(a.publishes, 1);
});

test('a broken connection is not taken for GOAWAY, even by a slow reader', async (t) => {
  const { a } = await startReplicas(t);
  const proxy = await Proxy.start(t, a.address);
  const client = newClient(t, proxy.address);
  const slow = client.subscribe({ channel: 'c' });
  await slow.next();
  const events = await follow(client);
  proxy.cut();
  await waitUntil('the other subscription resumes', () => events.includes('subscribed'));
  assert.deepEqual([events[0], summarize((await slow.next()).value!)], ['interrupted UNAVAILABLE', 'interrupted UNAVAILABLE']);
});
