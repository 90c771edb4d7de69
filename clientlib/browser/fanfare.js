// Fanfare's browser client. See README.md for usage and fanfare.d.ts for the API.
//
// It is a single file so that pages can load it in one request, or copy it, without a
// build step.

/**
 * Subscribes to one or more streams over one connection. No callback runs before this
 * function returns.
 *
 * @param {import('./fanfare.js').Source} source
 * @param {import('./fanfare.js').SubscribeOptions} [options]
 * @returns {Subscription}
 * @throws {TypeError} if a source or an option is invalid
 */
export function subscribe(source, options = {}) {
  return new Subscription(source, options);
}

// A Fanfare server sets this to import.meta.url when it serves the module. It stays
// undefined in a packaged or bundled copy, whose URL does not identify the server.
const moduleURL = undefined;

/** The browser APIs that this module uses. Tests substitute fakes. */
const browser = {
  server: moduleURL && new URL('.', moduleURL).href,
  fetch: (...args) => fetch(...args),
  get EventSource() {
    return globalThis.EventSource;
  },
  setTimeout: (...args) => setTimeout(...args),
  clearTimeout: (id) => clearTimeout(id),
  now: () => performance.now(),
  date: () => Date.now(),
  random: () => Math.random(),
  reportError: (error) => (globalThis.reportError ?? console.error)(error),
  get document() {
    return globalThis.document;
  },
  get window() {
    return globalThis;
  },
  get base() {
    return globalThis.document?.baseURI ?? globalThis.location?.href;
  },
};

// The longest delay that setTimeout supports. With a longer delay, it fires immediately.
const maxTimerMs = 2 ** 31 - 1;

// The heartbeat interval to assume until the server reports its own.
const defaultHeartbeatMs = 15_000;

// The default and minimum idle timeouts, in heartbeats. The minimum keeps a small
// maxSilence from causing a reconnect loop.
const [defaultIdleHeartbeats, minIdleHeartbeats] = [3, 2];

// The extra time to wait after the idle timeout before a connection is considered dead. It
// lets a page that was suspended process the data that arrived in the meantime.
const idleGraceMs = 500;

// A retry delay is random. Its upper bound starts at minBackoffMs and grows to maxBackoffMs.
const [minBackoffMs, maxBackoffMs] = [100, 5_000];

// How long publish may retry with an idempotency key that it generated. This is safely
// below the 15 minutes for which the server keeps such a key. A later retry could store
// the frame twice.
const generatedKeyLifetimeMs = 600_000;

// The subscription fails after this many consecutive skipped frames or malformed events.
const maxProtocolErrors = 5;

// Browsers silently queue requests beyond their concurrency limit. A page cannot detect
// this, so timeout errors mention it as a possible cause.
const requestLimitHint =
  'the server is unresponsive, or open subscriptions have reached the limit on concurrent requests (6 over HTTP/1.1, often 100 over HTTP/2)';

/** A subscription; see {@link subscribe}. */
export class Subscription {
  #env;
  #options;
  #source;
  // The PositionTracker. It is created once the first URL is known, because the URL names
  // the streams.
  #tracker;
  // True once the server has sent an event ID. Last-Event-ID is not sent before then, because
  // the server would take the request for a reconnect and might report missed ephemeral frames.
  #receivedId = false;
  // The current connection. Events from earlier connections are ignored.
  #conn;
  // The latest connection attempt. It becomes #conn once it has a URL and a token;
  // superseded attempts are abandoned.
  #attempt;
  // The server's heartbeat interval in milliseconds, once known.
  #heartbeatMs;
  #status = { state: 'connecting', listening: true };
  // Consecutive failed connection attempts.
  #failures = 0;
  // Consecutive skipped frames or malformed events.
  #protocolErrors = 0;
  // True after a 401, until the `url` and `token` callbacks return new credentials.
  #needsRefresh = false;
  // True from the time the credentials are refreshed until the server accepts them. A 401
  // in that period ends the subscription.
  #justRefreshed = false;
  // A new EventSource cannot send Last-Event-ID; only its built-in reconnects can. Any
  // reconnect that this class starts must therefore use fetch.
  #useFetch;
  #timers = new Map();
  #controller = new AbortController();

