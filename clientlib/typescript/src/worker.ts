import { AsyncResource } from 'node:async_hooks';
import { PassThrough, type Readable, type Writable } from 'node:stream';
import { inspect, types } from 'node:util';

import { create, type MessageInitShape } from '@bufbuild/protobuf';
import { durationMs } from '@bufbuild/protobuf/wkt';

import { encode } from './calls.js';
import type { Task } from './claimed-task.js';
import { checkText, errorFromProto, toFanfareError, FanfareError } from './errors.js';
import { TaskState, WorkRequestSchema, type WorkResponse, type WorkResult } from './gen/fanfare/v1/task_pb.js';
import { MovedError } from './health.js';
import { backoffResetMs, isPermanent, maxTimerMs, sleep, type Backoff } from './retry.js';
import { onAbort } from './signals.js';
import { failRequest, leaseToProto, PermanentFailure, RetryAfter, taskFromProto, toDuration } from './tasks.js';

/**
 * Runs one task. Returning or resolving completes the task, and throwing fails the
 * attempt; see {@link PermanentFailure} and {@link RetryAfter}. A returned Error counts as thrown,
 * and a generator fails the attempt too.
 *
 * `signal` is aborted when the handler times out, or the worker loses the lease or stops
 * waiting for the handler. The handler should then exit; its result is ignored. If it is
 * still running 10 s later, the worker reports it and gives its slot to another task.
 *
 * A handler that blocks the event loop also blocks lease extensions and `handlerTimeout`.
 *
 * Each task starts with its own copy of the `AsyncLocalStorage` context of the call of `work`.
 */
export type TaskHandler = (task: Task, signal: AbortSignal) => unknown;

/** Options of `Client.work`. */
export interface WorkOptions {
  /** The maximum number of handlers running at once, 1 to 10,000. Default 1. */
  concurrency?: number | undefined;
  /**
   * Milliseconds until a crashed worker's task can run again, from 100 ms to 24 hours.
   * The worker extends the lease while the handler runs. Default 30,000.
   */
  lease?: number | undefined;
  /**
   * Milliseconds between the server's polls for due tasks, from 50 ms to 1 hour.
   * Default: the server's setting.
   */
  pollInterval?: number | undefined;
  /**
   * Milliseconds after which a handler is aborted and its attempt fails. It must be
   * positive. Default: no limit.
   */
  handlerTimeout?: number | undefined;
  /** Starts a graceful stop: the worker takes no new tasks and waits for its handlers. */
  signal?: AbortSignal | undefined;
  /**
   * Milliseconds that a graceful stop waits before it aborts the handlers and releases
   * their tasks. Releasing may take up to the client's `attemptTimeout`. Default 30,000.
   */
  stopTimeout?: number | undefined;
  /**
   * Called when a handler throws, times out or is abandoned, when a lease is lost, and when
   * the worker retries after a failure. It must not throw. Default: logs with
   * `console.warn`, but omits most repeats of a failure that it retries.
   */
  onError?: ((error: unknown, task?: Task) => void) | undefined;
}

interface WorkerDeps {
  /** Opens a Work call that sends the encoded requests. */
  open(requests: Readable, signal: AbortSignal): AsyncIterable<WorkResponse>;
  /** Reports whether the failed call should be retried with a new token. */
  tryRefresh(error: FanfareError): boolean;
  backoff: Backoff;
  releaseTimeout: number;
  clientClosed: AbortSignal;
}

type OnError = NonNullable<WorkOptions['onError']>;
type Request = MessageInitShape<typeof WorkRequestSchema>;
type Action = NonNullable<Request['action']>;

/** A claimed task, tracked until the server confirms its result. Times are monotonic. */
interface Lease {
  readonly task: Task;
  readonly controller: AbortController;
  expiresAt: number;
  /** Set once the worker has reported that the lease expired. */
  expiryError?: FanfareError;
  /** When to abort the handler or, once it is aborted, when to abandon it. */
  handlerDeadline: number;
  /** When to send the next request, which reports `result` if it is set and otherwise extends the lease. */
  sendAt: number;
  result?: Action;
  /** The request for this lease that is awaiting a response, if any. */
  request?: { id: bigint; sentAt: number } | undefined;
}

