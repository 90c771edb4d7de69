import assert from 'node:assert/strict';
import { test } from 'node:test';

import { parseJSON, type RowChange } from '@fanfare/client';

import { newClient, Server } from './server.js';

test('parseJSON turns only the numbers that would be rounded into strings', () => {
  for (const text of ['0', '-0', '0.00', '9007199254740991', '-9007199254740991', '0.1', '19.90', '1.500000000000000000000', '0.0000001', '1E3', '1.5e-7', '0.30000000000000004']) {
    assert.deepEqual(parseJSON(`[${text}]`), [Number(text)], text);
  }
  for (const text of ['9007199254740992', '-1234567890123456789', '1000000000000000000000', '0.12345678901234567890', '9007199254740993.0', '1e400', '1e-400']) {
    assert.deepEqual(parseJSON(`[${text}]`), [text], text);
  }
});

test('parseJSON leaves strings and syntax as they are', () => {
  const big = '12345678901234567890';
  assert.deepEqual(parseJSON(String.raw`{"${big}":"\"${big}\u0031\\","n":${big},"t":true}`), { [big]: `"${big}1\\`, n: big, t: true });
  for (const text of ['', `{${big}:1}`, `0${big}`, `[${big}.]`, `"${big}`]) {
    assert.throws(() => parseJSON(text), SyntaxError, text);
  }
});

// With quadratic backtracking, these inputs would run into the test file's timeout.
test('parseJSON handles long strings and numbers', () => {
  const zeros = '0'.repeat(1 << 20);
  const values = ['"'.repeat(1 << 20), `1.${zeros}1`, `0.${zeros}1`, `1${zeros}.0`];
  assert.deepEqual(parseJSON(`[${JSON.stringify(values[0])},${values.slice(1).join()}]`), values);
});

test('frame.json keeps large IDs, and frames can still be cloned', async (t) => {
  const client = newClient(t, (await Server.start(t)).address);
  await client.publish({ channel: 'c', payload: '{"op":"update","table":"t","old":{"id":1234567890123456789},"new":{"id":1234567890123456790}}' });
  const [frame] = (await client.readFrames({ channel: 'c' })).frames;
  const change = frame!.json<RowChange<{ id: number | string }>>();
  assert.ok(change.op === 'update' && !change.truncated);
  const ids: (number | string)[] = [change.old.id, change.new.id];
  assert.deepEqual(ids, ['1234567890123456789', '1234567890123456790']);
  assert.equal(structuredClone(frame!).type, 'frame');
});