  /** Use {@link subscribe}. `env` is for tests. */
  constructor(source, options, env = browser) {
    this.#env = env;
    this.#options = checkOptions(options);
    this.#source = normalizeSource(source, options, env);
    // EventSource cannot set headers, change its URL or omit same-origin cookies.
    const { token, transport, credentials } = options;
    this.#useFetch = Boolean(token || this.#source.renewable || transport || credentials === 'omit' || !env.EventSource);
    if (options.signal?.aborted) {
      this.#status = { state: 'ended', listening: true };
      return;
    }
    this.#watchPage();
    queueMicrotask(() => this.#status.state === 'connecting' && !this.#attempt && this.#connect());
  }

  get position() {
    return this.#tracker ? this.#tracker.position : this.#source.start.after;
  }

  get status() {
    return this.#status;
  }

  close() {
    this.#finish();
  }

  #watchPage() {
    const { document, window } = this.#env;
    const on = (target, type, f) => target?.addEventListener?.(type, f, { signal: this.#controller.signal });
    on(this.#options.signal, 'abort', () => this.close());
    on(window, 'online', () => this.#checkConnection());
    if (!document) {
      return; // running in a worker
    }
    const checkVisibility = () => this.#setVisible(document.visibilityState !== 'hidden');
    // A page must not hold a connection while frozen or in the back/forward cache. It
    // may still be hidden when it resumes.
    const suspend = () => this.#pause();
    const restore = () => {
      this.#resume();
      checkVisibility();
    };
    on(window, 'pagehide', suspend);
    on(window, 'pageshow', restore);
    on(document, 'freeze', suspend);
    on(document, 'resume', restore);
    on(document, 'visibilitychange', checkVisibility);
    checkVisibility();
  }

  #setVisible(visible) {
    if (visible) {
      this.#clearTimer('hidden');
      this.#resume();
      this.#checkConnection();
    } else if (this.#options.pauseWhenHidden !== undefined) {
      this.#setTimer('hidden', this.#options.pauseWhenHidden, () => this.#pause());
    }
  }

  #pause() {
    if (!['paused', 'ended'].includes(this.#status.state)) {
      this.#useFetch = true;
      this.#disconnect();
      this.#setStatus('paused');
    }
  }

  #resume() {
    if (this.#status.state === 'paused') {
      this.#connect();
    }
  }

  // Called when the page becomes visible or the network returns. If a retry is pending,
  // reconnects immediately. Otherwise checks that the connection is still alive.
  #checkConnection() {
    if (this.#status.state === 'waiting') {
      this.#useFetch = true;
      this.#disconnect();
      this.#connect();
    } else {
      [this.#conn, this.#attempt].forEach((conn) => conn && this.#checkIdle(conn));
    }
  }

  // Returns the monotonic time and the wall-clock time. Both are needed, because the
  // monotonic clock may stop during system sleep, and the wall clock may be set back.
  get #clocks() {
    return [this.#env.now(), this.#env.date()];
  }

  // Starts the timeout for a response, or for the `url` and `token` callbacks.
  #startResponseTimeout(conn) {
    Object.assign(conn, { lastActivity: this.#clocks, responded: false });
    this.#checkIdle(conn);
  }

  // Records incoming data, which may also mean that EventSource has reconnected.
  #recordActivity(conn) {
    conn.lastActivity = this.#clocks;
    if (!conn.responded) {
      Object.assign(conn, { responded: true, error: undefined });
      this.#checkIdle(conn);
    }
  }

  // Returns the milliseconds since the last activity.
  #idleTime({ lastActivity }) {
    return Math.max(...this.#clocks.map((clock, i) => clock - lastActivity[i]));
  }

  // Returns the idle timeout in milliseconds. No heartbeats arrive before the response
  // headers, so until then the timeout has a higher minimum and includes the reconnect
  // delay of EventSource.
  #idleTimeout({ responded, retryIn = 0 }) {
    const heartbeat = this.#heartbeatMs ?? defaultHeartbeatMs;
    const minimum = minIdleHeartbeats * (responded ? heartbeat : Math.max(heartbeat, defaultHeartbeatMs));
    const { maxSilence = defaultIdleHeartbeats * heartbeat } = this.#options;
    return Math.max(maxSilence, minimum) + (responded ? 0 : retryIn);
  }

  // Detects a silently dropped connection. EventSource reports only complete events, so
  // the slow download of a large frame can also cause a timeout. That timeout does not
  // repeat, because the retry uses fetch, for which every chunk counts as activity.
  #checkIdle(conn, afterGrace = false) {
    const idleTime = this.#idleTime(conn);
    const remaining = this.#idleTimeout(conn) - idleTime;
    if (remaining <= 0 && afterGrace) {
      const problem = conn.close ? 'no data received for' : 'url or token callback timed out after';
      const hint = conn.close && !conn.responded ? `; ${requestLimitHint}` : '';
      this.#fail(conn, new FanfareError(`${problem} ${Math.round(idleTime)} ms${hint}`));
    } else if (remaining < Infinity) {
      // Timers stop during system sleep, so cap the interval between checks.
      const name = this.#isRenewal(conn) ? 'renewal' : 'idle';
      this.#setTimer(name, remaining > 0 ? Math.min(remaining, defaultHeartbeatMs) : idleGraceMs, () => this.#checkIdle(conn, remaining <= 0));
    }
  }