// The worker grants the server one credit for each task that it has room to run. The
// server accepts at most this many unused credits, which therefore also limits
// concurrency.
const maxConcurrency = 10_000;
// How long the worker waits for an aborted handler to exit.
const abandonMs = 10_000;
// The longest reconnect delay of a worker with unconfirmed results. After a database outage,
// servers wait only 15 s for them.
const maxResultDelayMs = 2_000;
// How many tasks a worker may hold beyond its concurrency. This bounds the unconfirmed results
// if a server hands out tasks but cannot store results.
const maxExtraLeases = 1_000;
// How late a timer may fire in a process that is running normally.
const maxTimerLagMs = 100;
// Limits the warnings of an outage, in which every claim and every task update fails once a second.
const retryWarningMs = 30_000;

/**
 * Tracks leases, handlers and credits across reconnects. Server responses, finished
 * handlers and timers update the state and then schedule #step, which sends the requests
 * that are due.
 */
export class Worker {
  readonly #startRequest: Buffer;
  readonly #handler: TaskHandler;
  readonly #concurrency: number;
  readonly #handlerTimeout: number;
  readonly #stopTimeout: number;
  // Both are the application's onError, if it has one. By default, only a handler's error is
  // logged with its stack.
  readonly #onHandlerError: OnError;
  readonly #onError: OnError;
  /** True if errors go to the console, which gets only a few of those that keep repeating. */
  readonly #limitsWarnings: boolean;
  /** When a failed request was last reported, by error reason. */
  readonly #warnedAt = new Map<string, number>();
  readonly #deps: WorkerDeps;
  /** The asynchronous context in which the application started the worker. */
  readonly #context = new AsyncResource('FanfareWorker');
  readonly #exitController = new AbortController();
  readonly #leases = new Set<Lease>();
  /**
   * The leases whose handlers are running. An aborted handler counts toward the concurrency
   * limit until it exits or is abandoned.
   */
  readonly #running = new Set<Lease>();
  #leaseMs = 0;
  #everAccepted = false;
  #stopping = false;
  #abortHandlersAt = Infinity;
  #lastRequestId = 0n;
  #timer: NodeJS.Timeout | undefined;
  #stepScheduled = false;
  // The state of the current call.
  #requests: Writable | undefined;
  #unusedCredits = 0;
  readonly #leasesByRequestId = new Map<bigint, Lease>();

