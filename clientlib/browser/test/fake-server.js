import { Client } from '../fanfare.js';
import { FakeBrowser } from './fake-browser.js';

/**
 * Serves per_stream event requests in a FakeBrowser. Streams are identified by channel. Other
 * requests stay pending for the test to answer.
 */
export class FakeServer {
  #batches = 0;
  /** If true, connections start and deliver only when the test says so. */
  manual = false;
  /** Maps a channel, or "CHANNEL join", to the reason with which it is refused. */
  refusals = new Map();
  /** If set, returns the status and body with which to reject a request. */
  reject;
  /** If set, returns the lifetime of a request's credential in milliseconds. */
  expiresIn;
  /** All event stream connections, oldest first. */
  connections = [];
  /** The highest number of simultaneous connections. */
  peak = 0;
  #streams = new Map();

  constructor(env) {
    env.onrequest = (request) => {
      if (request.url.pathname.endsWith('/v1/events')) {
        const connection = new FakeConnection(this, request);
        this.connections.push(connection);
        this.peak = Math.max(this.peak, this.open.length);
        if (!this.manual) {
          connection.start();
        }
      }
    };
  }

  get open() {
    return this.connections.filter(({ request }) => !request.aborted);
  }

  stream(channel) {
    if (!this.#streams.has(channel)) {
      // The backlog holds the frames after the sequence `trimmed`.
      this.#streams.set(channel, { frames: [], trimmed: 0, epoch: 7, sealed: false });
    }
    return this.#streams.get(channel);
  }

  position(channel, sequence = this.stream(channel).frames.length) {
    return this.stream(channel).frames[sequence - 1]?.position ?? '7-0';
  }

  publish(channel, payload = '') {
    const { frames, epoch } = this.stream(channel);
    frames.push({ position: `${epoch}-${frames.length + 1}`, payload: typeof payload === 'string' ? payload : JSON.stringify(payload) });
    this.#wake();
  }

  // Pass the result as `created` to continue the same batch, whose frames share one time.
  ephemeral(channel, payload, created = new Date(++this.#batches).toISOString()) {
    this.stream(channel).ephemeral = true;
    this.emit(channel, 'message', { ephemeral: true, payload, created });
    return created;
  }

  seal(channel) {
    this.stream(channel).sealed = true;
    this.#wake();
  }

  /** Sends an event for a channel on all started connections. */
  emit(channel, type, body) {
    this.open.forEach((connection) => connection.entries.forEach((entry) => entry.channel === channel && connection.queue(type, body, entry)));
    this.#wake();
  }

  #wake() {
    if (!this.manual) {
      this.open.forEach((connection) => connection.deliver());
    }
  }
}

class FakeConnection {
  entries = [];
  started = false;
  #server;
  #inFlight = [];

  constructor(server, request) {
    this.#server = server;
    this.request = request;
    this.query = request.url.searchParams;
    this.channels = this.query.getAll('stream').map((name) => decodeURIComponent(name.split('/')[0]));
  }

  /** Discards the events that have not been delivered, as if the replica had not sent them yet. */
  dropInFlight() {
    this.#inFlight = [];
  }

  start() {
    const server = this.#server;
    const rejection = server.reject?.(this.request);
    if (rejection) {
      this.request.respond(...rejection);
      return;
    }
    this.started = true;
    this.request.open();
    this.entries = this.channels.map((channel, index) => {
      const { frames, trimmed, ephemeral } = server.stream(channel);
      const [after, last, from, join] = ['after', 'last', 'from', 'join'].map((name) => this.query.get(`${name}.${index}`));
      const sequence = after ? Number(after.split('-')[1]) : from === 'live' ? frames.length : Math.max(trimmed, last ? frames.length - last : 0);
      const entry = { channel, index, sequence };
      const reason = server.refusals.get(channel) ?? (join === null ? undefined : server.refusals.get(`${channel} join`));
      if (reason) {
        this.queue('fanfare.error', { code: 'unknown', reason, message: reason }, entry);
      } else {
        const [stream, position] = [{ channel, scope: decodeURIComponent(this.query.getAll('stream')[index].split('/')[1]) }, after ?? server.position(channel, sequence)];
        this.queue('fanfare.subscribed', { stream, position, resumed: Boolean(after) && sequence >= trimmed, trimmed: trimmed > 0, ephemeral }, entry);
      }
      return entry;
    });
    this.queue('fanfare.heartbeat', { interval_ms: 15_000, expires_in_ms: server.expiresIn?.(this.request) });
    if (!server.manual) {
      this.deliver();
    }
  }

