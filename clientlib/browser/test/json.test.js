import assert from 'node:assert/strict';
import { test } from 'node:test';

import { parseJSON } from '../fanfare.js';

test('keeps exact numbers as numbers, and turns the others into strings', () => {
  for (const literal of ['0', '-0', '9007199254740991', '-9007199254740991', '0.1', '1.50', '19.990000000000000000', '0.30000000000000004', '1e21', '1.0E-7', '0e999']) {
    assert.deepEqual(parseJSON(`{"n": [${literal}]}`), { n: [Number(literal)] });
  }
  for (const literal of ['9007199254740992', '-1234567890123456789', '100000000000000000000', '0.1234567890123456789', '12345678901234567.50', '9007199254740.993001', '1e400', '1e-400']) {
    assert.deepEqual(parseJSON(`{"n": [${literal}]}`), { n: [literal] });
  }
});

test('leaves strings alone', () => {
  const value = { '1234567890123456789': ['a "1234567890123456789" \\', '\\"1e400', '\u2028'] };
  assert.deepEqual(parseJSON(`[${JSON.stringify(value)},1234567890123456789]`), [value, '1234567890123456789']);
});

test('rejects what JSON.parse rejects', () => {
  for (const text of ['', '{1234567890123456789: 1}', '01234567890123456789', '1234567890123456789.', '1234567890123456789e', '"1234567890123456789']) {
    assert.throws(() => parseJSON(text), SyntaxError, text);
  }
});

test('handles megabytes of escapes and digits', () => {
  const digits = `1.${'0'.repeat(2 ** 20)}1`;
  assert.deepEqual(parseJSON(`["${'\\"'.repeat(2 ** 19)}",${digits}]`), ['"'.repeat(2 ** 19), digits]);
});