  constructor(channel: string, group: string, handler: TaskHandler, options: WorkOptions, deps: WorkerDeps) {
    const { concurrency = 1, handlerTimeout = Infinity, stopTimeout = 30_000 } = options;
    if (typeof handler !== 'function') {
      throw new TypeError('handler must be a function');
    }
    if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > maxConcurrency) {
      throw new RangeError(`concurrency must be an integer from 1 to ${maxConcurrency}, got ${concurrency}`);
    }
    if (typeof handlerTimeout !== 'number' || !(handlerTimeout > 0)) {
      throw new RangeError(`handlerTimeout must be a positive number of milliseconds, got ${inspect(handlerTimeout)}`);
    }
    if (!(stopTimeout >= 0)) {
      throw new RangeError(`stopTimeout must not be negative, got ${stopTimeout}`);
    }
    checkText('channel', channel);
    checkText('group', group);
    const start = { channel, group, lease: toDuration('lease', options.lease), pollInterval: toDuration('poll_interval', options.pollInterval) };
    this.#startRequest = encodeRequest({ action: { case: 'start', value: start } });
    this.#handler = handler;
    this.#concurrency = concurrency;
    this.#handlerTimeout = handlerTimeout;
    this.#stopTimeout = stopTimeout;
    this.#deps = deps;
    const warn: OnError = (error, task) => {
      const subject = task ? `, task ${task.id} (attempt ${task.attempt} of ${task.maxAttempts})` : '';
      console.warn('fanfare: worker for channel %j, group %j%s:', channel, group, subject, error);
    };
    this.#onHandlerError = options.onError ?? warn;
    const onError = options.onError ?? ((error, task) => warn(String(error), task));
    this.#onError = (error, task) => this.#inNewContext(() => onError(error, task));
    this.#limitsWarnings = !options.onError;
  }

  /** Runs until the worker has stopped, the client is closed or an error is permanent. */
  async run(stop: AbortSignal | undefined): Promise<void> {
    const cleanups = [onAbort(stop, () => this.#stop()), onAbort(this.#deps.clientClosed, () => this.#exitController.abort())];
    try {
      await this.#reconnectLoop(this.#exitController.signal);
    } finally {
      this.#exitController.abort();
      clearTimeout(this.#timer);
      cleanups.forEach((unregister) => unregister());
      for (const lease of this.#running) {
        if (lease.controller.signal.aborted) {
          this.#abandonHandler(lease);
        }
      }
      for (const lease of this.#leases) {
        const error = new FanfareError('CANCELLED', 'the worker exited with an unfinished task, which may run again');
        this.#abandonLease(lease, error);
        this.#onError(error, lease.task);
      }
    }
  }

  #stop(): void {
    this.#stopping = true;
    this.#abortHandlersAt = performance.now() + this.#stopTimeout;
    this.#scheduleStep();
  }

  async #reconnectLoop(signal: AbortSignal): Promise<void> {
    const { backoff, tryRefresh } = this.#deps;
    let failedCalls = 0;
    while (!signal.aborted) {
      const startedAt = performance.now();
      const error = await this.#runCall(signal).then(() => undefined, toFanfareError);
      if (signal.aborted || (this.#stopping && !error)) {
        continue;
      }
      if (error && isPermanent(error, this.#everAccepted) && !tryRefresh(error)) {
        throw error;
      }
      if (performance.now() - startedAt > backoffResetMs) {
        backoff.reset();
        failedCalls = 0;
      }
      if (error?.reason !== 'DRAINING' && error?.reason !== 'MAX_CALL_AGE') {
        // The console gets only the 1st, 2nd, 4th, 8th and so on.
        if (Number.isInteger(Math.log2(++failedCalls)) || !this.#limitsWarnings) {
          this.#onError(error ?? new FanfareError('UNAVAILABLE', 'the server ended the call unexpectedly'));
        }
      }
      if (error instanceof MovedError) {
        continue;
      }
      // While any lease is still valid, cap the delay at a sixth of the lease duration.
      // That leaves time for several attempts to reconnect and extend the lease.
      const maxDelay = [...this.#leases].some((lease) => lease.expiresAt > performance.now()) ? this.#leaseMs / 6 : Infinity;
      const resultDelay = [...this.#leases].some((lease) => lease.result) ? maxResultDelayMs : Infinity;
      await sleep(Math.min(backoff.next(error?.retryIn), maxDelay, resultDelay), signal);
    }
  }

  async #runCall(signal: AbortSignal): Promise<void> {
    const requests = new PassThrough({ objectMode: true });
    requests.write(this.#startRequest);
    try {
      for await (const { item } of this.#deps.open(requests, signal)) {
        if (item.case === 'started') {
          this.#everAccepted = true;
          this.#requests = requests;
          this.#leaseMs = durationMs(item.value.lease!);
        } else if (item.case === 'claim') {
          this.#handleClaim(taskFromProto(item.value));
        } else if (item.case === 'result') {
          this.#handleResult(item.value);
        } else if (item.case === 'error') {
          this.#reportFailedRequest(errorFromProto(item.value));
        }
        this.#scheduleStep();
      }
    } finally {
      this.#requests = undefined;
      this.#unusedCredits = 0;
      this.#leasesByRequestId.clear();
      this.#leases.forEach((lease) => (lease.request = undefined));
      this.#scheduleStep();
    }
  }

  #handleClaim(task: Task): void {
    const now = performance.now();
    const lease = {
      task,
      controller: new AbortController(),
      expiresAt: now + this.#leaseMs,
      sendAt: now + this.#leaseMs / 3,
      handlerDeadline: now + this.#handlerTimeout,
    };
    this.#unusedCredits--;
    this.#leases.add(lease);
    if (this.#stopping || this.#exitController.signal.aborted) {
      release(lease);
    } else {
      this.#inNewContext(() => void this.#runHandler(lease));
    }
  }

  /**
   * Runs the application's code in a copy of the worker's context. Otherwise a store that it sets
   * with `AsyncLocalStorage.enterWith`, such as a tenant, would stay set for later tasks.
   */
  #inNewContext(callback: () => void): void {
    this.#context.runInAsyncScope(() => new AsyncResource('FanfareTask').runInAsyncScope(callback));
  }

  async #runHandler(lease: Lease): Promise<void> {
    const { task, controller: { signal } } = lease;
    this.#running.add(lease);
    try {
      checkResult(await this.#handler(task, signal));
      signal.throwIfAborted(); // the handler may have returned without finishing its work
      setResult(lease, { case: 'complete', value: leaseToProto(task) });
    } catch (thrown) {
      if (signal.aborted) {
        return;
      }
      setResult(lease, failAction(task, thrown));
      if (!(thrown instanceof RetryAfter) || task.attempt >= task.maxAttempts) {
        this.#onHandlerError(thrown, task);
      }
    } finally {
      this.#running.delete(lease);
      this.#scheduleStep();
    }
  }

  #handleResult(result: WorkResult): void {
    const lease = this.#leasesByRequestId.get(result.requestId);
    this.#leasesByRequestId.delete(result.requestId);
    if (lease?.request?.id !== result.requestId) {
      return; // an outdated response: the task finished while a lease extension was in flight
    }
    const { sentAt } = lease.request;
    lease.request = undefined;
    const error = result.error && errorFromProto(result.error);
    const now = performance.now();
    if (error?.reason === 'TASK_NOT_OPEN' || error?.reason === 'TASK_NOT_FOUND') {
      // While the lease is valid, this is expected if the handler called the SQL function
      // complete_task, or if the worker resent a result that the server had already applied.
      const expected = lease.result?.case === 'fail' || result.state === TaskState.COMPLETED;
      if (!this.#checkExpiry(lease, now) && !expected) {
        this.#onError(new FanfareError(error.code, `lease lost: ${error.message}`, { reason: error.reason, cause: error }), lease.task);
      }
      this.#abandonLease(lease, error);
    } else if (error) {
      this.#reportFailedRequest(error, lease.task);
      lease.sendAt = now + (lease.expiryError ? 1_000 : Math.min(1_000, this.#leaseMs / 10));
      if (lease.result && isPermanent(error)) {
        this.#abandonLease(lease, error);
      }
    } else if (lease.result) {
      this.#leases.delete(lease);
    } else {
      lease.expiresAt = sentAt + this.#leaseMs;
      lease.sendAt = sentAt + this.#leaseMs / 3;
    }
  }

  #reportFailedRequest(error: FanfareError, task?: Task): void {
    const now = performance.now();
    const isRepeat = !isPermanent(error) && now - (this.#warnedAt.get(error.reason) ?? -Infinity) < retryWarningMs;
    if (!isRepeat || !this.#limitsWarnings) {
      this.#warnedAt.set(error.reason, now);
      this.#onError(error, task);
    }
  }

  #abandonLease(lease: Lease, reason: FanfareError): void {
    this.#leases.delete(lease);
    if (!lease.result) {
      this.#abortHandler(lease, reason);
    }
  }

  #abortHandler(lease: Lease, reason: FanfareError): void {
    lease.handlerDeadline = performance.now() + abandonMs;
    this.#inNewContext(() => lease.controller.abort(reason));
  }

  #abandonHandler(lease: Lease): void {
    this.#running.delete(lease);
    const cause: unknown = lease.controller.signal.reason;
    this.#onError(new FanfareError('DEADLINE_EXCEEDED', 'abandoned a handler that ignored its abort signal', { cause }), lease.task);
  }

  /** Returns an error if the lease has expired. The first time, it passes the error to onError. */
  #checkExpiry(lease: Lease, now: number): FanfareError | undefined {
    if (now >= lease.expiresAt && !lease.expiryError) {
      // #step is due at the expiry, so it is late only if the worker could not run.
      const cause = now - lease.expiresAt > maxTimerLagMs
        ? 'the event loop was blocked or the process was paused'
        : 'the server or its database was unreachable or slow';
      lease.expiryError = new FanfareError('DEADLINE_EXCEEDED', `lease lost: the ${this.#leaseMs} ms lease expired, probably because ${cause}`);
      this.#onError(lease.expiryError, lease.task);
    }
    return lease.expiryError;
  }

  /** Schedules #step. Calls in the same event loop iteration share a single run. */
  #scheduleStep(): void {
    if (!this.#stepScheduled) {
      this.#stepScheduled = true;
      setImmediate(() => this.#step());
    }
  }

  #step(): void {
    this.#stepScheduled = false;
    clearTimeout(this.#timer);
    const now = performance.now();
    this.#handleDeadlines(now);
    const exitAt = this.#abortHandlersAt + this.#deps.releaseTimeout;
    const drained = this.#stopping && this.#leases.size + this.#running.size + this.#unusedCredits === 0;
    if (drained || now >= exitAt || this.#exitController.signal.aborted) {
      this.#exitController.abort();
      return;
    }
    if (this.#stopping && this.#unusedCredits > 0) {
      // Unused credits can be withdrawn only by ending the call. The worker then sends its
      // remaining requests on a new call, without granting credits.
      this.#requests?.end();
      this.#requests = undefined;
    }
    if (this.#requests) {
      this.#sendDue(this.#requests, now);
    }
    let wakeAt = exitAt;
    for (const lease of this.#running) {
      wakeAt = Math.min(wakeAt, lease.handlerDeadline);
    }
    for (const lease of this.#leases) {
      if (!lease.expiryError) {
        wakeAt = Math.min(wakeAt, lease.expiresAt);
      }
      if (!lease.result) {
        wakeAt = Math.min(wakeAt, this.#abortHandlersAt);
      }
      if (this.#requests && !lease.request) {
        wakeAt = Math.min(wakeAt, lease.sendAt);
      }
    }
    this.#timer = setTimeout(() => this.#scheduleStep(), Math.min(wakeAt - now, maxTimerMs));
  }

  #handleDeadlines(now: number): void {
    for (const lease of this.#leases) {
      const expiryError = this.#checkExpiry(lease, now);
      if (lease.result) {
        continue; // the token stays valid until the task is claimed again, so still send the result
      }
      if (now >= this.#abortHandlersAt) {
        this.#abortHandler(lease, new FanfareError('CANCELLED', 'the worker is stopping'));
        release(lease);
      } else if (now >= lease.handlerDeadline) {
        const error = new FanfareError('DEADLINE_EXCEEDED', `handler timed out after ${this.#handlerTimeout} ms`);
        this.#abortHandler(lease, error);
        setResult(lease, failAction(lease.task, error));
        this.#onError(error, lease.task);
      } else if (expiryError) {
        this.#abandonLease(lease, expiryError);
      }
    }
    for (const lease of this.#running) {
      if (now >= lease.handlerDeadline) {
        this.#abandonHandler(lease);
      }
    }
  }

  #sendDue(requests: Writable, now: number): void {
    const occupied = Math.max(this.#running.size, this.#leases.size - maxExtraLeases);
    let credits = this.#stopping ? 0 : this.#concurrency - occupied - this.#unusedCredits;
    this.#unusedCredits += credits;
    for (const lease of this.#leases) {
      if (lease.request || now < lease.sendAt) {
        continue;
      }
      const requestId = ++this.#lastRequestId;
      lease.request = { id: requestId, sentAt: now };
      this.#leasesByRequestId.set(requestId, lease);
      requests.write(encodeRequest({ requestId, credits, action: lease.result ?? { case: 'extend', value: leaseToProto(lease.task) } }));
      credits = 0;
    }
    if (credits > 0) {
      requests.write(encodeRequest({ credits }));
    }
  }
}

/** Throws if a handler's result shows that it has not done its work. */
function checkResult(result: unknown): void {
  // instanceof misses errors from another JavaScript context, such as a test runner's sandbox.
  if (result instanceof Error || types.isNativeError(result)) {
    throw result;
  }
  if (types.isGeneratorObject(result)) {
    throw new TypeError('the handler returned a generator, which the worker does not run');
  }
}

function encodeRequest(request: Request): Buffer {
  return encode(WorkRequestSchema, create(WorkRequestSchema, request));
}

function setResult(lease: Lease, result: Action): void {
  lease.result = result;
  lease.request = undefined;
  lease.sendAt = 0;
}

function release(lease: Lease): void {
  setResult(lease, { case: 'fail', value: failRequest(lease.task, '', 'release') });
}

function failAction(task: Task, thrown: unknown): Action {
  const text = thrown instanceof Error ? String(thrown) : inspect(thrown);
  const delay = thrown instanceof RetryAfter ? thrown.delay : undefined;
  return { case: 'fail', value: failRequest(task, text, thrown instanceof PermanentFailure ? 'permanent' : delay) };
}
