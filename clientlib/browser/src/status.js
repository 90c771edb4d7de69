// The statuses of subscriptions and clients, and their summary for live values.

/** @import { ClientStatus, SubscriptionStatus } from '../fanfare.js' */
/** @import { FanfareError } from './errors.js' */

// Statuses without an error are shared, so that a change can be detected by identity.
export const statuses = {
  idle: newStatus('idle'),
  connecting: newStatus('connecting'),
  open: newStatus('open'),
  notListening: newStatus('open', { listening: false }),
  waiting: newStatus('waiting'),
  paused: newStatus('paused'),
  ended: newStatus('ended'),
};

// The summary of several states is the first of these that any is in.
export const statesByPriority = /** @type {const} */ (['ended', 'paused', 'waiting', 'connecting', 'open']);

/**
 * @template {ClientStatus['state']} State
 * @param {State} state
 * @param {Partial<Omit<ClientStatus, 'state'>>} [details]
 */
export function newStatus(state, details) {
  return Object.freeze({ state, listening: true, ...details });
}

/** Reduces the statuses of one stream's subscriptions to the `status` and `error` of a live value. */
export class StatusTracker {
  /** @type {SubscriptionStatus['state']} */
  state = 'connecting';
  /** @type {FanfareError | undefined} */
  error;
  #hasOpened = false;

  /** True if the user has lost access to the stream. Its data must then leave the page. */
  get denied() {
    return this.#hasOpened && this.state === 'ended' && [401, 403].includes(this.error?.status ?? 0);
  }

  /** The error, if it concerns the user's access. A failed fetch must not hide it. */
  get accessError() {
    return this.denied || this.error?.revoked ? this.error : undefined;
  }

  /** @param {Pick<SubscriptionStatus, 'state' | 'error'> & { listening?: boolean }} status */
  update({ state, error, listening = true }) {
    // A server that has lost its database keeps the connection open, but delivers nothing.
    this.state = listening ? state : 'waiting';
    if (state === 'open') {
      this.#hasOpened = true;
      this.error = undefined;
    } else if (error && (!this.#hasOpened || state === 'ended' || error.revoked || error.reason === 'LIMIT_REACHED')) {
      // A stream that has worked is set up correctly, so its reconnects show only in the state.
      this.error = error;
    }
  }
}
