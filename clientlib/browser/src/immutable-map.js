// With the server's limit of 10,000 entries, a change copies two arrays of about 100 references.
const chunkSize = 128;

/**
 * A read-only map whose versions share their unchanged parts. Frameworks detect a change by identity,
 * and copying a Map for each one would take time in proportion to its size.
 *
 * Each key has a slot in a chunked array. All versions share the slots, which are only ever added.
 * @template Value
 */
export class ImmutableMap {
  /** @type {Map<string, number>} */
  #slots = new Map();
  /** @type {(readonly [string, Value] | undefined)[][]} */
  #chunks = [];
  #size = 0;

  // Keeps Vue from wrapping instances in a Proxy, which cannot access private fields.
  get [Symbol.toStringTag]() {
    return 'ImmutableMap';
  }

  /**
   * Returns a version of a map with the changes, in which undefined removes a key.
   * @template Value
   * @param {ImmutableMap<Value>} map
   * @param {Iterable<readonly [string, Value | undefined]>} changes
   * @returns {ImmutableMap<Value>}
   */
  static change(map, changes) {
    /** @type {ImmutableMap<Value>} */
    const next = new ImmutableMap();
    // An empty map shares nothing, so that unrelated maps can start from the same one.
    if (map.#size > 0) {
      [next.#slots, next.#chunks, next.#size] = [map.#slots, [...map.#chunks], map.#size];
    }
    let changed = false;
    for (const [key, value] of changes) {
      if (value !== next.get(key)) {
        next.#set(key, value, map);
        changed = true;
      }
    }
    // Rebuilding frees the slots of removed keys.
    const sparse = next.#slots.size > 2 * next.#size + chunkSize;
    return !changed ? map : sparse ? ImmutableMap.change(new ImmutableMap(), next) : next;
  }

  /**
   * @param {string} key
   * @param {Value | undefined} value
   * @param {ImmutableMap<Value>} previous the version whose chunks must stay unchanged
   */
  #set(key, value, previous) {
    this.#size += Number(value !== undefined) - Number(this.has(key));
    const slot = this.#slots.get(key) ?? this.#slots.size;
    this.#slots.set(key, slot);
    const i = Math.floor(slot / chunkSize);
    if (!this.#chunks[i] || this.#chunks[i] === previous.#chunks[i]) {
      this.#chunks[i] = this.#chunks[i]?.slice() ?? [];
    }
    this.#chunks[i][slot % chunkSize] = value === undefined ? undefined : [key, value];
  }

  get size() {
    return this.#size;
  }

  /** @param {string} key */
  get(key) {
    const slot = this.#slots.get(key);
    return slot === undefined ? undefined : this.#chunks[Math.floor(slot / chunkSize)]?.[slot % chunkSize]?.[1];
  }

  /** @param {string} key */
  has(key) {
    return this.get(key) !== undefined;
  }

  /** @returns {Generator<[string, Value], undefined>} */
  *entries() {
    for (const chunk of this.#chunks) {
      for (const pair of chunk) {
        if (pair) {
          yield [pair[0], pair[1]];
        }
      }
    }
  }

  /** @returns {Generator<string, undefined>} */
  *keys() {
    for (const [key] of this) {
      yield key;
    }
  }

  /** @returns {Generator<Value, undefined>} */
  *values() {
    for (const [, value] of this) {
      yield value;
    }
  }

  /**
   * @param {(value: Value, key: string, map: this) => void} f
   * @param {unknown} [thisArg]
   */
  forEach(f, thisArg) {
    for (const [key, value] of this) {
      f.call(thisArg, value, key, this);
    }
  }

  [Symbol.iterator]() {
    return this.entries();
  }
}
