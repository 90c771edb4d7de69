import { Client, connectivityState, type ChannelCredentials, type ChannelOptions } from '@grpc/grpc-js';

import { FanfareError } from './errors.js';
import { Pipeline } from './pipeline.js';
import { onAbort } from './signals.js';

/** A server address (gRPC target) and the connection to it. */
export interface Replica {
  readonly target: string;
  readonly client: Client;
  readonly pipeline: Pipeline;
}

/** How long publish calls avoid a target after a failure. */
const cooldownMs = 30_000;

/**
 * Chooses a replica for each call. By default, calls keep using one replica until it
 * fails. Publish calls pass `affinity = true`, which prefers the alphabetically first
 * target instead, so that all clients publish through the same replica.
 */
export class Replicas {
  /** The number of Subscribe and Work calls that use these connections. */
  subscriptions = 0;
  readonly #replicas: readonly Replica[];
  readonly #connectTimeout: number;
  /** Maps replicas to the time they last failed, oldest failure first. Calls that set `affinity` try these replicas last. */
  readonly #failedAt = new Map<Replica, number>();
  #current: number;

  /** Starts with a random target to spread load across replicas. */
  constructor(targets: readonly string[], credentials: ChannelCredentials, options: ChannelOptions, connectTimeout: number) {
    this.#replicas = [...targets].sort().map((target) => {
      const client = new Client(target, credentials, options);
      return { target, client, pipeline: new Pipeline(client) };
    });
    this.#connectTimeout = connectTimeout;
    this.#current = Math.floor(Math.random() * targets.length);
  }

  /**
   * Returns the first reachable replica in order of preference. Rejects with
   * UNAVAILABLE if there is none, or CANCELLED if the signal is aborted.
   */
  async pickReady(signal: AbortSignal, affinity = false): Promise<Replica> {
    const order = affinity ? this.#affinityOrder() : [...this.#replicas.slice(this.#current), ...this.#replicas.slice(0, this.#current)];
    for (const replica of order) {
      const ready = await connect(replica.client.getChannel(), this.#connectTimeout, signal);
      if (signal.aborted) {
        throw new FanfareError('CANCELLED', 'the call was canceled');
      }
      if (ready) {
        return replica;
      }
      this.failOver(replica, affinity);
    }
    throw new FanfareError('UNAVAILABLE', `no connection to ${this.#replicas.map(({ target }) => target).join(', ')}`);
  }

  #affinityOrder(): Replica[] {
    for (const [replica, failedAt] of this.#failedAt) {
      // After the cooldown, getConnectivityState(true) starts reconnecting in the background. The replica
      // is preferred again only once it is connected, so an unreachable host does not delay calls.
      if (performance.now() - failedAt >= cooldownMs && replica.client.getChannel().getConnectivityState(true) === connectivityState.READY) {
        this.#failedAt.delete(replica);
      }
    }
    return [...this.#replicas.filter((replica) => !this.#failedAt.has(replica)), ...this.#failedAt.keys()];
  }

  /** Fails over to the next target. */
  failOver(replica: Replica, affinity = false): void {
    if (affinity) {
      this.#failedAt.delete(replica);
      this.#failedAt.set(replica, performance.now());
    } else if (this.#replicas[this.#current] === replica) {
      // Advance only once when many calls fail together.
      this.#current = (this.#current + 1) % this.#replicas.length;
    }
  }

  /** Closes the connections. Calls in flight fail with CANCELLED or UNAVAILABLE. */
  close(): void {
    for (const { client, pipeline } of this.#replicas) {
      pipeline.close();
      client.close();
    }
  }
}

/**
 * Connects the gRPC channel, and reports whether it became ready within `timeout`
 * milliseconds. Without the timeout, an unresponsive host would block calls for minutes.
 */
async function connect(channel: ReturnType<Client['getChannel']>, timeout: number, signal: AbortSignal): Promise<boolean> {
  const deadline = Date.now() + timeout;
  while (!signal.aborted) {
    const state = channel.getConnectivityState(true);
    if (state === connectivityState.READY) {
      return true;
    }
    if (state === connectivityState.TRANSIENT_FAILURE || state === connectivityState.SHUTDOWN) {
      return false;
    }
    if (!(await waitForStateChange(channel, state, deadline, signal))) {
      return false;
    }
  }
  return false;
}

/** Waits for a state change. Resolves to false on deadline or abort. */
function waitForStateChange(channel: ReturnType<Client['getChannel']>, state: connectivityState, deadline: number, signal: AbortSignal): Promise<boolean> {
  return new Promise((resolve) => {
    const unregister = onAbort(signal, () => resolve(false));
    channel.watchConnectivityState(state, deadline, (error) => {
      unregister();
      resolve(!error);
    });
  });
}
