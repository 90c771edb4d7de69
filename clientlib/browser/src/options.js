// Validates options and stream names.

import { FanfareError } from './errors.js';

/** @import { ClientOptions, LiveQueryOptions, Stream, StreamName, SubscribeOptions } from '../fanfare.js' */

// The server's limits.
const [maxNameBytes, maxInfoBytes] = [255, 1024];

export const presencePrefix = 'fanfare.presence.';

/** @param {ClientOptions} options */
export function checkClientOptions(options) {
  const { credentials = 'same-origin', maxSilence = 1 } = options;
  if (!['same-origin', 'include', 'omit'].includes(credentials)) {
    throw new TypeError(
      `option "credentials" must be 'same-origin', 'include' or 'omit', got ${JSON.stringify(credentials)}`,
    );
  }
  if (!(maxSilence > 0)) {
    throw new TypeError(`option "maxSilence" must be a positive number of milliseconds, got ${maxSilence}`);
  }
  checkTypes(options, { token: 'function', signUrl: 'function', pauseWhenHidden: 'boolean' });
  return options;
}

/** @param {SubscribeOptions} options */
export function checkSubscribeOptions(options) {
  const startOptions = Object.keys(startParams(options));
  if (startOptions.length > 1) {
    throw new TypeError(`options "${startOptions.join('" and "')}" are mutually exclusive`);
  }
  if (options.from !== undefined && !['oldest', 'live'].includes(options.from)) {
    throw new TypeError(`option "from" must be 'oldest' or 'live', got ${JSON.stringify(options.from)}`);
  }
  if (options.last !== undefined && !(Number.isSafeInteger(options.last) && options.last >= 0)) {
    throw new TypeError(`option "last" must be a non-negative integer, got ${options.last}`);
  }
  checkTypes(options, { join: 'string', member: 'string', waitForCapacity: 'boolean' });
  return options;
}

/**
 * Returns the options with their defaults.
 * @param {unknown} fetch
 * @param {LiveQueryOptions<any>} options
 */
export function checkQueryOptions(fetch, { jitter = 100, interval = 1_000, onchange }) {
  if (typeof fetch !== 'function') {
    throw new TypeError(`the argument after the streams must be a function, got ${typeof fetch}`);
  }
  for (const [name, value] of Object.entries({ jitter, interval })) {
    if (!(Number.isFinite(value) && value >= 0)) {
      throw new TypeError(`option "${name}" must be a non-negative number of milliseconds, got ${value}`);
    }
  }
  return { jitter, interval, onchange };
}

/**
 * @param {Record<string, any>} options
 * @param {Record<string, string>} types
 */
function checkTypes(options, types) {
  for (const [name, type] of Object.entries(types)) {
    if (options[name] !== undefined && typeof options[name] !== type) {
      throw new TypeError(`option "${name}" must be a ${type}, got ${typeof options[name]}`);
    }
  }
}

/**
 * Returns the start options that are set. An `after` of null or '' counts as unset,
 * since it often comes from empty storage or an empty attribute.
 * @param {SubscribeOptions} options
 */
export function startParams({ after, last, from }) {
  return Object.fromEntries(
    Object.entries({ after: after || undefined, last, from }).filter(([, value]) => value !== undefined),
  );
}

/**
 * @param {StreamName} name
 * @returns {Stream}
 */
export function toStream(name) {
  if (typeof name?.channel !== 'string' || typeof (name.scope ?? '') !== 'string') {
    throw new TypeError('stream must be { channel: string, scope?: string }');
  }
  return Object.freeze({ channel: name.channel, scope: name.scope ?? '' });
}

/**
 * Applies the server's rules, so that one subscription cannot fail the request of all. Names
 * often come from user input, so the error is returned for onerror rather than thrown.
 * @param {{ stream: Stream, join?: string, member?: string }} subscription
 */
export function findInvalidField({ stream, join = '', member = '' }) {
  // The presence prefix does not count towards the limits, also where a feed's scope names a channel.
  /** @param {string} name */
  const unprefixed = (name) => (name.startsWith(presencePrefix) ? name.slice(presencePrefix.length) : name);
  const isFeed = stream.channel === 'fanfare.feed';
  const [channel, scope] = [unprefixed(stream.channel), isFeed ? unprefixed(stream.scope) : stream.scope];
  if (channel === '') {
    return invalidField('channel', `is empty; it must be 1 to ${maxNameBytes} bytes`);
  }
  if (channel.startsWith('fanfare.') && !isFeed) {
    return invalidField('channel', 'must not begin with "fanfare.", which is reserved');
  }
  if (isFeed && (scope === '' || scope.startsWith('fanfare.'))) {
    return invalidField('scope', 'must be the name of the channel whose feed to read');
  }
  for (const [field, text] of Object.entries({ channel, scope, member, join })) {
    const [limit, forbidden] = field === 'join' ? [maxInfoBytes, /[\0\p{Cs}]/u] : [maxNameBytes, /[\p{Cc}\p{Cs}]/u];
    const { length } = new TextEncoder().encode(text);
    if (length > limit) {
      return invalidField(field, `is too long: ${length} bytes; the limit is ${limit}`);
    }
    if (forbidden.test(text)) {
      return invalidField(field, 'contains a control character or an unpaired surrogate');
    }
  }
  return undefined;
}

/**
 * @param {string} field
 * @param {string} problem
 */
export function invalidField(field, problem) {
  return new FanfareError(`${field} ${problem}`, {
    status: 400,
    code: 'INVALID_ARGUMENT',
    reason: 'INVALID_FIELD',
    field,
  });
}
