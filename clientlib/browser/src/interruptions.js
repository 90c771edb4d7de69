// Tells the server why a page was not current, so that its log can answer that question later.

import { Timer } from './async.js';
import { Clock } from './clock.js';
import { FanfareError } from './errors.js';

/** @import { Cause, Env } from './types.js' */

// A report that no reconnect carries needs a replacement connection. All pages may have the same
// failing endpoint, so each waits for a random time, and leaves an interval between its reports.
const [reportJitterMs, reportIntervalMs] = [5_000, 30_000];

// A query is reported once this many fetches in a row have failed, or it has stopped retrying.
const notableFailures = 2;

// A single failed fetch, or an interruption that a reload ends, is reported if it has lasted this long.
const notableMs = 10_000;

/**
 * @typedef {object} Report
 * @property {Cause} [cause] unset while the interruption is routine
 * @property {number} since
 * @property {number} [until] unset while the connection is interrupted
 * @property {number} failedFetches
 */

/** Holds the report of a link's latest interruption until a request has delivered it. */
export class Interruptions {
  /** True if the link should replace its connection to deliver the report. */
  due = false;
  #env;
  #clock;
  #onDue;
  /** @type {Report | undefined} */
  #report;
  /**
   * The report that the latest request carried.
   * @type {Report | undefined}
   */
  #sent;
  #timer;
  #notBefore = 0;
  #storageKey;

  /**
   * @param {Env} env
   * @param {string} name tells the links of a page apart
   * @param {() => void} onDue
   */
  constructor(env, name, onDue) {
    this.#env = env;
    this.#clock = Clock.of(env);
    this.#onDue = onDue;
    this.#timer = new Timer(env);
    this.#storageKey = `fanfare.interruption ${name}`;
    this.#useStorage((storage) => {
      const { cause, stale, failedFetches } = JSON.parse(storage.getItem(this.#storageKey) ?? '{}');
      const until = this.#clock.now();
      this.#report = cause && { cause, since: until - stale, until, failedFetches };
    });
  }

  /** Leaves the report to the tab's next page, because people reload a page that looks stale. */
  save() {
    const { cause, since = 0, until = this.#clock.now(), failedFetches } = this.#report ?? {};
    if (cause && until - since >= notableMs) {
      const text = JSON.stringify({ cause, stale: until - since, failedFetches });
      this.#useStorage((storage) => storage.setItem(this.#storageKey, text));
    }
  }

  /** @param {(storage: Storage) => void} use */
  #useStorage(use) {
    try {
      if (this.#env.document) {
        use(this.#env.window.sessionStorage);
      }
    } catch {
      // A sandbox or a privacy setting can forbid storage.
    }
  }

  get #ongoing() {
    return this.#report?.until === undefined ? this.#report : undefined;
  }

  /**
   * Records that nothing is being delivered. An interruption keeps its first cause.
   * @param {Cause | undefined} cause
   * @param {number} elapsed how long ago it began
   */
  begin(cause, elapsed = 0) {
    if (cause && this.#env.window.navigator?.onLine === false) {
      cause = 'offline';
    }
    if (this.#ongoing) {
      this.#ongoing.cause ??= cause;
    } else if (cause || !this.#report?.cause) {
      this.#report = { cause, since: this.#clock.now() - elapsed, failedFetches: this.#report?.failedFetches ?? 0 };
    }
  }

  /** Records that the link wants no connection. Its next request carries the report. */
  suspend() {
    if (this.#report) {
      this.#report.until ??= this.#clock.now();
    }
    this.cancel();
  }

  /**
   * Records that a silent connection has recovered by itself.
   * @param {boolean} notable whether the silence deserves a report
   */
  recover(notable) {
    if (notable) {
      this.suspend();
      this.#schedule(reportIntervalMs); // the server may be recovering from overload
    } else {
      this.#report = undefined;
    }
  }

  /** Returns the query parameters for a request. */
  parameters() {
    this.due = false;
    this.#sent = this.#report;
    if (!this.#report?.cause) {
      return [];
    }
    const { cause, since, until = this.#clock.now(), failedFetches } = this.#report;
    return [`reconnect=${cause},${Math.round(until - since)},${failedFetches}`];
  }

  /** Records that the response to the latest request has started. */
  accept() {
    this.#useStorage((storage) => storage.removeItem(this.#storageKey));
    if (this.#report === this.#sent || this.#ongoing) {
      this.#report = undefined;
      this.cancel();
    }
  }

  /** Stops asking for a connection. */
  cancel() {
    this.due = false;
    this.#timer.clear();
  }

  /** Returns a function that records the outcome of each fetch of one query. */
  trackFetches() {
    /** @type {{ since: number, count: number, reported: boolean } | undefined} */
    let failures;
    /** @type {(start: number, error?: Error) => void} */
    return (start, error) => {
      if (!error) {
        if (failures?.reported) {
          this.#reportFetches(failures);
        }
        failures = undefined;
      } else if (this.#ongoing) {
        this.#ongoing.failedFetches++; // the network is the likelier cause
      } else {
        failures ??= { since: start, count: 0, reported: false };
        const notable = ++failures.count >= notableFailures || this.#clock.now() - start >= notableMs;
        if ((notable || FanfareError.from(error).final) && !failures.reported) {
          failures.reported = true;
          this.#reportFetches(failures);
        }
      }
    };
  }

  /** @param {{ since: number, count: number }} failures */
  #reportFetches({ since, count }) {
    const pending = this.#report;
    const failedFetches = Math.max(count, pending?.failedFetches ?? 0);
    if (this.#ongoing) {
      this.#ongoing.failedFetches = failedFetches;
    } else {
      const earliest = pending?.cause ? Math.min(since, pending.since) : since;
      this.#report = { cause: pending?.cause ?? 'fetch', since: earliest, until: this.#clock.now(), failedFetches };
      this.#schedule();
    }
  }

  #schedule(jitter = reportJitterMs) {
    if (!this.#timer.pending) {
      const delay = Math.max(0, this.#notBefore - this.#clock.now()) + this.#env.random() * jitter;
      this.#timer.set(delay, () => {
        [this.due, this.#notBefore] = [true, this.#clock.now() + reportIntervalMs];
        this.#onDue();
      });
    }
  }
}
