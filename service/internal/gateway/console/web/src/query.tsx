// Polling, and the display of its errors and of the age of its data.
import { effect, signal, untracked } from '@preact/signals';
import { useEffect, useMemo } from 'preact/hooks';
import { ApiError, errorMessage, requestTimeout, withTimeout } from './api';
import { now } from './clock';
import { Notice } from './components';
import { formatDuration } from './format';
import { tokenPrompt } from './session';
import { Text } from './text';

/** The interval for requests that make the server count rows. All times here are in milliseconds. */
export const slowInterval = 5000;
/** Requests that take longer than this lengthen their interval in proportion, up to maxInterval. */
const quickRequest = 200;
const maxInterval = 120_000;
/** The age from which data no longer counts as current. */
const maxCurrentAge = 10_000;

/** The error of the last health request, or empty. */
export const connectionError = signal('');
/** Incremented when the server or its database is back, which refreshes every query. */
export const recoveries = signal(0);

export interface QueryOptions {
  /** The time between a response and the next request. */
  interval?: number;
  timeout?: number;
  /** Marks the health check, which needs no token and keeps its interval. */
  isHealth?: boolean;
}

interface QueryState<T> {
  /** The latest result. It stays after an error. */
  data?: T;
  /** When that result was requested. */
  requestedAt?: number;
  /** The error of the latest request. */
  error?: unknown;
}

/** Calls `load` repeatedly, except while the page is hidden or asks for a token. */
export class Query<T> {
  private readonly state = signal<QueryState<T>>({});
  private controller: AbortController | undefined;
  private timer = 0;
  private running = false;
  private lastDuration = 0;

  constructor(
    private readonly load: (signal: AbortSignal) => Promise<T>,
    private readonly options: QueryOptions = {},
  ) {}

  get data(): T | undefined {
    return this.state.value.data;
  }

  get error(): unknown {
    return this.state.value.error;
  }

  /** Whether the token lacks the permission for the request. */
  get denied(): boolean {
    return this.error instanceof ApiError && this.error.status === 403;
  }

  /** The age of the data if it is not current, or else undefined. */
  get staleFor(): number | undefined {
    const { requestedAt, error } = this.state.value;
    if (requestedAt === undefined) {
      return undefined;
    }
    const age = now.value - requestedAt;
    return error || connectionError.value !== '' || age > maxCurrentAge ? age : undefined;
  }

  /** Starts polling, and returns a function that stops it. */
  start(): () => void {
    this.running = true;
    document.addEventListener('visibilitychange', this.refresh);
    const dispose = effect(() => {
      if (!this.options.isHealth) {
        void [tokenPrompt.value, recoveries.value]; // the effect runs again when these change
      }
      untracked(this.refresh);
    });
    return () => {
      this.running = false;
      document.removeEventListener('visibilitychange', this.refresh);
      dispose();
      this.cancel();
    };
  }

  /** Replaces any request in progress with a new one. */
  readonly refresh = () => {
    this.cancel();
    if (this.running && !document.hidden && (this.options.isHealth || tokenPrompt.value === '')) {
      this.controller = new AbortController();
      void this.fetch(this.controller);
    }
  };

  private cancel() {
    clearTimeout(this.timer);
    this.controller?.abort();
    this.controller = undefined;
  }

  private async fetch(controller: AbortController) {
    const requestedAt = Date.now();
    const state = await withTimeout(this.load, this.options.timeout ?? requestTimeout, controller).then(
      (data) => ({ data, requestedAt }),
      (error: unknown) => ({ ...this.state.peek(), error }),
    );
    if (controller !== this.controller) {
      return;
    }
    this.state.value = state;
    // A token's permissions do not change, and the server logs each refusal.
    if (!this.denied || this.options.isHealth) {
      this.timer = window.setTimeout(this.refresh, this.delayAfter(Date.now() - requestedAt));
    }
  }

  /** Spares the database if a request is slow twice in a row. One slow response may have another cause. */
  private delayAfter(duration: number): number {
    const { interval = 2000, isHealth } = this.options;
    const usualDuration = Math.min(duration, this.lastDuration);
    this.lastDuration = this.error ? 0 : duration;
    if (isHealth) {
      return interval;
    }
    const delay = this.error ? duration : (interval * usualDuration) / quickRequest;
    return Math.min(Math.max(delay, interval), maxInterval);
  }
}

/** Polls while the component is mounted. A change in `deps` starts a new query, which has no data yet. */
export function useQuery<T>(load: (signal: AbortSignal) => Promise<T>, deps: unknown[], interval?: number): Query<T> {
  const query = useMemo(() => new Query(load, { interval }), deps);
  useEffect(() => query.start(), [query]);
  return query;
}

/** Says why a query has no data or no current data. `subject` is a phrase such as "the streams". */
export function QueryStatus({ query, subject }: { query: Query<unknown>; subject: string }) {
  if (tokenPrompt.value !== '') {
    return <p class="empty">Sign in to see {subject}.</p>;
  }
  const offline = connectionError.value !== ''; // the application shell reports that error once
  return (
    <>
      {query.error !== undefined && !offline && (
        <Notice kind={query.denied ? 'warn' : 'bad'}>
          Could not load {subject}: <Text value={errorMessage(query.error)} />
        </Notice>
      )}
      {query.data === undefined && (offline || query.error === undefined) && (
        <p class="empty">{offline ? 'Waiting for the server…' : `Loading ${subject}…`}</p>
      )}
      <Age query={query} />
    </>
  );
}

/** Shows the age of a query's data, unless the data is current. */
export function Age({ query }: { query: Query<unknown> }) {
  const age = query.staleFor;
  return age === undefined ? null : (
    <p class="age">
      As of {formatDuration(age)} ago.{' '}
      <button type="button" class="quiet small" onClick={query.refresh}>
        Refresh
      </button>
    </p>
  );
}
