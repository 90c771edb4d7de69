import assert from 'node:assert/strict';
import { test, type TestContext } from 'node:test';
import { inspect } from 'node:util';

import { FanfareError, type Event, type Subscription } from '@fanfare/client';
import { Metadata, status } from '@grpc/grpc-js';

import { AuthState, expiresSoon, TokenCache } from '../src/auth.js';
import { frames, subscribed, summarize } from './scripted-server.js';
import { ackPublish, serve, type PublishCall, type SubscribeCall } from './grpc-server.js';
import { newClient } from './server.js';

/** Returns the protobuf encoding of a google.rpc.Status that contains an ErrorInfo. */
function encodeStatus(reason: string): Buffer {
  // Encodes a length-delimited field (wire type 2) of less than 128 bytes.
  const field = (number: number, value: string | Buffer) => Buffer.concat([Buffer.from([(number << 3) | 2, value.length]), Buffer.from(value)]);
  const info = Buffer.concat([field(1, reason), field(2, 'fanfare.dev')]);
  return field(3, Buffer.concat([field(1, 'type.googleapis.com/google.rpc.ErrorInfo'), field(2, info)]));
}

function unauthenticatedError(reason: string) {
  const metadata = new Metadata();
  metadata.set('grpc-status-details-bin', encodeStatus(reason));
  return { code: status.UNAUTHENTICATED, details: 'injected error', metadata };
}

/** A fake server that accepts only "token 1". expire() ends all subscriptions and switches to "token 2". */
class AuthServer {
  validToken = 'token 1';
  readonly authHeaders: unknown[] = [];
  readonly #calls: SubscribeCall[] = [];

  start(t: TestContext): Promise<string> {
    return serve(t, {
      publish: (call, done) => (this.#authorize(call) ? ackPublish(call, done) : done(unauthenticatedError('UNAUTHENTICATED'))),
      subscribe: (call) => this.#subscribe(call),
    });
  }

  expire(): void {
    this.validToken = 'token 2';
    this.#calls.splice(0).forEach((call) => call.emit('error', unauthenticatedError('TOKEN_EXPIRED')));
  }

  #authorize(call: PublishCall | SubscribeCall): boolean {
    const [token] = call.metadata.get('authorization');
    this.authHeaders.push(token);
    return token === `Bearer ${this.validToken}`;
  }

  #subscribe(call: SubscribeCall): void {
    if (!this.#authorize(call)) {
      call.emit('error', unauthenticatedError('UNAUTHENTICATED'));
      return;
    }
    this.#calls.push(call);
    const { case: kind, value } = call.request.start;
    const after = kind === 'after' ? value.sequence : 0n;
    // Positions have the form EPOCH-SEQUENCE. The epoch 7 is arbitrary.
    call.write(subscribed(`7-${after}`, undefined, kind === 'after'));
    call.write(frames(`7-${after + 1n}`));
  }
}

/** Returns a token source that advances to the next token on each refresh. refreshFlags records each call's argument. */
function newTokenSource(...tokens: string[]) {
  const refreshFlags: boolean[] = [];
  const token = async (refresh: boolean): Promise<string> => {
    refreshFlags.push(refresh);
    if (refresh) {
      tokens.shift();
    }
    if (tokens[0] === undefined) {
      throw new Error('there are no more tokens');
    }
    return tokens[0];
  };
  return { refreshFlags, token };
}

async function nextEvent(subscription: Subscription, type: Event['type']): Promise<string> {
  for (;;) {
    const { value, done } = await subscription.next();
    assert.ok(!done);
    if (value.type === type) {
      return summarize(value);
    }
  }
}

// Serves both as a frame to publish and as the options of a subscription.
const frame = { channel: 'c' };

test('sends the token with each call', async (t) => {
  const server = new AuthServer();
  const address = await server.start(t);
  const client = newClient(t, address, { token: () => 'token 1' });
  await client.publish(frame);
  await nextEvent(client.subscribe(frame), 'frame');
  assert.deepEqual(server.authHeaders, ['Bearer token 1', 'Bearer token 1']);
  await assert.rejects(newClient(t, address).publish(frame), { code: 'UNAUTHENTICATED', reason: 'UNAUTHENTICATED' });
  assert.equal(server.authHeaders.at(-1), undefined);
});

test('accepts text from a file as the token, and never quotes it', async (t) => {
  const address = await new AuthServer().start(t);
  await newClient(t, address, { token: 'token 1\n' }).publish(frame);
  await newClient(t, address, { token: () => 'token 1\r\n' }).publish(frame);
  assert.throws(() => newClient(t, address, { token: `\ufeff${'x'.repeat(14337)}\r\n` }), /has 14337 bytes, the limit is 14336$/);
  const invalid = 'secret\nsecret';
  assert.throws(() => newClient(t, address, { token: invalid }), /^TypeError: token must have only printable ASCII characters$/);
  await assert.rejects(newClient(t, address, { token: () => invalid }).publish(frame), (error) => !inspect(error).includes('secret'));
});

test('refreshes a rejected token once', async (t) => {
  const server = new AuthServer();
  const { refreshFlags, token } = newTokenSource('old', 'token 1');
  const client = newClient(t, await server.start(t), { token });
  await client.publish(frame);
  assert.deepEqual(refreshFlags, [false, true]);
  assert.deepEqual(server.authHeaders, ['Bearer old', 'Bearer token 1']);
  await client.publish(frame);
  assert.deepEqual(refreshFlags, [false, true, false]);
});

