import assert from 'node:assert/strict';
import { webcrypto } from 'node:crypto';

import { Subscription } from '../fanfare.js';

// Node.js 18 has no global crypto.
globalThis.crypto ??= webcrypto;

/** A fake browser whose clock, network and page state the test controls. */
export class FakeBrowser {
  base = 'https://page.example/app/';
  window = new EventTarget();
  document = Object.assign(new EventTarget(), { visibilityState: 'visible' });
  /** The result of random(). A value of 1 gives the maximum backoff. */
  randomValue = 1;
  time = 1_000_000;
  /** Milliseconds spent in system sleep. */
  sleptMs = 0;
  /** The requests, oldest first. */
  requests = [];
  /** Exceptions that the subscription's callbacks threw, as passed to reportError(). */
  reportedErrors = [];
  #timers = new Map();
  #lastTimerId = 0;

  now = () => this.time;
  date = () => this.time + this.sleptMs;
  random = () => this.randomValue;
  reportError = (error) => this.reportedErrors.push(error);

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
    });

  get EventSource() {
    const env = this;
    return class extends FakeEventSource {
      constructor(url, init) {
        super(url, init);
        env.requests.push(this);
      }
    };
  }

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
  kind = 'fetch';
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
    if (text !== '') {
      this.#responseController.enqueue(new TextEncoder().encode(text));
    }
    await settle();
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

/** An EventSource without a network. */
class FakeEventSource extends EventTarget {
  kind = 'EventSource';
  readyState = 0;
  aborted = false;
  headers = {};

  constructor(url, { withCredentials }) {
    super();
    this.url = new URL(url);
    this.credentials = withCredentials ? 'include' : 'same-origin';
  }

  close() {
    this.readyState = 2;
    this.aborted = true;
  }

  async open() {
    this.readyState = 1;
    this.onopen?.(new Event('open'));
    await settle();
  }

  async emit(type, data, lastEventId) {
    this.dispatchEvent(Object.assign(new Event(type), { data: JSON.stringify(data), lastEventId }));
    await settle();
  }

  /** Drops the connection. EventSource keeps retrying unless `permanent` is true. */
  async disconnect(permanent = false) {
    this.readyState = permanent ? 2 : 0;
    this.onerror?.(new Event('error'));
    await settle();
  }
}

const settle = () => new Promise(setImmediate);

/** Subscribes in a fake browser and records each callback as a line in `events`. */
export async function subscribe(source, options = {}, env = new FakeBrowser()) {
  const events = [];
  const recordCallback = (name, format) => ({
    [name]: (event, subscription) => {
      events.push(format(event));
      options[name]?.(event, subscription);
    },
  });
  const subscription = new Subscription(
    source,
    {
      ...options,
      ...recordCallback('onframe', (frame) => `frame ${frame.position ?? 'ephemeral'} ${frame.text}`),
      ...recordCallback('ongap', ({ reason, resumeAfter }) => `gap ${reason} ${resumeAfter}`),
      ...recordCallback('oncaughtup', ({ position }) => `caught up ${position}`),
      ...recordCallback('onclosed', ({ last }) => `closed ${last}`),
      ...recordCallback('onstatus', ({ state }) => state),
      ...recordCallback('onerror', ({ message }) => `error ${message}`),
    },
    env,
  );
  await env.settle();
  return { env, subscription, events, drainEvents: () => events.splice(0) };
}

export const stream = { channel: 'chat/messages', scope: 'lobby' };

/** Functions that format server-sent events as the server does. Each block of text ends with a blank line. */
export const sseBlock = {
  id: (position) => `id: ${position}\n\n`,
  event: (type, body) => `event: ${type}\ndata: ${JSON.stringify({ stream, ...body })}\n\n`,
  frame: (position, payload = `payload ${position}`, extra = {}) =>
    `id: ${position}\ndata: ${JSON.stringify({ stream, position, payload, ...extra })}\n\n`,
  ephemeral: (payload) => `data: ${JSON.stringify({ stream, payload, ephemeral: true })}\n\n`,
  gap: (reason, requested, resumeAfter, head = resumeAfter) =>
    sseBlock.event('fanfare.gap', { reason, requested, oldest: '1', head, resume_after: resumeAfter }) +
    (reason === 'EPHEMERAL_MAYBE_MISSED' ? '' : sseBlock.id(resumeAfter)),
  heartbeat: (milliseconds) => `event: fanfare.heartbeat\ndata: {"interval_ms":${milliseconds}}\n\n`,
  caughtUp: (position) => sseBlock.event('fanfare.caught_up', { position }),
};
