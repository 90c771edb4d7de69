import assert from 'node:assert/strict';

/** A fake browser whose clock, network and page state the test controls. */
export class FakeBrowser {
  base = 'https://page.example/app/';
  origin = 'https://page.example';
  window = new EventTarget();
  document = Object.assign(new EventTarget(), { visibilityState: 'visible' });
  /** The result of random(). A value of 1 gives the maximum backoff. */
  randomValue = 1;
  time = 1_000_000;
  /** Milliseconds spent in system sleep. */
  sleptMs = 0;
  /** The requests, oldest first. */
  requests = [];
  /** If set, called for each request. */
  onrequest;
  /** Exceptions that the subscription's callbacks threw, as passed to reportError(). */
  reportedErrors = [];
  /** The arguments of each warning. */
  warnings = [];
  #timers = new Map();
  #lastTimerId = 0;

  now = () => this.time;
  date = () => this.time + this.sleptMs;
  random = () => this.randomValue;
  reportError = (error) => this.reportedErrors.push(error);
  warn = (...values) => this.warnings.push(values);

  setTimeout = (callback, milliseconds) => {
    this.#timers.set(++this.#lastTimerId, { callback, at: this.time + milliseconds });
    return this.#lastTimerId;
  };

  clearTimeout = (id) => this.#timers.delete(id);

  fetch = (url, init) =>
    new Promise((resolve, reject) => {
      init.signal.throwIfAborted();
      const request = new FakeRequest(url, init, resolve, reject);
      init.signal.addEventListener('abort', () => request.abort());
      this.requests.push(request);
      this.onrequest?.(request);
    });

  /** The open broadcast channels. Tabs of one origin share the set. */
  channels = new Set();
  BroadcastChannel = (() => {
    const env = this;
    return class {
      constructor() {
        env.channels.add(this);
      }

      postMessage(data) {
        env.channels.forEach((channel) => channel !== this && queueMicrotask(() => env.channels.has(channel) && channel.onmessage({ data })));
      }

      close() {
        env.channels.delete(this);
      }
    };
  })();

  /** Returns the latest request. If n is given, asserts that exactly n requests were made. */
  lastRequest(n) {
    if (n !== undefined) {
      assert.equal(this.requests.length, n, 'number of requests');
    }
    return this.requests.at(-1);
  }

  /** Runs all pending promise callbacks. */
  async settle() {
    await new Promise(setImmediate);
  }

  /** Advances the clock, firing timers in order. */
  async advance(milliseconds) {
    const until = this.time + milliseconds;
    for (;;) {
      await this.settle();
      const due = [...this.#timers].filter(([, { at }]) => at <= until).sort(([, a], [, b]) => a.at - b.at)[0];
      if (!due) {
        break;
      }
      const [id, { callback, at }] = due;
      this.#timers.delete(id);
      this.time = Math.max(this.time, at);
      callback();
    }
    this.time = until;
  }

  /** Advances the clock without firing timers, as if the page were frozen. */
  freeze(milliseconds) {
    this.time += milliseconds;
  }

  /** Simulates system sleep: only the wall clock advances. */
  sleep(milliseconds) {
    this.sleptMs += milliseconds;
  }

  /** The number of pending timers. */
  get pendingTimers() {
    return this.#timers.size;
  }

  async hide() {
    await this.#setVisibility('hidden');
  }

  async show() {
    await this.#setVisibility('visible');
  }

  async #setVisibility(state) {
    this.document.visibilityState = state;
    await this.fire('visibilitychange', this.document);
  }

  async fire(type, target = this.window) {
    target.dispatchEvent(new Event(type));
    await this.settle();
  }
}

/** A pending fetch() call. The test supplies the response. */
class FakeRequest {
  aborted = false;
  #responseController;

  constructor(url, { method = 'GET', headers = {}, credentials, body }, resolve, reject) {
    Object.assign(this, { url: new URL(url), method, headers, credentials, requestBody: body, resolve, reject });
  }

  abort() {
    this.aborted = true;
    const error = new DOMException('aborted', 'AbortError');
    this.reject(error);
    try {
      this.#responseController?.error(error);
    } catch {
      // Already closed.
    }
  }

  /** Responds with an event stream that starts with `text`. */
  async open(text = '', headers = {}) {
    const body = new ReadableStream({ start: (controller) => (this.#responseController = controller) });
    this.resolve(new Response(body, { headers: { 'Content-Type': 'text/event-stream; charset=utf-8', ...headers } }));
    await this.send(text);
  }

  async send(text) {
    this.write(text);
    await settle();
  }

  write(text) {
    if (text !== '' && !this.aborted) {
      this.#responseController.enqueue(new TextEncoder().encode(text));
    }
  }

  async end() {
    this.#responseController.close();
    await settle();
  }

  async disconnect() {
    this.#responseController.error(new TypeError('network error'));
    await settle();
  }

  async respond(status, body = '', headers = {}) {
    this.resolve(new Response(status === 204 ? null : typeof body === 'string' ? body : JSON.stringify(body), { status, headers }));
    await settle();
  }

  async fail() {
    this.reject(new TypeError('Failed to fetch'));
    await settle();
  }
}

const settle = () => new Promise(setImmediate);
