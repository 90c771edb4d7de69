import assert from 'node:assert/strict';
import { test } from 'node:test';

import { EventStreamParser } from '../fanfare.js';
import { seededRandom } from './fake-server.js';

const utf8 = (text) => new TextEncoder().encode(text);

/** Parses the chunks and returns one record for each callback that the parser invoked. */
function parse(chunks, lastEventId) {
  const events = [];
  const parser = new EventStreamParser(
    {
      event: ({ type, data, lastEventId }) => events.push({ type, data, lastEventId }),
      id: (id) => events.push({ id }),
      retry: (milliseconds) => events.push({ retry: milliseconds }),
    },
    lastEventId,
  );
  chunks.forEach((chunk) => parser.push(chunk));
  return events;
}

/** Yields every way to split `bytes` into two chunks, and finally one chunk per byte. */
function* splits(bytes) {
  for (let at = 0; at <= bytes.length; at++) {
    yield [bytes.subarray(0, at), bytes.subarray(at)];
  }
  yield Array.from(bytes, (_, i) => bytes.subarray(i, i + 1));
}

const lines = [
  ': a comment',
  'retry: 2500',
  'id: 7-0',
  '',
  'id: 7-1',
  'event: placed',
  'data: für 3 €, 𝄞',
  'data',
  'data:  two spaces before this',
  '',
  ':',
  'event: ephemeral',
  'data: {"a": 1}',
  '',
  'id',
  'data: after an empty id',
  '',
  'data: never dispatched: the stream ends before the block does',
];

const expected = [
  { retry: 2500 },
  { id: '7-0' },
  { type: 'placed', data: 'für 3 €, 𝄞\n\n two spaces before this', lastEventId: '7-1' },
  { type: 'ephemeral', data: '{"a": 1}', lastEventId: '7-1' },
  { type: 'message', data: 'after an empty id', lastEventId: '' },
];

for (const [name, ending] of Object.entries({ LF: '\n', CR: '\r', CRLF: '\r\n' })) {
  for (const [spacing, formatLine] of Object.entries({
    'a space after colons': (line) => line,
    'no space after colons': (line) => line.replace(/^([^:]+:) (?! )/, '$1'),
  })) {
    test(`parses ${name} line endings with ${spacing}, wherever the input is split`, () => {
      const bytes = utf8(lines.map((line) => formatLine(line) + ending).join(''));
      for (const chunks of splits(bytes)) {
        assert.deepEqual(parse(chunks), expected, `split after ${chunks[0].length} bytes`);
      }
    });
  }
}

test('drops only a leading byte-order mark', () => {
  const bytes = utf8('\uFEFFdata: \uFEFFfirst\n\n\uFEFFdata: ignored: the BOM is part of the field name\n\ndata: last\n\n');
  for (const chunks of splits(bytes)) {
    assert.deepEqual(
      parse(chunks).filter(({ type }) => type),
      [
        { type: 'message', data: '\uFEFFfirst', lastEventId: '' },
        { type: 'message', data: 'last', lastEventId: '' },
      ],
      `split after ${chunks[0].length} bytes`,
    );
  }
});

test('replaces invalid UTF-8 with U+FFFD', () => {
  const bytes = Uint8Array.from([...utf8('data: a'), 0xff, 0xc3, ...utf8('b\n\ndata: c\n\n')]);
  for (const chunks of splits(bytes)) {
    assert.deepEqual(parse(chunks).map(({ data }) => data), ['a\uFFFD\uFFFDb', 'c']);
  }
});

test('dispatches an event for an empty data field, but not for a block without data', () => {
  assert.deepEqual(parse([utf8('data:\n\nevent: placed\n\ndata\ndata\n\n')]), [
    { type: 'message', data: '', lastEventId: '' },
    { id: '' },
    { type: 'message', data: '\n', lastEventId: '' },
  ]);
});

test('resets the event type after each block', () => {
  const types = parse([utf8('event: placed\n\ndata: 1\n\nevent: placed\ndata: 2\n\ndata: 3\n\n')]).flatMap(({ type }) => type ?? []);
  assert.deepEqual(types, ['message', 'placed', 'message']);
});

test('ignores an ID with NUL, a non-numeric retry and unknown fields', () => {
  assert.deepEqual(parse([utf8('id: 1\nid: 2\0\nretry: 1e3\nretry: -1\nretry:\nData: x\n data: x\ndata : x\ndata: 3\n\n')]), [
    { type: 'message', data: '3', lastEventId: '1' },
  ]);
});

test('starts with the given last event ID', () => {
  assert.deepEqual(parse([utf8('data: 1\n\n')], '5-5'), [{ type: 'message', data: '1', lastEventId: '5-5' }]);
});

/** A non-incremental reference implementation of the WHATWG event stream parser. */
function referenceParse(text) {
  const events = [];
  let [data, type, id] = [[], '', ''];
  const completeLines = text.replace(/^\uFEFF/, '').split(/\r\n|\r|\n/);
  completeLines.pop(); // discard the unterminated line
  for (const line of completeLines) {
    if (line === '') {
      events.push(data.length ? { type: type || 'message', data: data.join('\n'), lastEventId: id } : { id });
      [data, type] = [[], ''];
      continue;
    }
    const [, field, value = ''] = /^([^:]*)(?:: ?([^]*))?$/.exec(line);
    if (field === 'data') {
      data.push(value);
    } else if (field === 'event') {
      type = value;
    } else if (field === 'id' && !value.includes('\0')) {
      id = value;
    } else if (field === 'retry' && /^[0-9]+$/.test(value)) {
      events.push({ retry: Number(value) });
    }
  }
  return events;
}

test('matches the reference parser on random input split at random offsets', () => {
  const random = seededRandom(20260102);
  const pieces = ['data', 'event', 'id', 'retry', ':', ': ', ' ', '\n', '\n', '\r', '\r\n', '\n\n', '12', 'é', '𝄞', '\uFEFF', '\0', '\u2028', '\u0085', 'x'];
  for (let round = 0; round < 3000; round++) {
    const text = Array.from({ length: 1 + random(30) }, () => pieces[random(pieces.length)]).join('');
    const bytes = utf8(text);
    const chunks = [];
    for (let from = 0; from < bytes.length; ) {
      const to = from + random(5);
      chunks.push(bytes.subarray(from, to));
      from = to;
    }
    assert.deepEqual(parse(chunks), referenceParse(text), JSON.stringify(text));
  }
});

test('parses a one-megabyte line from small chunks', () => {
  const line = utf8(`data: ${'x'.repeat(2 ** 20)}\n\n`);
  const chunks = [];
  for (let at = 0; at < line.length; at += 64) {
    chunks.push(line.subarray(at, at + 64));
  }
  assert.equal(parse(chunks)[0].data.length, 2 ** 20);
});