  // Reports whether conn is an attempt to replace a connection that is still open.
  #isRenewal(conn) {
    return this.#conn && this.#conn !== conn;
  }

  // Fetches a URL and a token, then connects. An existing connection stays open until
  // both are available.
  async #connect() {
    const attempt = (this.#attempt = {});
    this.#startResponseTimeout(attempt);
    if (!this.#conn) {
      this.#setStatus('connecting');
    }
    try {
      const request = { refresh: this.#needsRefresh };
      const [url, token] = await Promise.all([this.#source.url(request), this.#options.token?.(request)]);
      if (attempt === this.#attempt) {
        this.#justRefreshed ||= this.#needsRefresh;
        this.#needsRefresh = false;
        this.#open(attempt, url, token);
      }
    } catch (error) {
      if (attempt === this.#attempt) {
        this.#fail(attempt, FanfareError.from(error));
      }
    }
  }

  #fail(conn, error) {
    if (this.#isRenewal(conn)) {
      this.#attempt = undefined;
      this.#setTimer('renewal', this.#nextBackoff(), () => this.#connect());
    } else {
      this.#retry(error);
    }
  }

  #open(conn, url, token) {
    this.#tracker ??= new PositionTracker(parseStreams(url), this.#source.start.after);
    const isResuming = this.#receivedId && this.#tracker.allPositionsKnown;
    const headers = {};
    if (token !== undefined) {
      headers.Authorization = `Bearer ${token}`;
    }
    if (isResuming) {
      headers['Last-Event-ID'] = this.#tracker.eventId;
    }
    this.#conn?.close();
    this.#conn = conn;
    const ifCurrent = (f) => (arg) => this.#conn === conn && f(arg);
    const connect = this.#useFetch ? openFetch : openEventSource;
    const { close } = connect(
      this.#env,
      withQuery(url, { format: 'json', heartbeat: 'event', ...(isResuming ? {} : this.#source.start) }),
      { headers, credentials: this.#options.credentials },
      {
        activity: ifCurrent(() => this.#recordActivity(conn)),
        id: ifCurrent((lastEventId) => {
          this.#catchProtocolError(() => this.#handleId(lastEventId));
          if (lastEventId !== '') {
            // Report 'open' only after the rest of the chunk is parsed. The chunk may
            // contain a fanfare.reconnect event, which means that the connection is
            // ending.
            queueMicrotask(ifCurrent(() => conn.error ?? this.#markOpen(conn)));
          }
        }),
        event: ifCurrent((event) => this.#catchProtocolError(() => this.#handleEvent(event))),
        retry: ifCurrent((milliseconds) => (conn.retryIn = milliseconds)),
        interrupted: ifCurrent(() => {
          conn.opened = false;
          this.#startResponseTimeout(conn);
          this.#setStatus('waiting', { error: conn.error });
        }),
        stoppedRetrying: ifCurrent(() => this.#retry(new FanfareError('EventSource stopped reconnecting'))),
        rejected: ifCurrent((error) => this.#handleRejection(error)),
        end: ifCurrent((error) => this.#retry(conn.error ?? error)),
      },
    );
    conn.close = close;
    this.#startResponseTimeout(conn);
    this.#scheduleRenewal(url);
  }

  // Schedules a reconnect after 50-70% of a signed URL's remaining lifetime. If the local
  // clock is wrong, the server's 401 triggers the renewal instead.
  #scheduleRenewal(url) {
    const remaining = Number(queryParams(url).get('expires')) * 1000 - this.#env.date();
    if (this.#source.renewable && remaining > 0) {
      this.#setTimer('renewal', remaining * (0.5 + 0.2 * this.#env.random()), () => this.#connect());
    }
  }

  // Runs an event handler and reconnects if it detects a protocol error.
  #catchProtocolError(f) {
    try {
      f();
    } catch (error) {
      this.#protocolErrors++;
      if (this.#protocolErrors < maxProtocolErrors) {
        this.#retry(FanfareError.from(error));
      } else {
        this.#finish(FanfareError.from(error));
      }
    }
  }

  // Reports 'open' on the first stream data. A 200 alone is not enough: proxies send one
  // during an outage to keep EventSource retrying.
  #markOpen(conn) {
    if (!conn.opened) {
      conn.opened = true;
      this.#setStatus('open');
    }
  }

  #handleId(lastEventId) {
    if (lastEventId !== '') {
      this.#receivedId = true;
      this.#failures = 0;
      this.#justRefreshed = false;
      this.#tracker.applyId(lastEventId);
    }
  }

  #handleEvent({ type, data, lastEventId }) {
    if (type !== 'message' && !controlEvents.includes(type)) {
      return; // ignore events added by newer servers
    }
    const body = JSON.parse(data);
    if (body.retry_in_ms >= 0) {
      this.#conn.retryIn = body.retry_in_ms; // EventSource hides the retry field
    }
    if (type === 'fanfare.reconnect') {
      this.#conn.error = new FanfareError(`the server requested a reconnect: ${body.reason}`, { reason: body.reason });
      this.#handleId(lastEventId);
      return;
    }
    if (type === 'fanfare.subscribed') {
      this.#handleId(lastEventId); // callbacks may read the start position
    }
    this.#markOpen(this.#conn);
    if (!this.#conn) {
      return; // a callback closed the subscription
    }
    if (type === 'fanfare.heartbeat') {
      this.#heartbeatMs = body.interval_ms > 0 ? body.interval_ms : undefined;
      this.#checkIdle(this.#conn);
    } else {
      this.#handleStreamEvent(this.#tracker.find(body.stream), type, body);
    }
    // Ignore the ID of a gap event, because older servers send the ID from before the
    // gap.
    if (this.#conn && type !== 'fanfare.gap') {
      this.#handleId(lastEventId);
    }
  }

  #handleStreamEvent(stream, type, body) {
    const tracker = this.#tracker;
    switch (type) {
      case 'message':
        if (body.ephemeral) {
          this.#emit('onframe', new Frame(body));
        } else if (tracker.applyFrame(stream, body.position)) {
          this.#protocolErrors = 0;
          this.#emit('onframe', new Frame(body));
        }
        break;
      case 'fanfare.subscribed':
        this.#emit('onsubscribed', body);
        break;
      case 'fanfare.gap':
        if (tracker.applyGap(stream, body)) {
          this.#emit('ongap', parseGap(body));
        }
        break;
      case 'fanfare.caught_up':
        tracker.checkNotAhead(stream, body.position, type);
        this.#emit('oncaughtup', { stream: body.stream, position: body.position });
        break;
      case 'fanfare.status':
        this.#setStatus(this.#status.state, { listening: body.listening });
        break;
      case 'fanfare.closed':
        tracker.checkNotAhead(stream, body.last, type);
        this.#handleClosed(stream, body.last, body.sealed);
        break;
    }
  }

  #handleClosed(stream, last, sealed = false) {
    if (!this.#conn) {
      return; // a callback has closed the subscription
    }
    if (!stream.closed || (sealed && !stream.sealed)) {
      Object.assign(stream, { closed: true, sealed });
      this.#emit('onclosed', { stream: { channel: stream.channel, scope: stream.scope }, last, sealed });
    }
    if (this.#tracker.streams.every(({ closed }) => closed)) {
      this.#finish();
    }
  }

  // Handles a response that is not an event stream.
  #handleRejection(error) {
    const renewable = this.#options.token || this.#source.renewable;
    if (error.status === 204) {
      for (const stream of this.#tracker.streams) {
        this.#handleClosed(stream, stream.position?.text);
      }
    } else if (error.status === 401 && renewable && !this.#justRefreshed) {
      this.#needsRefresh = true;
      this.#disconnect();
      this.#connect();
    } else if (error.final) {
      this.#finish(error);
    } else {
      this.#retry(error);
    }
  }

  #retry(error) {
    // Subtract the time that EventSource has already waited.
    const waited = this.#conn?.responded === false ? this.#idleTime(this.#conn) : 0;
    const serverDelay = error.retryIn ?? Math.max(0, (this.#conn?.retryIn ?? 0) - waited);
    this.#useFetch = true;
    this.#disconnect();
    const retryIn = Math.round(serverDelay + this.#nextBackoff());
    this.#setTimer('retry', retryIn, () => this.#connect());
    this.#setStatus('waiting', { error, retryIn });
  }

  // Returns the next delay in milliseconds: exponential backoff with full jitter, so
  // that clients do not reconnect in lockstep.
  #nextBackoff() {
    const bound = Math.min(maxBackoffMs, minBackoffMs * 2 ** Math.max(this.#failures, this.#protocolErrors));
    this.#failures++;
    return this.#env.random() * bound;
  }

  #finish(error) {
    if (this.#status.state === 'ended') {
      return;
    }
    this.#disconnect();
    this.#clearTimer('hidden');
    this.#controller.abort();
    this.#setStatus('ended', { error });
    if (error) {
      this.#emit('onerror', error);
    }
  }

  // Closes the connection and abandons any pending attempt.
  #disconnect() {
    this.#conn?.close?.();
    this.#conn = this.#attempt = undefined;
    ['retry', 'idle', 'renewal'].forEach((name) => this.#clearTimer(name));
  }

  #setStatus(state, { error, retryIn, listening } = {}) {
    // The server's `listening` status applies only to the current connection.
    listening ??= state === 'open' ? this.#status.listening : true;
    this.#status = { state, listening, ...(error && { error }), ...(retryIn !== undefined && { retryIn }) };
    this.#emit('onstatus', this.#status);
  }

  // Runs an application callback. Exceptions are reported as for an event listener.
  #emit(name, event) {
    try {
      this.#options[name]?.(event, this);
    } catch (error) {
      this.#env.reportError(error);
    }
  }

  #setTimer(name, milliseconds, f) {
    this.#clearTimer(name);
    this.#timers.set(name, this.#env.setTimeout(f, Math.min(milliseconds, maxTimerMs)));
  }

  #clearTimer(name) {
    this.#env.clearTimeout(this.#timers.get(name));
    this.#timers.delete(name);
  }
}

const controlEvents = ['fanfare.subscribed', 'fanfare.gap', 'fanfare.caught_up', 'fanfare.status', 'fanfare.closed', 'fanfare.heartbeat', 'fanfare.reconnect'];

// openEventSource and openFetch take the same `on` argument, an object of event handlers.

function openEventSource(env, url, { credentials }, on) {
  const source = new env.EventSource(url, { withCredentials: credentials === 'include' });
  source.onopen = on.activity;
  for (const type of ['message', ...controlEvents]) {
    source.addEventListener(type, (event) => {
      on.activity();
      on.event(event);
    });
  }
  source.onerror = () => (source.readyState === 2 /* CLOSED */ ? on.stoppedRetrying() : on.interrupted());
  return { close: () => source.close() };
}

function openFetch(env, url, { headers, credentials = 'same-origin' }, on) {
  const controller = new AbortController();
  const read = async () => {
    const response = await env.fetch(url, { headers, credentials, cache: 'no-store', signal: controller.signal });
    if (response.status !== 200) {
      on.rejected(await errorFromResponse(response));
      return;
    }
    const type = response.headers.get('Content-Type') ?? '';
    if (!/^text\/event-stream *(;|$)/i.test(type)) {
      on.rejected(new FanfareError(`expected an event stream, got Content-Type ${JSON.stringify(type)}`, { status: 200 }));
      return;
    }
    on.activity();
    const parser = new EventStreamParser(on);
    const reader = response.body.getReader();
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      on.activity();
      parser.push(part.value);
    }
    on.end(new FanfareError('the server closed the connection'));
  };
  read().catch((error) => on.end(FanfareError.from(error)));
  return { close: () => controller.abort() };
}