test('fails when the refreshed token is also rejected', async (t) => {
  const address = await new AuthServer().start(t);
  for (const call of [
    (client: ReturnType<typeof newClient>) => client.publish(frame),
    (client: ReturnType<typeof newClient>) => nextEvent(client.subscribe(frame), 'frame'),
  ]) {
    const { refreshFlags, token } = newTokenSource('old', 'older', 'token 1');
    await assert.rejects(call(newClient(t, address, { token })), { code: 'UNAUTHENTICATED' });
    assert.deepEqual(refreshFlags, [false, true]);
  }
});

test('shares one refresh between subscriptions', async (t) => {
  const server = new AuthServer();
  const { refreshFlags, token } = newTokenSource('token 1', 'token 2', 'token 3');
  const client = newClient(t, await server.start(t), { token });
  const subscriptions = Array.from({ length: 5 }, (_, i) => client.subscribe({ channel: 'c', scope: String(i) }));
  const nextEventOfEach = (type: Event['type']) => Promise.all(subscriptions.map((subscription) => nextEvent(subscription, type)));
  assert.deepEqual(await nextEventOfEach('frame'), Array(5).fill('7-1'));
  server.expire();
  assert.deepEqual(await nextEventOfEach('interrupted'), Array(5).fill('interrupted UNAUTHENTICATED TOKEN_EXPIRED'));
  assert.deepEqual(await nextEventOfEach('frame'), Array(5).fill('7-2'));
  assert.deepEqual(refreshFlags, [false, false, false, false, false, true, false, false, false, false]);
  assert.deepEqual(server.authHeaders.slice(5), Array(5).fill('Bearer token 2'));
});

test('a cached token does not use up the refresh', async () => {
  const { signal } = new AbortController();
  const tokens = new TokenCache(newTokenSource('token 1', 'token 2', 'token 3', 'token 4', 'token 5').token, 1000, signal);
  const auth = new AuthState(tokens);
  for (const first of [1, 3]) {
    for (const [i, retries] of [true, true, false].entries()) {
      assert.deepEqual((await auth.metadata(signal)).get('authorization'), [`Bearer token ${first + i}`]);
      await tokens.get(`token ${first}`, signal); // another call refreshes the first token
      assert.equal(auth.tryRefresh(new FanfareError('UNAUTHENTICATED', 'expired') as never), retries);
    }
    auth.markAccepted(); // the next expiry gets the same attempts
  }
});

test('if the token source throws, a publish fails but a subscription retries', async (t) => {
  const address = await new AuthServer().start(t);
  await assert.rejects(newClient(t, address, { token: newTokenSource().token }).publish(frame), (error: unknown) => {
    assert.ok(error instanceof FanfareError);
    assert.deepEqual([error.code, error.reason, error.message], ['UNKNOWN', '', 'get token: there are no more tokens']);
    return true;
  });
  await assert.rejects(newClient(t, address, { token: (() => undefined) as never }).publish(frame), /token must be a string, not undefined/);
  let unavailable = true;
  const client = newClient(t, address, {
    token: () => {
      if (unavailable) {
        unavailable = false;
        throw new Error('issuer unavailable');
      }
      return 'token 1';
    },
  });
  const subscription = client.subscribe(frame);
  assert.equal(await nextEvent(subscription, 'interrupted'), 'interrupted UNKNOWN');
  assert.equal(await nextEvent(subscription, 'frame'), '7-1');
});

test('timeout and close interrupt a hanging token source', async (t) => {
  const client = newClient(t, await new AuthServer().start(t), { token: () => new Promise<string>(() => {}) });
  await assert.rejects(client.publish(frame, { timeout: 20 }), { code: 'CANCELLED' });
  const subscription = client.subscribe(frame);
  const pending = subscription.next();
  client.close();
  assert.deepEqual(await pending, { done: true, value: undefined });
});

test('refreshes a JWT that is about to expire', async (t) => {
  // In base64url, "e30" is "{}", "c2ln" is "sig" and "bnVsbA" is "null".
  const jwt = (expires: number) => `e30.${Buffer.from(JSON.stringify({ exp: expires })).toString('base64url')}.c2ln`;
  const now = Date.now() / 1000;
  const server = new AuthServer();
  server.validToken = jwt(now + 3600);
  const { refreshFlags, token } = newTokenSource(jwt(now + 5), server.validToken);
  await newClient(t, await server.start(t), { token }).publish(frame);
  assert.deepEqual(refreshFlags, [false, true]);
  assert.equal(server.authHeaders.length, 1);
  for (const candidate of ['', 'a', 'a.b.c', 'e30.bnVsbA.c', 'e30.e30.c', jwt(now + 60)]) {
    assert.ok(!expiresSoon(candidate), String(candidate));
  }
  assert.ok(expiresSoon(jwt(0)));
});

test('a backdated token that repeats gets one more try, a second later', async () => {
  const tokens = ['a', 'a', 'b', 'b'];
  const auth = new AuthState(new TokenCache(() => tokens.shift() ?? '', 1000, new AbortController().signal));
  const waits = [];
  for (;;) {
    await auth.metadata(new AbortController().signal);
    const error = new FanfareError('UNAUTHENTICATED', 'revoked', { metadata: { reissue_in_ms: '30000' } });
    if (!auth.tryRefresh(error)) break;
    waits.push(error.retryIn ?? 0);
  }
  assert.deepEqual(waits, [0, 1000, 30_000]);
});

test('a token may repeat after a retry time of under a second', async () => {
  const auth = new AuthState(new TokenCache(() => 'a', 1000, new AbortController().signal));
  const waits = [];
  for (let retryIn = 50; ; retryIn = 0) {
    await auth.metadata(new AbortController().signal);
    const error = new FanfareError('UNAUTHENTICATED', 'revoked', { retryIn, metadata: { reissue_in_ms: '30000' } });
    if (!auth.tryRefresh(error)) break;
    waits.push(error.retryIn);
  }
  assert.deepEqual(waits, [50, 0, 1000]);
});
