import assert from 'node:assert/strict';
import { test } from 'node:test';

import { FanfareError, type Code } from '../src/errors.js';
import { isIdempotent, frameToProto } from '../src/publish.js';
import { Backoff, withRetries, type RetryOptions } from '../src/retry.js';

test('backoff doubles up to the maximum', () => {
  const maxJitter = new Backoff({ min: 100, max: 5000 }, () => 1);
  assert.deepEqual(Array.from({ length: 8 }, () => maxJitter.next()), [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
  maxJitter.reset();
  assert.equal(maxJitter.next(), 100);
  const minJitter = new Backoff({}, () => 0);
  assert.deepEqual([minJitter.next(), minJitter.next()], [0, 0]);
});

test('backoff adds the retry delay suggested by the server', () => {
  assert.equal(new Backoff({ min: 100 }, () => 0.5).next(2000), 2050);
});

test('backoff jitter covers the full range', () => {
  const delays = Array.from({ length: 1000 }, () => new Backoff({ min: 100 }).next());
  assert.ok(delays.every((delay) => delay >= 0 && delay < 100));
  for (let bucket = 0; bucket < 10; bucket++) {
    assert.ok(delays.some((delay) => Math.floor(delay / 10) === bucket), `no delay between ${bucket * 10} and ${bucket * 10 + 10} ms`);
  }
});

test('durable frames get a unique idempotency key by default', () => {
  const [first, second] = [frameToProto({ channel: 'c' }), frameToProto({ channel: 'c' })];
  assert.match(first.idempotencyKey, /^[0-9a-f-]{36}$/);
  assert.notEqual(first.idempotencyKey, second.idempotencyKey);
  assert.equal(frameToProto({ channel: 'c', idempotencyKey: 'order-1' }).idempotencyKey, 'order-1');
  assert.equal(frameToProto({ channel: 'c', idempotencyKey: '' }).idempotencyKey, '');
  assert.equal(frameToProto({ channel: 'c', ephemeral: true }).idempotencyKey, '');
});

test('a batch is idempotent if it has durable frames and each of them has a key', () => {
  const keyed = frameToProto({ channel: 'c' });
  const keyless = frameToProto({ channel: 'c', idempotencyKey: '' });
  const ephemeral = frameToProto({ channel: 'c', ephemeral: true });
  assert.ok(isIdempotent([keyed]));
  assert.ok(isIdempotent([keyed, ephemeral]));
  assert.ok(!isIdempotent([keyed, keyless]));
  assert.ok(!isIdempotent([ephemeral]));
});

// A lone surrogate would be sent as U+FFFD, changing the stream name or content.
test('rejects unencodable values and names the field', () => {
  for (const [frame, field] of [
    [{ channel: 'c\ud800' }, 'frame.channel'],
    [{ channel: 'c', scope: '\udc00' }, 'frame.scope'],
    [{ channel: 'c', payload: 'a\ud800b' }, 'frame.payload'],
    [{ channel: 'c', payload: new ArrayBuffer(1) as unknown as string }, 'frame.payload'],
    [{ channel: 'c', contentType: '\ud800' }, 'frame.content_type'],
    [{ channel: 'c', eventType: '\ud800' }, 'frame.event_type'],
    [{ channel: 'c', idempotencyKey: '\ud800' }, 'frame.idempotency_key'],
    [{ channel: 'c', headers: { '\ud800': '' } }, 'frame.headers'],
    [{ channel: 'c', headers: { a: '\ud800' } }, 'frame.headers["a"]'],
  ] as const) {
    assert.throws(() => frameToProto(frame), { code: 'INVALID_ARGUMENT', reason: 'INVALID_FIELD', field });
  }
  const valid = frameToProto({ channel: '\u{1f600}', payload: '\u{1f600}' });
  assert.deepEqual([valid.channel, Buffer.from(valid.payload).toString()], ['\u{1f600}', '\u{1f600}']);
  assert.deepEqual(frameToProto({ channel: 'c', payload: Buffer.from('ab') }).payload, Buffer.from('ab'));
});

// Runs withRetries on a call that throws each failure in turn, then succeeds. If
// options.failBeforeSend is true, each failure occurs before the request is sent.
async function runWithFailures(failures: FanfareError[], options: Partial<RetryOptions> & { failBeforeSend?: boolean } = {}) {
  let attempts = 0;
  const { failBeforeSend, ...retryOptions } = options;
  const outcome = await withRetries(async (_, markSent) => {
    const failure = failures[attempts++];
    if (!failBeforeSend) {
      markSent();
    }
    if (failure) {
      throw failure;
    }
    return 'published';
  }, { idempotent: true, backoff: new Backoff({ min: 0, max: 0 }), timeout: 10_000, signals: [], ...retryOptions }).catch((error: FanfareError) => error);
  return { attempts, outcome };
}

function newError(code: Code, reason = '', retryIn?: number): FanfareError {
  return new FanfareError(code, 'injected error', { reason, retryIn });
}

const connectionError = newError('UNAVAILABLE');
const notStoredErrors = [
  newError('UNAVAILABLE', 'STORE_UNAVAILABLE', 1),
  newError('UNAVAILABLE', 'DRAINING', 1),
  newError('RESOURCE_EXHAUSTED', 'PUBLISH_QUEUE_FULL', 1),
  newError('RESOURCE_EXHAUSTED', 'DISK_FULL', 1),
];
const maybeStoredErrors = [connectionError, newError('UNKNOWN', 'OUTCOME_UNKNOWN', 1), newError('INTERNAL'), newError('INTERNAL', 'INTERNAL'), newError('DEADLINE_EXCEEDED'), newError('CANCELLED')];

test('retries an idempotent call on any transient error', async () => {
  for (const failure of [...notStoredErrors, ...maybeStoredErrors]) {
    assert.deepEqual(await runWithFailures([failure, failure]), { attempts: 3, outcome: 'published' }, `${failure.code} ${failure.reason}`);
  }
});

test('retries a non-idempotent call only if nothing was stored', async () => {
  for (const failure of notStoredErrors) {
    assert.deepEqual(await runWithFailures([failure, failure], { idempotent: false }), { attempts: 3, outcome: 'published' });
  }
  assert.deepEqual(await runWithFailures([connectionError, connectionError], { idempotent: false, failBeforeSend: true }), { attempts: 3, outcome: 'published' });
  for (const failure of maybeStoredErrors) {
    const { attempts, outcome } = await runWithFailures([failure], { idempotent: false });
    assert.equal(attempts, 1);
    assert.ok(outcome instanceof FanfareError);
    assert.deepEqual([outcome.code, outcome.reason], ['UNKNOWN', 'OUTCOME_UNKNOWN']);
  }
});

test('does not retry permanent errors', async () => {
  for (const failure of [
    newError('INVALID_ARGUMENT', 'INVALID_FIELD'), newError('ALREADY_EXISTS', 'KEY_CONFLICT'), newError('ABORTED', 'EXPECTATION_FAILED'),
    newError('FAILED_PRECONDITION', 'PARTLY_DUPLICATE'), newError('PERMISSION_DENIED'), newError('UNAUTHENTICATED'), newError('UNIMPLEMENTED'),
    newError('RESOURCE_EXHAUSTED'), // a message too large for the server
  ]) {
    for (const idempotent of [true, false]) {
      assert.deepEqual(await runWithFailures([failure], { idempotent }), { attempts: 1, outcome: failure });
    }
  }
});

test('after a lost response, reports OUTCOME_UNKNOWN unless the retry proves that nothing was stored', async () => {
  const { outcome } = await runWithFailures([connectionError, newError('UNAUTHENTICATED')]);
  assert.equal((outcome as FanfareError).reason, 'OUTCOME_UNKNOWN');
  for (const rejection of [newError('ABORTED', 'EXPECTATION_FAILED'), newError('ALREADY_EXISTS', 'KEY_CONFLICT'), newError('FAILED_PRECONDITION', 'PARTLY_DUPLICATE')]) {
    assert.equal((await runWithFailures([connectionError, rejection])).outcome, rejection);
  }
});

test('retries without backoff after a token refresh', async () => {
  const tokenError = newError('UNAUTHENTICATED', 'TOKEN_EXPIRED');
  let refreshesLeft = 1;
  const tryRefresh = (error: FanfareError) => error.code === 'UNAUTHENTICATED' && refreshesLeft-- > 0;
  const oneHourBackoff = new Backoff({ min: 3_600_000, max: 3_600_000 }, () => 1);
  assert.deepEqual(await runWithFailures([tokenError], { tryRefresh, idempotent: false, backoff: oneHourBackoff }), { attempts: 2, outcome: 'published' });
  assert.deepEqual(await runWithFailures([tokenError, tokenError], { tryRefresh }), { attempts: 1, outcome: tokenError });
});

test('stops retrying at the timeout', async () => {
  const outageErrors = Array.from({ length: 1000 }, () => notStoredErrors[0]!);
  const fixedDelay = new Backoff({ min: 20, max: 20 }, () => 1);
  assert.equal((await runWithFailures(outageErrors, { timeout: 50, backoff: fixedDelay })).outcome, outageErrors[0]);
  const { outcome } = await runWithFailures([connectionError, ...outageErrors], { timeout: 50, backoff: fixedDelay });
  assert.equal((outcome as FanfareError).reason, 'OUTCOME_UNKNOWN');
});

test('stops when a signal is aborted before or during the call', async () => {
  const controller = new AbortController();
  const outcome = withRetries((signal) => new Promise((_, reject) => {
    signal.addEventListener('abort', () => reject(newError('CANCELLED')));
    controller.abort();
  }), { idempotent: true, backoff: new Backoff(), timeout: 10_000, signals: [undefined, controller.signal] });
  await assert.rejects(outcome, { code: 'CANCELLED' });

  let aborted = false;
  await assert.rejects(withRetries(async (signal) => {
    aborted = signal.aborted;
    throw newError('CANCELLED');
  }, { idempotent: true, backoff: new Backoff(), timeout: 10_000, signals: [AbortSignal.abort()] }), { code: 'CANCELLED' });
  assert.ok(aborted);
});

test('does not send a generated idempotency key that expired while connecting', async (t) => {
  let now = 0;
  t.mock.method(Date, 'now', () => now);
  await assert.rejects(withRetries(async (_, markSent) => {
    now += 600_000; // the system is suspended for 10 minutes, the lifetime of a generated key
    markSent();
  }, { idempotent: true, generatedKey: true, backoff: new Backoff(), timeout: Infinity, signals: [] }), { code: 'DEADLINE_EXCEEDED', reason: '' });
});