/**
 * Publishes a frame, and returns when it is committed.
 *
 * @param {import('./fanfare.js').FrameInput} frame
 * @param {import('./fanfare.js').PublishOptions} [options]
 * @returns {Promise<{ position: string | undefined, duplicate: boolean }>}
 */
export async function publish(frame, options = {}, env = browser) {
  const { token, signal, timeout = 30_000 } = options;
  const body = buildPublishRequest(frame);
  const controller = new AbortController();
  const abort = () => controller.abort();
  const timer = env.setTimeout(abort, Math.min(timeout, maxTimerMs));
  const keyExpiry = body.frame.generated_key && watchKeyExpiry(env, abort);
  signal?.addEventListener('abort', abort, { once: true });
  if (signal?.aborted) {
    abort();
  }
  // Once an attempt may have succeeded, retrying requires an idempotency key.
  let maybePublished = false;
  let refresh = false;
  try {
    for (let bound = minBackoffMs; ; bound = Math.min(maxBackoffMs, 2 * bound)) {
      let failure;
      let sent = false;
      try {
        controller.signal.throwIfAborted();
        const credential = token && (await abortable(controller.signal, token({ refresh })));
        keyExpiry?.check();
        controller.signal.throwIfAborted();
        sent = true;
        return await post(env, body, credential, options, controller.signal);
      } catch (error) {
        failure = FanfareError.from(error);
      }
      const shouldRefreshToken = failure.status === 401 && token && !refresh;
      // An error with any reason other than these three guarantees that nothing was stored.
      maybePublished ||= sent && !failure.final && ['', 'OUTCOME_UNKNOWN', 'INTERNAL'].includes(failure.reason);
      const permanent = failure.final || (maybePublished && !body.frame.idempotency_key);
      if (!shouldRefreshToken && !permanent && !controller.signal.aborted) {
        await sleep(env, (failure.retryIn ?? 0) + env.random() * bound, controller.signal);
      }
      if (controller.signal.aborted || (permanent && !shouldRefreshToken)) {
        throw finalError(failure, maybePublished, controller.signal.aborted && !signal?.aborted);
      }
      // If the token callback failed, the refresh is still pending.
      refresh = Boolean(shouldRefreshToken || (refresh && !sent));
    }
  } finally {
    env.clearTimeout(timer);
    keyExpiry?.stop();
    signal?.removeEventListener('abort', abort);
  }
}

