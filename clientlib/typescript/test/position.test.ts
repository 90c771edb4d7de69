import assert from 'node:assert/strict';
import { test } from 'node:test';

import { Position } from '@fanfare/client';

test('positions round-trip without losing precision', () => {
  // 9223372036854775807 (2^63 - 1) is the largest valid value. 9007199254740993 (2^53 + 1)
  // is the smallest positive integer that a JavaScript number cannot represent.
  for (const text of ['0-0', '7-5', '9223372036854775807-9223372036854775807', '9007199254740993-9007199254740995']) {
    const position = Position.parse(text);
    assert.equal(String(position), text);
    assert.equal(JSON.stringify({ position }), `{"position":"${text}"}`);
    assert.ok(position.equals(Position.parse(text)));
  }
  assert.equal(Position.parse('9007199254740993-1').epoch, 9007199254740993n);
  assert.ok(!Position.parse('7-5').equals(Position.parse('7-6')));
  assert.ok(!Position.parse('7-5').equals(Position.parse('8-5')));
  assert.ok(Position.zero.equals(Position.parse('0-0')));
});

test('rejects invalid positions', () => {
  for (const text of ['', '7', '7-', '-5', '7-5-3', '07-5', '7-05', '7--5', '-7-5', '+7-5', ' 7-5', '7-5\n', '7.0-5', '0x7-5', '7-5n', '٧-٥', '99999999999999999999-1']) {
    assert.throws(() => Position.parse(text), SyntaxError, JSON.stringify(text));
  }
  assert.throws(() => Position.parse('9223372036854775808-1'), RangeError);
  assert.throws(() => new Position(1n, -1n), RangeError);
});
