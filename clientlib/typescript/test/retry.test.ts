import assert from 'node:assert/strict';
import { test } from 'node:test';

import { FanfareError, type Code } from '../src/errors.js';
import { isIdempotent, frameToProto } from '../src/publish.js';
import { Backoff, withRetries, type RetryOptions } from '../src/retry.js';

test('backoff doubles up to the maximum', () => {
  const longest = new Backoff({ min: 100, max: 5000 }, () => 1);
  assert.deepEqual(Array.from({ length: 8 }, () => longest.next()), [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
  longest.reset();
  assert.equal(longest.next(), 100);
  const shortest = new Backoff({}, () => 0);
  assert.deepEqual([shortest.next(), shortest.next()], [0, 0]);
});

test('backoff adds the server delay', () => {
  assert.equal(new Backoff({ min: 100 }, () => 0.5).next(2000), 2050);
});

test('backoff jitter covers the full range', () => {
  const delays = Array.from({ length: 1000 }, () => new Backoff({ min: 100 }).next());
  assert.ok(delays.every((wait) => wait >= 0 && wait < 100));
  for (let tenth = 0; tenth < 10; tenth++) {
    assert.ok(delays.some((wait) => Math.floor(wait / 10) === tenth), `no delay between ${tenth * 10} and ${tenth * 10 + 10} ms`);
  }
});

test('durable frames get a unique idempotency key by default', () => {
  const [one, other] = [frameToProto({ channel: 'c' }), frameToProto({ channel: 'c' })];
  assert.match(one.idempotencyKey, /^[0-9a-f-]{36}$/);
  assert.notEqual(one.idempotencyKey, other.idempotencyKey);
  assert.equal(frameToProto({ channel: 'c', idempotencyKey: 'order-1' }).idempotencyKey, 'order-1');
  assert.equal(frameToProto({ channel: 'c', idempotencyKey: '' }).idempotencyKey, '');
  assert.equal(frameToProto({ channel: 'c', ephemeral: true }).idempotencyKey, '');
});

test('a batch is idempotent if it has durable frames and all have keys', () => {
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

// Runs withRetries on a call that throws each failure in turn, then succeeds.
async function runWithFailures(failures: FanfareError[], options: Partial<RetryOptions> & { unsent?: boolean } = {}) {
  let attempts = 0;
  const { unsent, ...retries } = options;
  const outcome = await withRetries(async (_, sent) => {
    const failure = failures[attempts++];
    if (!unsent) {
      sent();
    }
    if (failure) {
      throw failure;
    }
    return 'published';
  }, { idempotent: true, backoff: new Backoff({ min: 0, max: 0 }), timeout: 10_000, signals: [], ...retries }).catch((error: FanfareError) => error);
  return { attempts, outcome };
}

function newError(code: Code, reason = '', retryIn?: number): FanfareError {
  return new FanfareError(code, 'injected error', { reason, retryIn });
}

const disconnected = newError('UNAVAILABLE');
const notStored = [
  newError('UNAVAILABLE', 'STORE_UNAVAILABLE', 1),
  newError('UNAVAILABLE', 'DRAINING', 1),
  newError('RESOURCE_EXHAUSTED', 'PUBLISH_QUEUE_FULL', 1),
  newError('RESOURCE_EXHAUSTED', 'DISK_FULL', 1),
];
const maybeStored = [disconnected, newError('UNKNOWN', 'OUTCOME_UNKNOWN', 1), newError('INTERNAL'), newError('INTERNAL', 'INTERNAL'), newError('DEADLINE_EXCEEDED'), newError('CANCELLED')];

test('retries an idempotent call on any transient error', async () => {
  for (const failure of [...notStored, ...maybeStored]) {
    assert.deepEqual(await runWithFailures([failure, failure]), { attempts: 3, outcome: 'published' }, `${failure.code} ${failure.reason}`);
  }
});

test('retries a non-idempotent call only if nothing was stored', async () => {
  for (const failure of notStored) {
    assert.deepEqual(await runWithFailures([failure, failure], { idempotent: false }), { attempts: 3, outcome: 'published' });
  }
  assert.deepEqual(await runWithFailures([disconnected, disconnected], { idempotent: false, unsent: true }), { attempts: 3, outcome: 'published' });
  for (const failure of maybeStored) {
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
  const { outcome } = await runWithFailures([disconnected, newError('UNAUTHENTICATED')]);
  assert.equal((outcome as FanfareError).reason, 'OUTCOME_UNKNOWN');
  for (const definitive of [newError('ABORTED', 'EXPECTATION_FAILED'), newError('ALREADY_EXISTS', 'KEY_CONFLICT'), newError('FAILED_PRECONDITION', 'PARTLY_DUPLICATE')]) {
    assert.equal((await runWithFailures([disconnected, definitive])).outcome, definitive);
  }
});

test('retries without backoff after a token refresh', async () => {
  const rejected = newError('UNAUTHENTICATED', 'TOKEN_EXPIRED');
  let tokens = 1;
  const tryRefresh = (error: FanfareError) => error.code === 'UNAUTHENTICATED' && tokens-- > 0;
  const oneHour = new Backoff({ min: 3_600_000, max: 3_600_000 }, () => 1);
  assert.deepEqual(await runWithFailures([rejected], { tryRefresh, idempotent: false, backoff: oneHour }), { attempts: 2, outcome: 'published' });
  assert.deepEqual(await runWithFailures([rejected, rejected], { tryRefresh }), { attempts: 1, outcome: rejected });
});

test('stops retrying at the timeout', async () => {
  const outage = Array.from({ length: 1000 }, () => notStored[0]!);
  const fixedDelay = new Backoff({ min: 20, max: 20 }, () => 1);
  assert.equal((await runWithFailures(outage, { timeout: 50, backoff: fixedDelay })).outcome, outage[0]);
  const { outcome } = await runWithFailures([disconnected, ...outage], { timeout: 50, backoff: fixedDelay });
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

test('does not send a generated key after a suspend while connecting', async (t) => {
  let now = 0;
  t.mock.method(Date, 'now', () => now);
  await assert.rejects(withRetries(async (_, markSent) => {
    now += 600_000;
    markSent();
  }, { idempotent: true, generatedKey: true, backoff: new Backoff(), timeout: Infinity, signals: [] }), { code: 'DEADLINE_EXCEEDED', reason: '' });
});
