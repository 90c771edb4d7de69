import { stopwatch, Timer, wakeGraceMs } from './async.js';
import { Clock } from './clock.js';
import { errorFromResponse, FanfareError, requestLimitHint, revocationDetails, withSetupHint } from './errors.js';
import { EventStreamParser } from './parser.js';

/** @import { Cause, Credential, Entry, Env, EventBody, Route } from './types.js' */

// The heartbeat interval to assume until the server reports its own.
const defaultHeartbeatMs = 15_000;

// The default and minimum idle timeouts, in heartbeats. The minimum keeps a small
// idleTimeout from causing a reconnect loop.
const [defaultIdleHeartbeats, minIdleHeartbeats] = [3, 2];

// A heartbeat is overdue once it is this late.
const heartbeatMarginMs = 1_000;

// A heartbeat that arrives this late is reported to the server, which costs a reconnect.
const notableDelayMs = 5_000;

// The minimum time between renewals, in case they keep yielding the same expiry.
const minRenewalMs = 500;

/** One event stream request. It has started once the server has answered for every entry. */
export class Connection {
  /** @type {Entry[]} */
  entries = [];
  /** @type {Credential | undefined} */
  credential;
  /** The reconnect delay that the server asked for, in milliseconds. */
  retryIn = 0;
  /** True once a newer credential is available. */
  expiring = false;
  /** True once the replacement has caught up. */
  overtaken = false;
  /** True from a missed heartbeat until data arrives. */
  overdue = false;
  /**
   * Set if the client has given up on the connection.
   * @type {Cause | undefined}
   */
  failure;
  closeTimer;
  #env;
  #route;
  #configuredIdleTimeout;
  #on;
  #controller = new AbortController();
  /**
   * The events received before the start; undefined afterwards.
   * @type {[Entry, string, EventBody][] | undefined}
   */
  #held = [];
  #heartbeatMs = defaultHeartbeatMs;
  #responded = false;
  #receivedEvent = false;
  // True from a call of expectHeartbeat until data arrives.
  #heartbeatExpected = false;
  /**
   * Returns the milliseconds since the request was sent or data last arrived.
   * @type {(() => number) | undefined}
   */
  #idleTime;
  #idleTimer;
  /** @type {((error: FanfareError) => void) | undefined} */
  #fail;
  #abandonTimer;
  #renewalTimer;
  #renewalScheduled = false;

  /**
   * @param {Env} env
   * @param {Route} route
   * @param {number | undefined} idleTimeout
   * @param {{ start(): void, event(entry: Entry, type: string, body: EventBody): void, expiring(): void, overdue(notable: boolean): void }} on
   */
  constructor(env, route, idleTimeout, on) {
    this.#env = env;
    this.#route = route;
    this.#configuredIdleTimeout = idleTimeout;
    this.#on = on;
    this.closeTimer = new Timer(env);
    this.#idleTimer = new Timer(env);
    this.#abandonTimer = new Timer(env);
    this.#renewalTimer = new Timer(env);
  }

  get signal() {
    return this.#controller.signal;
  }

  /** True if there is a sign that the connection has died without an error. */
  get suspect() {
    return this.#abandonTimer.pending || this.idleTime >= this.#heartbeatMs + heartbeatMarginMs;
  }

  /** The milliseconds since the request was sent or data last arrived. */
  get idleTime() {
    return this.#idleTime?.() ?? 0;
  }

  close() {
    this.#controller.abort();
    [this.closeTimer, this.#idleTimer, this.#abandonTimer, this.#renewalTimer].forEach((timer) => timer.clear());
  }

  /**
   * Sends the request and delivers its events. Always rejects, with the reason for the end.
   * @param {Credential} credential
   * @param {Entry[]} entries
   * @param {string} url
   * @param {RequestInit} init
   */
  read(credential, entries, url, init) {
    this.signal.throwIfAborted();
    Object.assign(this, { credential, entries });
    return new Promise((_, reject) => {
      this.#fail = reject;
      this.#idleTime = stopwatch(this.#env);
      this.#checkIdle();
      this.#readResponse(url, init).catch(reject);
    });
  }

  /**
   * @param {string} url
   * @param {RequestInit} init
   */
  async #request(url, init) {
    const response = await this.#env.fetch(url, { ...init, cache: 'no-store', signal: this.signal });
    if (response.status !== 200) {
      // Go's HTTP server answers a bare 400 if the request line arrives too slowly.
      throw await errorFromResponse(response, { 400: 'UNAVAILABLE' });
    }
    const type = response.headers.get('Content-Type') ?? '';
    if (!/^text\/event-stream *(;|$)/i.test(type)) {
      throw new FanfareError(`expected an event stream, got Content-Type ${JSON.stringify(type)}`, { status: 200 });
    }
    return response;
  }

