import { Backoff, Timer } from './async.js';
import { Connection } from './connection.js';
import { FanfareError, isFatal } from './errors.js';
import { Interruptions } from './interruptions.js';
import { planEntries } from './request.js';
import { newStatus, statuses } from './status.js';

/** @import { ClientStatus, SubscriptionStatus } from '../fanfare.js' */
/** @import { Credentials } from './credentials.js' */
/** @import { Follower } from './follower.js' */
/** @import { Subscriber } from './subscriber.js' */
/** @import { Cause, Credential, Entry, Env, EventBody, LinkOwner, Route } from './types.js' */

// A replaced connection may still have ephemeral frames in flight. It is read for overlapMs
// after its replacement has caught up, or for maxDrainMs if the replacement does not.
const [overlapMs, maxDrainMs] = [250, 5_000];

// The longest random wait before a reconnect when the network returns, which it may do for many pages at once.
const onlineJitterMs = 1_000;

// The parameters that a request can do without. During a rolling upgrade, a page can get this module
// from one server and connect to an older one, which rejects them.
const hints = ['reconnect', 'event_ids'];

/**
 * Carries all followers of one route over one connection.
 *
 * A connection's streams are fixed, so the link replaces it to change them or to renew
 * its credential. The replacement (#next) takes over from #current once it has started,
 * and the old connection (#draining) then delivers only its remaining ephemeral frames.
 * #next and #draining never exist together.
 */
export class Link {
  /** @type {ClientStatus} */
  status = statuses.idle;
  /** True during the first attempt to connect. */
  starting = false;
  interruptions;
  #env;
  #route;
  #credentials;
  #client;
  /** @type {Set<Follower>} */
  #followers = new Set();
  /** @type {Connection | undefined} */
  #current;
  /** @type {Connection | undefined} */
  #next;
  /** @type {Connection | undefined} */
  #draining;
  #backoff;
  #retryTimer;
  /**
   * The status to report while #retryTimer is pending.
   * @type {SubscriptionStatus}
   */
  #retryStatus = statuses.waiting;
  // True if the latest attempt got a 401. A second one in a row stops the client.
  #rejected = false;
  // True if the latest attempt failed because the server does not know one of the hints.
  #omitHints = false;
  #reconcileQueued = false;

  /**
   * @param {Env} env
   * @param {Route} route
   * @param {Credentials} credentials
   * @param {LinkOwner} client
   */
  constructor(env, route, credentials, client) {
    this.#env = env;
    this.#route = route;
    this.#credentials = credentials;
    this.#client = client;
    this.interruptions = new Interruptions(env, route.path, () => this.queueReconcile());
    this.#backoff = new Backoff(env);
    this.#retryTimer = new Timer(env);
  }

  /** @param {Follower} follower */
  add(follower) {
    follower.priorCredentials = this.#credentials.requests;
    this.#followers.add(follower);
    this.queueReconcile();
  }

