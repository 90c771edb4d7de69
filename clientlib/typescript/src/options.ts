// Checks for mistakes that the compiler misses: in plain JavaScript, or in an object that is not a literal.

import type { Task } from './claimed-task.js';
import { invalidField } from './errors.js';
import type { Frame } from './events.js';

/** Lists every key of T. The compiler refuses a list that lacks one, so a valid key is never rejected. */
export type Keys<T> = Readonly<Record<keyof T, true>>;

const receivedFrameKeys: Keys<Omit<Frame, 'json'>> = {
  type: true, payload: true, contentType: true, eventType: true, headers: true, ephemeral: true, position: true, sender: true, created: true, source: true,
};
const receivedTaskKeys: Keys<Task> = {
  id: true, leaseToken: true, channel: true, group: true, payload: true, contentType: true, headers: true, uniqueKey: true, maxAttempts: true,
  attempt: true, lastError: true, created: true,
};

/**
 * Rejects a key that is not known, unless its value is undefined. Ignoring it could lose a payload or a
 * condition. `tolerated` has the keys of related calls, with which the caller may share the object.
 */
export function checkKeys<T extends object>(path: string, object: T, known: NoInfer<Keys<T>>, tolerated: object = known): void {
  checkObject(path, object);
  const fields = object as Record<string, unknown>;
  for (const key of Object.keys(fields)) {
    if (!Object.hasOwn(known, key) && fields[key] !== undefined && !Object.hasOwn(tolerated, key) && !Object.hasOwn(receivedKeys(fields), key)) {
      throw invalidField(`${path}.${key}`, `is unknown; the known keys are ${Object.keys(known).join(', ')}`);
    }
  }
}

/**
 * A received frame or task may be spread into a new one, although not all of its fields are inputs.
 * Each has two signs, because the caller may have removed a field.
 */
function receivedKeys(fields: Record<string, unknown>): object {
  if (fields.type === 'frame' || ('sender' in fields && 'created' in fields && 'contentType' in fields)) {
    return receivedFrameKeys;
  }
  return 'leaseToken' in fields || 'lastError' in fields ? receivedTaskKeys : {};
}

/**
 * Rejects a value whose content is not in its fields: a primitive, a collection, a promise or a bare
 * signal. Instances of other classes are valid. An AbortController, for example, has a `signal`.
 */
export function checkObject(path: string, value: unknown): void {
  if (typeof value !== 'object' || value === null || Symbol.iterator in value || value instanceof Promise || value instanceof AbortSignal) {
    throw invalidField(path, `must be a plain object, not ${Object.prototype.toString.call(value).slice('[object '.length, -1)}`);
  }
}

/** Rejects a second argument, such as a payload, options or a callback. The index from `Array.map` is harmless. */
export function checkOneArgument(args: ArrayLike<unknown>, usage: string): void {
  if (args[1] !== undefined && !Array.isArray(args[2])) {
    throw new TypeError(`unexpected second argument; ${usage}`);
  }
}