// Calls abort after generatedKeyLifetimeMs. It polls the wall clock as well as the
// monotonic clock, because timers and the monotonic clock stop while the device sleeps.
function watchKeyExpiry(env, abort) {
  const [monotonicStart, wallStart] = [env.now(), env.date()];
  let timer;
  const stop = () => env.clearTimeout(timer);
  const check = () => {
    stop();
    if (Math.max(env.now() - monotonicStart, env.date() - wallStart) >= generatedKeyLifetimeMs) {
      abort();
    } else {
      timer = env.setTimeout(check, 1000);
    }
  };
  check();
  return { check, stop };
}

// Returns the error to throw after the last attempt. KEY_CONFLICT, EXPECTATION_FAILED or
// STREAM_SEALED proves that no earlier attempt stored the frame either.
function finalError(failure, maybePublished, timedOut) {
  if (maybePublished && !['KEY_CONFLICT', 'EXPECTATION_FAILED', 'STREAM_SEALED', 'OUTCOME_UNKNOWN'].includes(failure.reason)) {
    const problem = timedOut && failure.cause?.name === 'AbortError' ? `publish timed out; ${requestLimitHint}` : failure.message;
    const message = `${problem}; the frame may or may not have been published`;
    return new FanfareError(message, { status: failure.status, code: 'UNKNOWN', reason: 'OUTCOME_UNKNOWN', cause: failure });
  }
  if (failure.cause?.name === 'AbortError') {
    const code = timedOut ? 'DEADLINE_EXCEEDED' : 'CANCELLED';
    return new FanfareError(timedOut ? 'publish timed out' : 'aborted', { code, cause: failure.cause });
  }
  return failure;
}

async function post(env, body, token, { server = env.server, credentials = 'same-origin' }, signal) {
  const headers = { 'Content-Type': 'application/json' };
  if (token !== undefined) {
    headers.Authorization = `Bearer ${token}`;
  }
  const url = new URL(joinURL(server, '/v1/publish'), env.base).href;
  const response = await env.fetch(url, { method: 'POST', headers, credentials, signal, body: JSON.stringify(body) });
  if (response.status !== 200) {
    throw await errorFromResponse(response);
  }
  const { position, duplicate } = await response.json();
  if (!position && !body.frame.ephemeral) {
    throw new FanfareError('invalid publish response: no position; is this a Fanfare server?', { status: 200 });
  }
  return { position, duplicate: Boolean(duplicate) };
}

function buildPublishRequest({ channel, scope = '', payload, json, contentType, eventType, headers, ephemeral = false, seal, idempotencyKey, expected }) {
  if (payload !== undefined && json !== undefined) {
    throw new TypeError('"payload" and "json" are mutually exclusive');
  }
  let bytes = payload ?? '';
  if (json !== undefined) {
    bytes = JSON.stringify(json);
    contentType ??= 'application/json';
  }
  if (typeof bytes === 'string') {
    bytes = new TextEncoder().encode(bytes);
  } else if (bytes instanceof ArrayBuffer) {
    bytes = new Uint8Array(bytes);
  } else if (!(bytes instanceof Uint8Array)) {
    throw new TypeError('payload must be a string, Uint8Array or ArrayBuffer; use the "json" field for other values');
  }
  const frame = { channel, scope, payload_base64: encodeBase64(bytes), content_type: contentType, event_type: eventType, headers, ephemeral, seal: seal || undefined };
  frame.idempotency_key = idempotencyKey ?? undefined;
  if (frame.idempotency_key === undefined && !ephemeral) {
    frame.idempotency_key = randomKey();
    frame.generated_key = true;
  }
  if (expected !== undefined) {
    frame.expected_sequence = String(expected.sequence);
    frame.expected_epoch = expected.epoch === undefined ? undefined : String(expected.epoch);
  }
  return { frame };
}

