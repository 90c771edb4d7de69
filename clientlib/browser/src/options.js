// Validates options and stream names.

import { FanfareError } from './errors.js';

/** @import { ClientOptions, LiveQueryOptions, Prefix, PresenceOptions, Stream, StreamName, SubscribeOptions } from '../fanfare.js' */

// The server's limits.
const [maxNameBytes, maxInfoBytes] = [255, 1024];

export const presencePrefix = 'fanfare.presence.';

/**
 * Lists every key of T. The type checker refuses a list that lacks one, so a valid key is never rejected.
 * @template T
 * @typedef {Record<keyof T, true>} Keys
 */

/** @type {Keys<ClientOptions>} */
const clientKeys = {
  server: true,
  token: true,
  signUrl: true,
  credentials: true,
  pauseWhenHidden: true,
  idleTimeout: true,
  onstatus: true,
  onerror: true,
};
/** @type {Keys<SubscribeOptions>} */
const subscribeKeys = {
  after: true,
  last: true,
  from: true,
  join: true,
  member: true,
  waitForCapacity: true,
  signal: true,
  onsubscribed: true,
  onframe: true,
  ongap: true,
  oncaughtup: true,
  onclosed: true,
  onstatus: true,
  onerror: true,
};
/** @type {Keys<PresenceOptions>} */
const presenceKeys = { join: true, member: true, onchange: true, signal: true };

/**
 * Rejects a key that is not known, unless its value is undefined. Ignoring it could lose a payload or a callback.
 * @template {Record<string, any>} T
 * @param {string} name
 * @param {T} object
 * @param {NoInfer<Keys<T>>} known
 */
export function checkKeys(name, object, known) {
  checkObject(name, object);
  const unknown = Object.keys(object).find((key) => !Object.hasOwn(known, key) && object[key] !== undefined);
  if (unknown !== undefined) {
    throw new TypeError(`unknown key "${unknown}" in ${name}; the known keys are ${Object.keys(known).join(', ')}`);
  }
}

/**
 * Rejects a value whose content is not in its fields: a primitive, a collection, a promise or a bare
 * signal. Instances of other classes are valid. An AbortController, for example, has a `signal`.
 * @param {string} name
 * @param {unknown} value
 */
export function checkObject(name, value) {
  const isObject = typeof value === 'object' && value !== null;
  if (!isObject || Symbol.iterator in value || value instanceof Promise || value instanceof AbortSignal) {
    const type = Object.prototype.toString.call(value).slice('[object '.length, -1);
    throw new TypeError(`${name} must be a plain object, got ${type}`);
  }
}

/** @param {ClientOptions} options */
export function checkClientOptions(options) {
  checkKeys('options', options, clientKeys);
  const { credentials = 'same-origin', idleTimeout = 1 } = options;
  if (!['same-origin', 'include', 'omit'].includes(credentials)) {
    throw new TypeError(
      `option "credentials" must be 'same-origin', 'include' or 'omit', got ${JSON.stringify(credentials)}`,
    );
  }
  if (!(idleTimeout > 0)) {
    throw new TypeError(`option "idleTimeout" must be a positive number of milliseconds, got ${idleTimeout}`);
  }
  checkTypes(options, { token: 'function', signUrl: 'function', pauseWhenHidden: 'boolean' });
  return options;
}

/** @param {SubscribeOptions} options */
export function checkSubscribeOptions(options) {
  checkKeys('options', options, subscribeKeys);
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

/** @param {PresenceOptions} options */
export function checkPresenceOptions(options) {
  checkKeys('options', options, presenceKeys);
  checkTypes(options, { join: 'string', member: 'string' });
  return options;
}

/**
 * Returns the options with their defaults.
 * @param {unknown} fetch
 * @param {LiveQueryOptions<any>} options
 */
export function checkQueryOptions(fetch, options) {
  checkKeys('options', options, { jitter: true, interval: true, onchange: true, signal: true });
  const { jitter = 100, interval = 1_000, onchange } = options;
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
  // A larger object can name a stream. Reading its other fields would make a reactive effect subscribe
  // again whenever they change. Without a scope, however, its other keys may be meant as one.
  if (!('scope' in name)) {
    checkKeys('stream', name, { channel: true, scope: true });
  }
  return Object.freeze({ channel: name.channel, scope: name.scope ?? '' });
}

/**
 * Returns a stream whose scope is the prefix. The empty prefix selects a whole channel, so it is no default.
 * @param {Prefix} name
 * @returns {Stream}
 */
export function prefixToStream(name) {
  if (typeof name?.channel !== 'string' || typeof name.prefix !== 'string') {
    throw new TypeError('a live map needs { channel: string, prefix: string }; the prefix may be empty');
  }
  return Object.freeze({ channel: name.channel, scope: name.prefix });
}

/**
 * Applies the server's rules, so that one subscription cannot fail the request of all. Names
 * often come from user input, so the error is returned for onerror rather than thrown.
 * @param {{ stream: Stream, join?: string, member?: string }} subscription
 */
export function findInvalidField({ stream, join = '', member = '' }, scopeField = 'scope') {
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
  for (const [field, text] of Object.entries({ channel, [scopeField]: scope, member, join })) {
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
