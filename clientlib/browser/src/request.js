// Turns followers into the URL and headers of an event stream request.

import { FanfareError } from './errors.js';
import { invalidField } from './options.js';

/** @import { Follower } from './follower.js' */
/** @import { Watcher } from './map.js' */
/** @import { Subscriber } from './subscriber.js' */
/** @import { Entry, Route } from './types.js' */

// The server's limit on the streams of one request.
const maxStreams = 50;

// The URL space for streams and joins, and the part that each stream reserves for its start.
// nginx and other proxies limit a request line to 8 KiB.
const [maxQueryBytes, startBytes] = [7_500, 50];

/** @type {Route} */
export const eventsRoute = {
  path: '/v1/events',
  events: [
    'message',
    'fanfare.subscribed',
    'fanfare.gap',
    'fanfare.caught_up',
    'fanfare.status',
    'fanfare.closed',
    'fanfare.error',
  ],
  limit: (n) => `too many subscriptions: a client can follow at most ${n} streams, whose names and joins`,
  query({ stream, join }, index) {
    const name = `${encodeURIComponent(stream.channel)}/${encodeURIComponent(stream.scope)}`;
    return String(new URLSearchParams({ stream: name, ...(join !== undefined && { [`join.${index}`]: join }) }));
  },
  signRequest: (entries) => ({
    streams: entries.map(({ stream, join }) => (join === undefined ? { ...stream } : { ...stream, join })),
  }),
  parameters: (entries) => [
    'per_stream=true',
    'heartbeat=event',
    'event_ids=false', // subscribers track their own positions
    ...entries.flatMap(({ start }, i) => Object.entries(start).map(([name, value]) => `${name}.${i}=${value}`)),
  ],
  headers: resumeHeaders,
  matches: ({ channel, scope }, { stream }) => !stream || (stream.channel === channel && stream.scope === scope),
};

/**
 * The scope of each of this route's streams is a prefix.
 * @type {Route}
 */
export const watchRoute = {
  path: '/v1/watch',
  events: ['message', 'fanfare.removed', 'fanfare.synced', 'fanfare.status', 'fanfare.error'],
  optional: true,
  startsWithHeartbeat: true,
  limit: (n) => `too many live maps: a client can watch at most ${n} prefixes, whose names`,
  query: ({ stream }) => String(new URLSearchParams({ channel: stream.channel, prefix: stream.scope })),
  signRequest: (entries) => ({
    streams: [],
    watches: entries.map(({ stream }) => ({ channel: stream.channel, prefix: stream.scope })),
  }),
  parameters: () => ['heartbeat=event'],
  matches: ({ channel, scope: prefix }, body) =>
    body.stream
      ? body.stream.channel === channel && body.stream.scope.startsWith(prefix)
      : body.channel === channel && body.prefix === prefix,
  // A new set is at least as new as its request. Changes from an overlapping connection could be
  // newer than that set, and the map would then go back.
  handOver: (entries) =>
    entries.forEach(({ followers }) => /** @type {Watcher[]} */ (followers).forEach((watcher) => watcher.expectSet())),
};

/**
 * Groups followers into the entries of a request. Followers share an entry if they have
 * the same stream, start and join. Those that do not fit into the request are refused.
 * @param {Route} route
 * @param {Iterable<Follower>} followers
 * @returns {{ entries: Entry[], member: string | undefined }}
 */
export function planEntries(route, followers) {
  const entries = new Map();
  let member;
  let queryBytes = 0;
  const candidates = [...followers].filter(({ ended, invalid }) => !ended && !invalid);
  // A follower that was refused must not displace one that is being served.
  for (const follower of candidates.sort((a, b) => Number(a.refused) - Number(b.refused))) {
    const { stream, start, join, position } = follower;
    const key = JSON.stringify([stream, start, join]);
    const bytes = entries.has(key) ? 0 : route.query(follower, entries.size).length + startBytes;
    if ((!entries.has(key) && entries.size === maxStreams) || queryBytes + bytes > maxQueryBytes) {
      const message = `${route.limit(maxStreams)} must fit in a URL of ${maxQueryBytes} bytes`;
      follower.refuse(new FanfareError(message, { status: 429, code: 'RESOURCE_EXHAUSTED', reason: 'LIMIT_REACHED' }));
    } else if (member && follower.member && follower.member !== member) {
      follower.end(
        invalidField('member', `must be the same in all of a client's subscriptions: ${JSON.stringify(member)}`),
      );
    } else {
      follower.refused = follower.awaitsCapacity = false;
      member ||= follower.member;
      queryBytes += bytes;
      entries.set(
        key,
        entries.get(key) ?? {
          stream,
          start,
          join,
          position,
          followers: [],
          answered: false,
          caughtUp: false,
          ended: false,
        },
      );
      entries.get(key).followers.push(follower);
    }
  }
  return { entries: [...entries.values()], member };
}

/**
 * Last-Event-ID makes the server report possibly missed ephemeral frames, even on streams
 * where this client has seen none. It applies to all entries, so all must have been interrupted.
 * @param {Entry[]} entries
 * @returns {Record<string, string>}
 */
function resumeHeaders(entries) {
  const interrupted = entries.every(({ followers }) =>
    /** @type {Subscriber[]} */ (followers).every(({ entry, ephemeralGapDue }) => !entry && ephemeralGapDue),
  );
  return interrupted ? { 'Last-Event-ID': entries.map(({ position }) => position).join(',') } : {};
}