function randomKey() {
  // crypto.randomUUID is unavailable over plain HTTP.
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('');
}

function sleep(env, milliseconds, signal) {
  return new Promise((resolve) => {
    const end = () => {
      env.clearTimeout(timer);
      signal.removeEventListener('abort', end);
      resolve();
    };
    const timer = env.setTimeout(end, Math.min(milliseconds, maxTimerMs));
    signal.addEventListener('abort', end);
  });
}

// Awaits a promise that does not support cancellation, but rejects on abort.
async function abortable(signal, promise) {
  let end;
  const aborted = new Promise((_, reject) => {
    end = () => reject(signal.reason);
    signal.addEventListener('abort', end);
  });
  try {
    return await Promise.race([promise, aborted]);
  } finally {
    signal.removeEventListener('abort', end);
  }
}

const sealedSuffix = '.sealed';

/** Tracks each stream's position, to drop duplicates and detect skipped frames. */
class PositionTracker {
  constructor(streams, after) {
    this.streams = streams.map(({ channel, scope }) => ({ channel, scope, position: undefined, closedHead: undefined, closed: false, sealed: false }));
    if (after !== undefined) {
      this.applyId(after);
    }
  }

  /** Whether every stream's position is known. */
  get allPositionsKnown() {
    return this.streams.every(({ position }) => position);
  }

  get position() {
    return this.allPositionsKnown ? this.streams.map(({ position }) => position.text).join(',') : undefined;
  }

  /** The Last-Event-ID value. Sealed streams get a suffix that tells the server to skip them. */
  get eventId() {
    return this.streams.map(({ position, sealed }) => position.text + (sealed ? sealedSuffix : '')).join(',');
  }

  find(name) {
    const stream = this.streams.find(({ channel, scope }) => channel === name.channel && scope === name.scope);
    if (!stream) {
      throw new FanfareError(`received an event for unexpected stream ${name.channel}/${name.scope}`);
    }
    return stream;
  }

  // Applies an event ID, which lists each stream's position. The ID initializes a position
  // that is not yet known, and may change the epoch of a known position. It never advances
  // a sequence number, because that could hide a skipped frame.
  applyId(text) {
    const parts = text.replaceAll(sealedSuffix, '').split(',').map(Position.parse);
    if (parts.length !== this.streams.length) {
      return;
    }
    this.streams.forEach((stream, i) => {
      if (!stream.position || stream.position.sequence === parts[i].sequence) {
        stream.position = parts[i];
      }
    });
  }

  /** Advances the position. Returns false for a duplicate; throws if frames were skipped. */
  applyFrame(stream, text) {
    const [position, previous] = [Position.parse(text), stream.position];
    if (previous && position.sequence <= previous.sequence && position.epoch === previous.epoch) {
      return false;
    }
    // The epoch may change after a database restart, but the sequence stays contiguous.
    if (previous && position.sequence !== previous.sequence + 1n) {
      throw new FanfareError(`received frame ${position.text} after ${previous.text} without a gap notice`);
    }
    stream.position = position;
    return true;
  }

  /** Applies a gap and returns whether to report it. */
  applyGap(stream, { reason, head, resume_after: text }) {
    if (reason === 'EPHEMERAL_MAYBE_MISSED') {
      return true;
    }
    const [previous, position] = [stream.position, Position.parse(text)];
    // A subscription that waits for a closed stream to reopen is at position 0-0, so the
    // server sends a gap on every reconnect. If the head is unchanged, no frame was
    // missed.
    const stillClosed = position.text === '0-0' && previous?.text === '0-0' && stream.closedHead === head;
    Object.assign(stream, { position, closedHead: position.text === '0-0' ? head : undefined, closed: false });
    return !stillClosed;
  }

  /** Throws if a control event's position is past the last frame received. */
  checkNotAhead(stream, text, notice) {
    const position = Position.parse(text);
    stream.position ??= position;
    if (position.sequence > stream.position.sequence) {
      throw new FanfareError(`${notice} position ${position.text} is ahead of ${stream.position.text}`);
    }
  }
}

/** A position in a stream. Its parts are bigints because they range up to 2^63-1. */
export class Position {
  constructor(epoch, sequence) {
    this.epoch = epoch;
    this.sequence = sequence;
  }

  static parse(text) {
    const parts = /^(0|[1-9][0-9]{0,18})-(0|[1-9][0-9]{0,18})$/.exec(text);
    if (!parts) {
      throw new TypeError(`invalid position ${JSON.stringify(text)}: expected EPOCH-SEQUENCE, two decimal numbers`);
    }
    return new Position(BigInt(parts[1]), BigInt(parts[2]));
  }

  get text() {
    return `${this.epoch}-${this.sequence}`;
  }

  toString() {
    return this.text;
  }

  toJSON() {
    return this.text;
  }
}

/** A delivered frame. */
export class Frame {
  #text;
  #base64;

  constructor(body) {
    this.stream = body.stream;
    this.position = body.position;
    this.ephemeral = Boolean(body.ephemeral);
    this.contentType = body.content_type ?? '';
    this.eventType = body.event_type ?? '';
    this.headers = body.headers ?? {};
    this.created = new Date(body.created);
    this.#text = body.payload;
    this.#base64 = body.payload_base64;
  }

