/** The browser APIs that this module uses. Tests substitute fakes. */
export const browser = {
  server: moduleURL && new URL('.', moduleURL).href,
  /** @type {typeof fetch} */
  fetch: (...args) => fetch(...args),
  get BroadcastChannel() {
    return globalThis.BroadcastChannel;
  },
  /** @type {(f: () => void, milliseconds: number) => number} */
  setTimeout: (f, milliseconds) => setTimeout(f, milliseconds),
  /** @type {typeof clearTimeout} */
  clearTimeout: (id) => clearTimeout(id),
  now: () => performance.now(),
  date: () => Date.now(),
  random: () => Math.random(),
  /** @param {unknown} error */
  reportError: (error) => (globalThis.reportError ?? console.error)(error),
  /** @param {unknown[]} values */
  warn: (...values) => console.warn(...values),
  get document() {
    return globalThis.document;
  },
  get window() {
    return globalThis;
  },
  get origin() {
    return globalThis.location?.origin;
  },
  get base() {
    return globalThis.document?.baseURI ?? globalThis.location?.href;
  },
};