  /** @param {FanfareError} [error] */
  end(error) {
    [...this.#followers].forEach((follower) => follower.end(error));
    this.#suspend(statuses.idle);
  }

  // Batches the changes of one tick, and keeps callbacks from reentering #reconcile.
  queueReconcile() {
    if (!this.#reconcileQueued) {
      this.#reconcileQueued = true;
      queueMicrotask(() => {
        this.#reconcileQueued = false;
        this.#reconcile();
      });
    }
  }

  // Brings the connections and statuses in line with the followers and the page.
  #reconcile() {
    const { aborted, reason } = this.#client.signal;
    for (const follower of this.#followers) {
      if (aborted || follower.invalid) {
        follower.end(follower.invalid ?? reason);
      }
      if (follower.ended) {
        this.#followers.delete(follower);
        this.#followers.forEach((other) => (other.awaitsCapacity = false));
      }
    }
    if (this.#client.signal.aborted) {
      return;
    }
    if (this.#followers.size === 0) {
      this.#suspend(statuses.idle);
      return;
    }
    const { paused, frozen } = this.#client.page();
    if (frozen) {
      this.interruptions.save();
      if (this.#current) {
        this.interruptions.begin('offline');
      }
    }
    if (paused) {
      this.#suspend(statuses.paused, frozen);
      return;
    }
    if (this.#current?.entries.every(({ ended }) => ended)) {
      this.#dropCurrent();
    }
    this.#checkDrain();
    if (!this.#next && !this.#draining && !this.#retryTimer.pending && this.#needsConnection()) {
      this.#connect();
    }
    this.#report(
      this.#retryTimer.pending
        ? this.#retryStatus
        : this.#next || this.#current
          ? statuses.connecting
          : statuses.waiting,
    );
  }

  #needsConnection() {
    /** @param {Entry} entry */
    const isUnused = (entry) => !entry.ended && !entry.followers.some((follower) => follower.entry === entry);
    return (
      [...this.#followers].some(({ needsConnection }) => needsConnection) ||
      this.#current?.expiring ||
      (this.#current && this.interruptions.due) ||
      this.#current?.entries.some(isUnused)
    );
  }

  /**
   * Reports the status of whatever is not connected.
   * @param {ClientStatus} status
   */
  #report(status) {
    const followers = [...this.#followers];
    // The status is idle only if there are no followers.
    const pending = /** @type {SubscriptionStatus} */ (status);
    followers.forEach((follower) => follower.needsConnection && follower.setStatus(pending));
    if (this.#current?.overdue) {
      status = statuses.waiting;
    } else if (this.#current || followers.some(({ entry }) => entry)) {
      status = followers.every(({ status }) => status.listening) ? statuses.open : statuses.notListening;
    }
    if (status !== this.status) {
      this.starting = status === statuses.connecting && this.status === statuses.idle;
      this.status = status;
      this.#client.onStatus();
    }
  }

  // After any change of the page or the network, retrying at once is worthwhile, and the
  // connections may have died unnoticed.
  handlePageChange() {
    this.#retryTimer.clear();
    [this.#current, this.#next].forEach((connection) => connection?.expectHeartbeat());
    this.queueReconcile();
  }

  handleOnline() {
    const delay = this.#env.random() * onlineJitterMs;
    [this.#current, this.#next].forEach((connection) => connection?.abandon(delay));
    this.handlePageChange();
  }

  async #connect() {
    const connection = new Connection(this.#env, this.#route, this.#client.options.idleTimeout, {
      start: () => this.#promote(connection),
      event: (entry, type, body) => this.#dispatch(connection, entry, type, body),
      expiring: () => this.#renew(connection),
      overdue: (notable) => this.#handleOverdue(connection, notable),
    });
    this.#next = connection;
    try {
      const credential = await this.#credentials.get();
      connection.signal.throwIfAborted();
      const { entries, member } = planEntries(this.#route, this.#followers);
      if (entries.length === 0) {
        this.#dropNext();
        return;
      }
      const url = await this.#url(credential, entries, member);
      connection.signal.throwIfAborted();
      if (this.#route.handOver) {
        this.#current?.close();
        this.#current = undefined;
        this.#route.handOver(entries);
      }
      const parameters = [...this.#route.parameters(entries), ...this.interruptions.parameters()].filter(
        (parameter) => !this.#omitHints || !hints.includes(parameter.split('=')[0]),
      );
      await connection.read(
        credential,
        entries,
        `${url}${url.includes('?') ? '&' : '?'}${parameters.join('&')}`,
        // Service workers use the Accept header to leave event streams alone.
        this.#credentials.readInit(credential, { Accept: 'text/event-stream', ...this.#route.headers?.(entries) }),
      );
    } catch (error) {
      if (!connection.signal.aborted) {
        this.#handleFailure(connection, FanfareError.from(error));
      }
    } finally {
      this.queueReconcile();
    }
  }

  /**
   * One signature covers all streams. If it is refused, each stream is tried alone, so that
   * the next connection can do without the forbidden ones.
   * @param {Credential} credential
   * @param {Entry[]} entries
   * @param {string | undefined} member
   */
  async #url(credential, entries, member) {
    try {
      return await this.#credentials.routeURL(this.#route, credential, entries, member);
    } catch (error) {
      if (error.status !== 403) {
        throw error;
      }
      /** @type {(entry: Entry) => (cause: FanfareError) => void} */
      const endIfDenied = (entry) => (cause) =>
        cause.status === 403 && entry.followers.forEach((follower) => follower.end(cause));
      await Promise.all(
        entries.map((entry) => this.#credentials.routeURL(this.#route, credential, [entry]).catch(endIfDenied(entry))),
      );
      throw new FanfareError(error.message); // not final
    }
  }

  /** @param {Connection} connection */
  #promote(connection) {
    [this.#draining, this.#current, this.#next] = [this.#current, connection, undefined];
    this.#draining?.closeTimer.set(maxDrainMs, () => this.#endDrain());
    this.#credentials.accepted = true;
    this.interruptions.accept();
    this.#omitHints = false;
    this.#backoff.reset();
    this.#rejected = false;
  }

  /**
   * @param {Connection} connection
   * @param {Entry} entry
   * @param {string} type
   * @param {EventBody} body
   */
  #dispatch(connection, entry, type, body) {
    const ephemeral = body.ephemeral || body.reason === 'EPHEMERAL_MAYBE_MISSED';
    if (connection === this.#draining && !ephemeral) {
      return;
    }
    if (type === 'fanfare.gap' && !ephemeral) {
      this.#dropNext(); // it would resume from before the gap
    }
    const denied = type === 'fanfare.error' && body.reason === 'PERMISSION_DENIED';
    for (const follower of entry.followers) {
      if (
        denied &&
        !follower.ended &&
        this.#credentials.discardIfOlder(connection.credential, follower.priorCredentials)
      ) {
        follower.detach();
      } else {
        follower.receive(entry, type, body, Boolean(this.#next ?? this.#draining));
      }
    }
    if (type !== 'message') {
      this.queueReconcile();
    }
  }

  // The subscribers that have moved from the draining connection to the current one.
  get #moved() {
    const followers = this.#draining?.entries.flatMap(({ followers }) => followers) ?? [];
    return /** @type {Subscriber[]} */ (followers.filter(({ entry }) => entry));
  }

  #checkDrain() {
    const moved = this.#moved;
    if (!this.#draining || moved.length === 0) {
      this.#endDrain();
    } else if (!this.#draining.overtaken && moved.every(({ entry }) => entry?.caughtUp)) {
      this.#draining.overtaken = true;
      this.#draining.closeTimer.set(overlapMs, () => this.#endOrExtendDrain());
    }
  }

  // The replacement may have delivered an ephemeral frame just now, a moment before the old
  // connection does. That is no sign of a lag unless it lasts for another overlapMs.
  #endOrExtendDrain() {
    if (this.#moved.filter((subscriber) => subscriber.expectRepeats()).length > 0) {
      this.#draining?.closeTimer.set(overlapMs, () => this.#endDrain(true));
    } else {
      this.#endDrain(true);
    }
  }

  /** @param {boolean} complete whether the old connection was read for as long as planned */
  #endDrain(complete = false) {
    if (this.#draining) {
      const [moved, suspect] = [this.#moved, !complete || this.#draining.suspect];
      this.#draining.close();
      this.#draining = undefined;
      moved.forEach((subscriber) => subscriber.endOverlap(suspect));
      this.queueReconcile();
    }
  }

  /**
   * @param {Connection} connection
   * @param {boolean} notable whether a silence that has ended deserves a report
   */
  #handleOverdue(connection, notable) {
    if (connection === this.#current) {
      if (connection.overdue) {
        this.interruptions.begin('silent', connection.idleTime);
      } else {
        this.interruptions.recover(notable);
      }
      [...this.#followers].forEach((follower) => follower.setOverdue(connection.overdue));
      this.queueReconcile();
    }
  }

  /**
   * The old credential stays in use until there is a new one.
   * @param {Connection} connection
   */
  async #renew(connection) {
    while (!connection.expiring && !connection.signal.aborted) {
      try {
        await this.#credentials.renew(connection.credential);
        connection.expiring = true;
        this.queueReconcile();
      } catch {
        // Credentials backs off before it calls the token callback again.
      }
    }
  }

  /**
   * @param {Connection} connection
   * @param {FanfareError} error
   */
  #handleFailure(connection, error) {
    if (connection === this.#draining) {
      this.#endDrain();
      return;
    }
    if (connection !== this.#current && !this.#omitHints && error.status === 400 && hints.includes(error.field)) {
      this.#omitHints = true;
      error = new FanfareError(error.message); // not final
    }
    if (connection === this.#current || !this.#current) {
      const silent = connection.failure === 'silent';
      this.interruptions.begin(this.#causeOf(connection, error), silent ? connection.idleTime : 0);
    }
    if (connection !== this.#current) {
      this.#dropNext();
    }
    // After a handover, the followers of the closed connection are still attached.
    if (connection === this.#current || !this.#current) {
      this.#dropCurrent();
    }
    // A 401 with a retry time follows a revocation, and a later token may be accepted.
    const rejected = error.status === 401 && error.retryIn === undefined && !this.#current;
    const rejectedAgain = rejected && this.#rejected;
    const reissueIn =
      rejectedAgain && error.reissueIn && this.#credentials.expectReissue(connection.credential, error.reissueIn)
        ? error.reissueIn
        : undefined;
    const delay = error.retryIn ?? reissueIn;
    if (error.status === 401 || error.reason === 'TOKEN_EXPIRED') {
      this.#credentials.reject(connection.credential, delay);
    }
    const fatal = isFatal(error, this.#credentials.accepted);
    const permanent = error.status === 401 ? rejectedAgain && !reissueIn : fatal && !this.#current;
    this.#rejected = rejected;
    if (permanent && this.#route.optional && error.status !== 401) {
      this.#followers.forEach((follower) => follower.end(error));
    } else if (permanent) {
      this.#client.finish(error);
    } else if (!this.#next) {
      const retryIn = Math.round((delay ?? connection.retryIn) + this.#backoff.next());
      this.#retryStatus = newStatus('waiting', { error, retryIn });
      this.#retryTimer.set(retryIn, () => this.queueReconcile());
    }
  }

  /**
   * Returns undefined for the failures that a healthy page has too.
   * @param {Connection} connection
   * @param {FanfareError} error
   * @returns {Cause | undefined}
   */
  #causeOf(connection, { status, reason, revoked }) {
    // A cached token can expire while the page needs no connection.
    const routine =
      connection === this.#current
        ? reason === 'DRAINING' || reason === 'MAX_CALL_AGE'
        : status === 401 && !revoked && !this.#rejected;
    if (routine) {
      return undefined;
    }
    // Without a credential, the request was never sent.
    if (status === 401 || reason === 'TOKEN_EXPIRED' || !connection.credential) {
      return 'token';
    }
    return connection.failure ?? (status || (reason && connection !== this.#current) ? 'refused' : 'closed');
  }

  #dropNext() {
    this.#next?.close();
    this.#next = undefined;
  }

  #dropCurrent() {
    this.#current?.close();
    this.#current = undefined;
    this.#followers.forEach((follower) => follower.entry && follower.detach());
    this.#endDrain();
  }

  /**
   * Closes all connections and forgets earlier failures.
   * @param {ClientStatus} status
   * @param {boolean} frozen whether the page still counts as interrupted
   */
  #suspend(status, frozen = false) {
    if (frozen) {
      this.interruptions.cancel();
    } else {
      this.interruptions.suspend();
    }
    this.#dropNext();
    this.#dropCurrent();
    this.#retryTimer.clear();
    this.#backoff.reset();
    this.#rejected = false;
    this.#followers.forEach((follower) => follower.detach());
    this.#report(status);
  }
}