  get text() {
    // A byte-order mark is part of the payload.
    return this.#text ?? new TextDecoder('utf-8', { ignoreBOM: true }).decode(this.payload);
  }

  get payload() {
    return this.#base64 === undefined ? new TextEncoder().encode(this.#text) : decodeBase64(this.#base64);
  }

  json() {
    return JSON.parse(this.text);
  }
}

function parseGap({ stream, reason, requested, oldest, head, resume_after: resumeAfter }) {
  return { stream, reason, requested, oldest: BigInt(oldest), head, resumeAfter };
}

function decodeBase64(base64) {
  const text = atob(base64);
  const bytes = new Uint8Array(text.length);
  // Uint8Array.from is about 20 times slower and would stall the page on large payloads.
  for (let i = 0; i < text.length; i++) {
    bytes[i] = text.charCodeAt(i);
  }
  return bytes;
}

function encodeBase64(bytes) {
  let text = '';
  // Convert in chunks to stay within the engine's argument limit.
  for (let i = 0; i < bytes.length; i += 8192) {
    text += String.fromCharCode(...bytes.subarray(i, i + 8192));
  }
  return btoa(text);
}

// gRPC codes for HTTP errors without a Fanfare body, such as those from a proxy.
const grpcCodeByStatus = { 400: 'INVALID_ARGUMENT', 401: 'UNAUTHENTICATED', 403: 'PERMISSION_DENIED', 404: 'UNIMPLEMENTED', 429: 'UNAVAILABLE', 502: 'UNAVAILABLE', 503: 'UNAVAILABLE', 504: 'UNAVAILABLE' };

/** The error of a failed subscription or publish. */
export class FanfareError extends Error {
  constructor(message, { status = 0, code = '', reason = '', field = '', retryIn, cause } = {}) {
    super(message, cause === undefined ? undefined : { cause });
    Object.assign(this, { status, code, reason, field, retryIn });
  }

  static from(error) {
    return error instanceof FanfareError ? error : new FanfareError(error?.message ?? String(error), { cause: error });
  }

  /** True if retrying the same request cannot succeed. */
  get final() {
    if (this.code === 'RESOURCE_EXHAUSTED' && this.reason !== '') {
      // Without a retry delay this is a hard limit, such as the frame size.
      return this.retryIn === undefined;
    }
    return (this.status >= 400 && this.status < 500 && ![408, 425, 429].includes(this.status)) || this.status === 501;
  }
}
Object.defineProperty(FanfareError.prototype, 'name', { value: 'FanfareError' });

// Converts a non-200 response. Fanfare sends a JSON body; a proxy may send anything.
async function errorFromResponse(response) {
  const body = await response.text().catch(() => '');
  let details = {};
  try {
    details = Object(JSON.parse(body));
  } catch {
    // Fall back to the HTTP status.
  }
  const retryIn = details.retry_in_ms ?? 1000 * Number(response.headers.get('Retry-After') || NaN);
  return new FanfareError(details.message ?? `HTTP ${response.status} ${response.statusText}`.trim(), {
    status: response.status,
    code: details.code?.toUpperCase() ?? grpcCodeByStatus[response.status] ?? 'UNKNOWN',
    reason: details.reason,
    field: details.field,
    retryIn: retryIn >= 0 ? Math.round(retryIn) : undefined,
  });
}

function checkOptions(options) {
  const startOptions = Object.keys(startParams(options));
  if (startOptions.length > 1) {
    throw new TypeError(`options "${startOptions.join('" and "')}" are mutually exclusive`);
  }
  if (startOptions[0] === 'after') {
    options.after.split(',').forEach(Position.parse);
  }
  if (options.from !== undefined && !['oldest', 'live'].includes(options.from)) {
    throw new TypeError(`option "from" must be 'oldest' or 'live', got ${JSON.stringify(options.from)}`);
  }
  if (options.last !== undefined && !(Number.isSafeInteger(options.last) && options.last >= 0)) {
    throw new TypeError(`option "last" must be a non-negative integer, got ${options.last}`);
  }
  for (const [name, values] of [
    ['transport', ['fetch']],
    ['credentials', ['same-origin', 'include', 'omit']],
  ]) {
    if (options[name] !== undefined && !values.includes(options[name])) {
      throw new TypeError(`${name} must be one of ${values.join(', ')}; got ${JSON.stringify(options[name])}`);
    }
  }
  const { pauseWhenHidden = 0, maxSilence = 1 } = options;
  if (!(pauseWhenHidden >= 0)) {
    throw new TypeError(`pauseWhenHidden must be a non-negative number of milliseconds, got ${pauseWhenHidden}`);
  }
  if (!(maxSilence > 0)) {
    throw new TypeError(`maxSilence must be a positive number of milliseconds, got ${maxSilence}`);
  }
  return options;
}

// Returns the start options that are set. An `after` of null or '' counts as unset,
// since it often comes from empty storage or an empty attribute.
function startParams({ after, last, from }) {
  return Object.fromEntries(Object.entries({ after: after || undefined, last, from }).filter(([, value]) => value !== undefined));
}

// Converts a URL, a URL callback or stream names to { start, renewable, url }. `renewable`
// is true if the source is a callback, which can supply a new URL for each connection.
function normalizeSource(source, options, env) {
  const resolve = (address) => resolveURL(String(address), options.server ?? env.server, env.base);
  const start = startParams(options);
  if (typeof source?.url === 'function') {
    return { start, renewable: true, url: async (request) => resolve(await source.url(request)) };
  }
  const href = resolve(typeof source === 'string' || source instanceof URL ? source : eventsPath(source));
  parseStreams(href); // throws if a stream name is malformed
  return { start, renewable: false, url: () => href };
}