  /**
   * @param {string} url
   * @param {RequestInit} init
   */
  async #readResponse(url, init) {
    const response = await this.#request(url, init).catch((error) => {
      throw withSetupHint(error, url, this.#env.origin);
    });
    this.#responded = true;
    const parser = new EventStreamParser({
      event: (event) => this.#handleEvent(event),
      retry: (milliseconds) => (this.retryIn = milliseconds),
    });
    const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
    for (;;) {
      this.#idleTime = stopwatch(this.#env);
      this.#heartbeatExpected = false;
      const { done, value } = await reader.read();
      if (done) {
        throw new FanfareError('the server closed the connection');
      }
      if (this.overdue) {
        const notable = this.idleTime >= this.#heartbeatMs + notableDelayMs;
        this.#idleTime = stopwatch(this.#env);
        this.#setOverdue(false, notable);
      }
      parser.push(value);
    }
  }

  /** @param {{ type: string, data: string }} event */
  #handleEvent({ type, data }) {
    this.signal.throwIfAborted();
    this.#receivedEvent = true;
    if (type === 'fanfare.heartbeat') {
      this.#handleHeartbeat(JSON.parse(data));
      if (this.#route.startsWithHeartbeat) {
        this.entries.forEach((entry) => entry.answered || this.#deliver(entry, 'fanfare.subscribed', {}));
      }
    } else if (type === 'fanfare.reconnect') {
      const { reason, message = reason, retry_in_ms: retryIn, metadata } = JSON.parse(data);
      const details = revocationDetails(metadata);
      throw new FanfareError(details.revoked ? 'token revoked' : `the server requested a reconnect: ${message}`, {
        ...details,
        reason,
        retryIn: retryIn >= 0 ? retryIn : undefined,
      });
    } else if (this.#route.events.includes(type)) {
      this.#handleStreamEvent(type, JSON.parse(data));
    }
  }

  /** @param {EventBody} body */
  #handleHeartbeat({ interval_ms: interval, expires_in_ms: expiresIn }) {
    this.#heartbeatMs = interval > 0 ? interval : defaultHeartbeatMs;
    this.#idleTime = stopwatch(this.#env);
    this.#checkIdle();
    if (expiresIn >= 0 && this.credential && !this.#renewalScheduled) {
      this.#renewalScheduled = true;
      // Renew after 50-70% of the remaining lifetime. The credential keeps the earliest such
      // time, or else frequent replacements would postpone it until the expiry.
      const now = Clock.of(this.#env).now();
      const delay = Math.max(minRenewalMs, expiresIn * (0.5 + 0.2 * this.#env.random()));
      this.credential.renewAt = Math.min(this.credential.renewAt, now + delay);
      this.#renewalTimer.set(this.credential.renewAt - now, this.#on.expiring);
    }
  }

  /**
   * @param {string} type
   * @param {EventBody} body
   */
  #handleStreamEvent(type, body) {
    const entry = this.entries[body.index];
    if (!entry) {
      throw new FanfareError(
        `received an event for unknown stream index ${body.index}; the server may not support per_stream`,
      );
    }
    if (!this.#route.matches(entry.stream, body)) {
      throw new FanfareError(
        `received an event for the wrong stream at index ${body.index}; signUrl must sign all streams, in order`,
      );
    }
    this.#deliver(entry, type, body);
  }

  /**
   * @param {Entry} entry
   * @param {string} type
   * @param {EventBody} body
   */
  #deliver(entry, type, body) {
    entry.answered = true;
    entry.caughtUp ||= type === 'fanfare.caught_up';
    entry.ended ||= type === 'fanfare.closed' || type === 'fanfare.error';
    if (!this.#held) {
      this.#on.event(entry, type, body);
      return;
    }
    this.#held.push([entry, type, body]);
    if (this.entries.every(({ answered }) => answered)) {
      const held = this.#held;
      this.#held = undefined;
      this.#on.start();
      held.forEach((event) => this.#on.event(...event));
    }
  }

  /**
   * Fails the request after a delay, if it has been sent. It may be bound to a network that is gone.
   * @param {number} milliseconds
   */
  abandon(milliseconds) {
    if (this.#fail) {
      this.#abandonTimer.set(milliseconds, () => {
        this.failure = 'offline';
        this.#fail?.(new FanfareError('the network changed', { retryIn: 0 }));
      });
    }
  }

  /** Shortens the idle timeout to one overdue heartbeat, until data arrives. */
  expectHeartbeat() {
    if (this.#idleTime && !this.#heartbeatExpected) {
      this.#heartbeatExpected = true;
      this.#checkIdle();
    }
  }

  get #idleTimeout() {
    const timeout = Math.max(
      this.#configuredIdleTimeout ?? defaultIdleHeartbeats * this.#heartbeatMs,
      minIdleHeartbeats * this.#heartbeatMs,
    );
    return this.#heartbeatExpected && timeout < Infinity
      ? Math.min(timeout, this.#heartbeatMs + heartbeatMarginMs)
      : timeout;
  }

  /** @param {boolean} overdue */
  #setOverdue(overdue, notable = false) {
    this.overdue = overdue;
    this.#checkIdle();
    this.#on.overdue(notable);
  }

  /**
   * Detects a silently dropped connection. One missed heartbeat changes only the status: it may come
   * from an overloaded server, which a reconnect of all its clients would overload further.
   */
  #checkIdle(afterGrace = false) {
    const { idleTime } = this;
    const timeout = this.#idleTimeout;
    const canBecomeOverdue = this.#receivedEvent && !this.overdue && timeout < Infinity;
    const remaining =
      (canBecomeOverdue ? Math.min(timeout, this.#heartbeatMs + heartbeatMarginMs) : timeout) - idleTime;
    if (afterGrace && idleTime >= timeout) {
      this.failure = 'silent';
      this.#fail?.(this.#idleError(idleTime));
    } else if (afterGrace && remaining <= 0) {
      this.#setOverdue(true);
    } else if (remaining < Infinity) {
      this.#idleTimer.set(remaining > 0 ? remaining : wakeGraceMs, () => this.#checkIdle(remaining <= 0));
    }
  }

  /** @param {number} idleTime */
  #idleError(idleTime) {
    let message = `no data received for ${Math.round(idleTime)} ms`;
    if (!this.#receivedEvent) {
      // Such a proxy may hold back the headers too.
      message += `; a proxy may be buffering the response${this.#responded ? '' : `, ${requestLimitHint}`}`;
    }
    // The server's retry delay spreads the clients of a failed server. A returning page is alone.
    return new FanfareError(message, { retryIn: this.#heartbeatExpected ? 0 : undefined });
  }
}
