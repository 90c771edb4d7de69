// Node warns about a leak when a signal has more than ten listeners. Many subscriptions
// may share a signal, so each signal gets one listener that runs all callbacks.
const callbacks = new WeakMap<AbortSignal, Map<symbol, () => void>>();
const listeners = new WeakMap<AbortSignal, () => void>();

/**
 * Runs callback when the signal aborts, or immediately if the signal has already aborted.
 * Returns a function that unregisters the callback.
 */
export function onAbort(signal: AbortSignal | undefined, callback: () => void): () => void {
  if (signal === undefined) {
    return () => {};
  }
  if (signal.aborted) {
    callback();
    return () => {};
  }
  const key = Symbol();
  ensureListener(signal).set(key, callback);
  return () => unregister(signal, key);
}

/** Reports whether the signal has aborted for another reason than the timeout of `AbortSignal.timeout`. */
export function isCanceled(signal: AbortSignal | undefined): boolean {
  return Boolean(signal?.aborted) && (signal?.reason as Error | null)?.name !== 'TimeoutError';
}

/** Adds the signal's shared listener if necessary, and returns the callbacks that the listener runs. */
function ensureListener(signal: AbortSignal): Map<symbol, () => void> {
  let signalCallbacks = callbacks.get(signal);
  if (signalCallbacks === undefined) {
    signalCallbacks = new Map();
    const newCallbacks = signalCallbacks;
    const listener = () => [...newCallbacks.values()].forEach((callback) => callback());
    callbacks.set(signal, signalCallbacks);
    listeners.set(signal, listener);
    signal.addEventListener('abort', listener, { once: true });
  }
  return signalCallbacks;
}

function unregister(signal: AbortSignal, key: symbol): void {
  const signalCallbacks = callbacks.get(signal);
  signalCallbacks?.delete(key);
  if (signalCallbacks?.size === 0) {
    signal.removeEventListener('abort', listeners.get(signal)!);
    callbacks.delete(signal);
    listeners.delete(signal);
  }
}

/**
 * Makes the generator's `return` and `throw` call `end` first. Otherwise they would wait behind a
 * pending `next`, which never settles on a quiet stream. GraphQL servers unsubscribe with `return`,
 * and `Readable.from` with `throw`.
 */
export function endOnReturn<T>(generator: AsyncGenerator<T, void, undefined>, end: () => void): AsyncGenerator<T, void, undefined> {
  for (const method of ['return', 'throw'] as const) {
    const finish = generator[method].bind(generator);
    generator[method] = (value: void | PromiseLike<void>) => {
      end();
      return finish(value);
    };
  }
  return generator;
}