  queue(type, body, entry) {
    if (!entry?.ended) {
      this.#inFlight.push(`event: ${type}\ndata: ${JSON.stringify({ ...body, index: entry?.index })}\n\n`);
    }
    if (type === 'fanfare.error' || type === 'fanfare.closed') {
      entry.ended = true;
    }
  }

  /** Delivers up to `limit` events. The others stay in flight. */
  deliver(limit = Infinity) {
    this.entries.forEach((entry) => this.#read(entry));
    this.request.write(this.#inFlight.splice(0, limit).join(''));
  }

  #read(entry) {
    const { frames, trimmed, sealed } = this.#server.stream(entry.channel);
    const position = (sequence) => this.#server.position(entry.channel, sequence);
    if (entry.sequence < trimmed) {
      this.queue('fanfare.gap', { reason: 'TRIMMED', requested: position(entry.sequence), oldest: String(trimmed + 1), head: position(), resume_after: position(trimmed) }, entry);
      Object.assign(entry, { sequence: trimmed, caughtUp: false });
    }
    while (entry.sequence < frames.length) {
      this.queue('message', frames[entry.sequence++], entry);
    }
    if (!entry.caughtUp) {
      entry.caughtUp = true;
      this.queue('fanfare.caught_up', { position: position() }, entry);
    }
    if (sealed) {
      this.queue('fanfare.closed', { last: position(), sealed }, entry);
    }
  }

  send(type, body) {
    this.queue(type, body);
    this.deliver();
  }
}

/** Returns a client of a fake server. Its subscribe() records each callback as a line. */
export function setup(options = {}, env = new FakeBrowser()) {
  const server = new FakeServer(env);
  const errors = [];
  const client = new Client({ onerror: (error) => errors.push(error), ...options }, env);
  const subscribe = (channel, options = {}) => {
    const events = [];
    const formats = {
      onsubscribed: () => 'subscribed',
      onframe: (frame) => frame.position ?? frame.text,
      ongap: ({ reason }) => `gap ${reason}`,
      oncaughtup: () => 'caught up',
      onclosed: ({ last }) => `closed ${last}`,
      onstatus: ({ state }) => state,
      onerror: ({ reason }) => `error ${reason}`,
    };
    const callbacks = Object.entries(formats).map(([name, format]) => [
      name,
      (event, subscription) => {
        events.push(format(event));
        options[name]?.(event, subscription);
      },
    ]);
    const subscription = client.subscribe({ channel }, { ...options, ...Object.fromEntries(callbacks) });
    return Object.assign(subscription, { takeEvents: () => events.splice(0) });
  };
  /** Subscribes, waits for any overlap to end, and discards the events so far. */
  const open = async (channel, options) => {
    const subscription = subscribe(channel, options);
    await env.advance(250);
    subscription.takeEvents();
    return subscription;
  };
  return { env, server, client, errors, subscribe, open };
}

/** Returns a function that gives reproducible integers in [0, n), from a xorshift generator. */
export function seededRandom(seed) {
  return (n) => {
    seed ^= seed << 13;
    seed ^= seed >>> 17;
    seed ^= seed << 5;
    return (seed >>> 0) % n;
  };
}
