// Turns subscribers into the URL and headers of an event stream request.

import { FanfareError } from './errors.js';
import { invalidField } from './options.js';

/** @import { Stream } from '../fanfare.js' */
/** @import { Subscriber } from './subscriber.js' */
/** @import { Entry } from './types.js' */

// The server's limit on the streams of one request.
const maxStreams = 50;

// The URL space for streams and joins, and the part that each stream reserves for its start.
// nginx and other proxies limit a request line to 8 KiB.
const [maxQueryBytes, startBytes] = [7_500, 50];

/**
 * Groups subscribers into the entries of a request. Subscribers share an entry if they have
 * the same stream, start and join. Those that do not fit into the request are refused.
 * @param {Iterable<Subscriber>} subscribers
 * @returns {{ entries: Entry[], member: string | undefined }}
 */
export function planEntries(subscribers) {
  const entries = new Map();
  let member;
  let queryBytes = 0;
  const candidates = [...subscribers].filter(({ ended, invalid }) => !ended && !invalid);
  // A subscriber that was refused must not displace one that is being served.
  for (const subscriber of candidates.sort((a, b) => Number(a.refused) - Number(b.refused))) {
    const { stream, start, join, position } = subscriber;
    const key = JSON.stringify([stream, start, join]);
    const bytes = entries.has(key) ? 0 : entryQuery(subscriber, entries.size).length + startBytes;
    if ((!entries.has(key) && entries.size === maxStreams) || queryBytes + bytes > maxQueryBytes) {
      const message = `too many subscriptions: a client can follow at most ${maxStreams} streams, whose names and joins must fit in a URL of ${maxQueryBytes} bytes`;
      subscriber.refuse(
        new FanfareError(message, { status: 429, code: 'RESOURCE_EXHAUSTED', reason: 'LIMIT_REACHED' }),
      );
    } else if (member && subscriber.member && subscriber.member !== member) {
      subscriber.end(
        invalidField('member', `must be the same in all of a client's subscriptions: ${JSON.stringify(member)}`),
      );
    } else {
      subscriber.refused = subscriber.awaitsCapacity = false;
      member ||= subscriber.member;
      queryBytes += bytes;
      entries.set(
        key,
        entries.get(key) ?? {
          stream,
          start,
          join,
          position,
          subscribers: [],
          answered: false,
          caughtUp: false,
          ended: false,
        },
      );
      entries.get(key).subscribers.push(subscriber);
    }
  }
  return { entries: [...entries.values()], member };
}

/**
 * @param {{ stream: Stream, join?: string }} subscription
 * @param {number} index
 */
export function entryQuery({ stream, join }, index) {
  const name = `${encodeURIComponent(stream.channel)}/${encodeURIComponent(stream.scope)}`;
  return String(new URLSearchParams({ stream: name, ...(join !== undefined && { [`join.${index}`]: join }) }));
}

/**
 * Appends to the URL without re-encoding it, because it may be signed.
 * @param {string} url
 * @param {Entry[]} entries
 */
export function withStarts(url, entries) {
  const starts = entries.flatMap(({ start }, i) =>
    Object.entries(start).map(([name, value]) => `&${name}.${i}=${value}`),
  );
  return `${url}${url.includes('?') ? '&' : '?'}per_stream=true&heartbeat=event${starts.join('')}`;
}

/**
 * Last-Event-ID makes the server report possibly missed ephemeral frames, even on streams
 * where this client has seen none. It applies to all entries, so all must have been interrupted.
 * @param {Entry[]} entries
 * @returns {Record<string, string>}
 */
export function resumeHeaders(entries) {
  const interrupted = entries.every(({ subscribers }) =>
    subscribers.every(({ entry, ephemeralGapDue }) => !entry && ephemeralGapDue),
  );
  return interrupted ? { 'Last-Event-ID': entries.map(({ position }) => position).join(',') } : {};
}
