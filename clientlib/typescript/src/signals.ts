// Node warns about a leak when a signal has more than ten listeners. Many subscriptions
// may share a signal, so each signal gets one listener that runs all callbacks.
const callbacks = new WeakMap<AbortSignal, Map<symbol, () => void>>();
const listeners = new WeakMap<AbortSignal, () => void>();

/**
 * Runs callback on abort, immediately if already aborted. Returns a function that
 * unregisters it.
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

function ensureListener(signal: AbortSignal): Map<symbol, () => void> {
  let registered = callbacks.get(signal);
  if (registered === undefined) {
    registered = new Map();
    const all = registered;
    const listener = () => [...all.values()].forEach((callback) => callback());
    callbacks.set(signal, registered);
    listeners.set(signal, listener);
    signal.addEventListener('abort', listener, { once: true });
  }
  return registered;
}

function unregister(signal: AbortSignal, key: symbol): void {
  const registered = callbacks.get(signal);
  registered?.delete(key);
  if (registered?.size === 0) {
    signal.removeEventListener('abort', listeners.get(signal)!);
    callbacks.delete(signal);
    listeners.delete(signal);
  }
}