// Resolves an absolute path against the server, and any other address against the page. A
// server behind a proxy may not know its path prefix, so the prefix is added to signed
// URLs that start with /v1/events.
function resolveURL(address, server = '', base) {
  if (address.startsWith('/v1/events')) {
    return new URL(joinURL(server, address), base).href;
  }
  return new URL(address, address.startsWith('/') ? new URL(server, base) : base).href;
}

// Appends a path to a server URL that may end in a slash.
function joinURL(server = '', path) {
  return String(server).replace(/\/$/, '') + path;
}

function eventsPath(source) {
  const streams = source?.streams ?? [source];
  const names = streams.map((stream) => {
    if (typeof stream?.channel !== 'string' || typeof (stream.scope ?? '') !== 'string') {
      throw new TypeError('source must be a URL, { url: function }, { channel, scope } or { streams: [{ channel, scope }, …] }');
    }
    return `${encodeURIComponent(stream.channel)}/${encodeURIComponent(stream.scope ?? '')}`;
  });
  return `/v1/events?${names.map((name) => `stream=${encodeURIComponent(name)}`).join('&')}`;
}

function queryParams(url) {
  return new URL(url).searchParams;
}

function parseStreams(url) {
  const query = queryParams(url);
  const parseName = (text) => {
    const [channel, scope = ''] = text.split('/').map(decodeURIComponent);
    return { channel, scope };
  };
  const path = /\/v1\/events\/([^/]+\/[^/]*)$/.exec(new URL(url).pathname);
  if (path) {
    return [parseName(path[1])];
  }
  return query.has('stream') ? query.getAll('stream').map(parseName) : [{ channel: query.get('channel') ?? '', scope: query.get('scope') ?? '' }];
}

// Sets the given query parameters. The URL's other parameters are not re-encoded, because
// they may be signed.
function withQuery(url, fields) {
  const [, before, query = '', hash = ''] = /^([^?#]*)(?:\?([^#]*))?(#.*)?$/.exec(url);
  // The start parameters are mutually exclusive, so setting one removes the others.
  const starts = ['after', 'last', 'from'];
  const replaced = new Set([...Object.keys(fields), ...(starts.some((name) => name in fields) ? starts : [])]);
  const kept = query.split('&').filter((pair) => pair !== '' && !replaced.has(pair.split('=')[0]));
  const added = Object.entries(fields).map(([name, value]) => `${name}=${encodeURIComponent(value)}`);
  return `${before}?${[...kept, ...added].join('&')}${hash}`;
}

/**
 * An incremental text/event-stream parser, per "Interpreting an event stream" in the
 * WHATWG HTML standard. Chunks may be split at any byte.
 */
export class EventStreamParser {
  // Replaces invalid UTF-8 with U+FFFD and drops one leading byte-order mark.
  #decoder = new TextDecoder();
  #afterCR = false;
  // The chunks of an incomplete line. Joining them only at the end avoids quadratic
  // copying.
  #line = [];
  #data = [];
  #type = '';
  #id;
  #on;

  /**
   * @param {object} on
   * @param {(event: {type: string, data: string, lastEventId: string}) => void} on.event
   *   called for each event
   * @param {(lastEventId: string) => void} [on.id] called for each block without data,
   *   which may still change the last event ID
   * @param {(milliseconds: number) => void} [on.retry] called for each retry field
   * @param {string} [lastEventId] the last event ID of the previous connection
   */
  constructor(on, lastEventId = '') {
    this.#on = on;
    this.#id = lastEventId;
  }

  /** @param {Uint8Array} bytes */
  push(bytes) {
    const text = this.#decoder.decode(bytes, { stream: true });
    let from = 0;
    if (this.#afterCR && text !== '') {
      this.#afterCR = false;
      from = text[0] === '\n' ? 1 : 0;
    }
    const lineEnding = /\r\n?|\n/g;
    lineEnding.lastIndex = from;
    for (let end = lineEnding.exec(text); end; end = lineEnding.exec(text)) {
      this.#line.push(text.slice(from, end.index));
      from = lineEnding.lastIndex;
      // The LF of a CRLF may arrive in the next chunk.
      this.#afterCR = end[0] === '\r' && from === text.length;
      const line = this.#line.join('');
      this.#line = [];
      this.#parseLine(line);
    }
    if (from < text.length) {
      this.#line.push(text.slice(from));
    }
  }

  #parseLine(line) {
    if (line === '') {
      this.#dispatch();
      return;
    }
    const colon = line.indexOf(':');
    const field = colon < 0 ? line : line.slice(0, colon);
    const value = colon < 0 ? '' : line.slice(line[colon + 1] === ' ' ? colon + 2 : colon + 1);
    switch (field) {
      case 'event':
        this.#type = value;
        break;
      case 'data':
        this.#data.push(value);
        break;
      case 'id':
        if (!value.includes('\0')) {
          this.#id = value;
        }
        break;
      case 'retry':
        if (/^[0-9]+$/.test(value)) {
          this.#on.retry?.(Number(value));
        }
        break;
    }
  }

  #dispatch() {
    const [type, data] = [this.#type || 'message', this.#data];
    this.#type = '';
    this.#data = [];
    if (data.length > 0) {
      this.#on.event({ type, data: data.join('\n'), lastEventId: this.#id });
    } else {
      this.#on.id?.(this.#id);
    }
  }
}
