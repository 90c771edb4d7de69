import { Client, connectivityState, type ChannelCredentials, type ChannelOptions } from '@grpc/grpc-js';

import { lookUp, parseName, type Name } from './dns.js';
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

/** How often a client in use looks up its DNS name, normally and after a failure. */
const lookupMs = 30_000;
const lookupAfterFailureMs = 1_000;
/** How long calls wait for a lookup if the client has no recent addresses. */
const lookupWaitMs = 1_000;

/**
 * Chooses a replica for each call. By default, calls keep using one replica until it
 * fails. Publish calls pass `affinity = true`, which prefers the alphabetically first
 * target instead, so that all clients publish through the same replica.
 *
 * If the only target is a DNS name with several addresses, those addresses replace it.
 */
export class Replicas {
  /** The number of Subscribe and Work calls that use these connections. */
  subscriptions = 0;
  #replicas: readonly Replica[] = [];
  /** Replicas that the latest lookup removed. They stay open until the next one, so that calls that chose them can start. */
  #removed: readonly Replica[] = [];
  readonly #targets: readonly string[];
  readonly #name: Name | undefined;
  readonly #open: (target: string) => Replica;
  readonly #connectTimeout: number;
  /** Maps replicas to the time they last failed, oldest failure first. Calls that set `affinity` try these replicas last. */
  readonly #failedAt = new Map<Replica, number>();
  #current = 0;
  #lastLookup = -Infinity;
  #nextLookup = -Infinity;
  #lookingUp = false;
  #lookupWait: Promise<void> | undefined;
  #closed = false;

  constructor(targets: readonly string[], credentials: ChannelCredentials, options: ChannelOptions, connectTimeout: number) {
    this.#targets = [...targets];
    this.#name = targets.length === 1 ? parseName(targets[0]!, options) : undefined;
    this.#open = (target) => {
      const client = new Client(target, credentials, this.#name && !this.#targets.includes(target) ? this.#name.options : options);
      return { target, client, pipeline: new Pipeline(client) };
    };
    this.#connectTimeout = connectTimeout;
    this.#setTargets(targets);
  }

  /** Keeps the current replica if it remains, and otherwise picks a random one to spread load. */
  #setTargets(targets: readonly string[]): void {
    const previous = this.#replicas;
    this.#replicas = [...targets].sort().map((target) => previous.find((replica) => replica.target === target) ?? this.#open(target));
    const current = this.#replicas.indexOf(previous[this.#current]!);
    this.#current = current >= 0 ? current : Math.floor(Math.random() * targets.length);
    this.#removed.forEach(({ client }) => client.close()); // grpc-js lets running calls finish
    this.#removed = previous.filter((replica) => !this.#replicas.includes(replica));
    this.#removed.forEach((replica) => this.#failedAt.delete(replica));
  }

  /** Starts a DNS lookup if one is due, and waits for it only if the known addresses are old. */
  async #refresh(name: Name): Promise<void> {
    const now = performance.now();
    if (now >= this.#nextLookup && !this.#lookingUp) {
      this.#lookingUp = true;
      const done = lookUp(name).then((addresses) => {
        this.#lookingUp = false;
        if (addresses !== undefined && !this.#closed) {
          this.#setTargets(addresses.length > 0 ? addresses : this.#targets);
        }
      });
      if (now - this.#lastLookup > 2 * lookupMs) {
        this.#lookupWait = Promise.race([done, new Promise<void>((resolve) => setTimeout(resolve, lookupWaitMs).unref())]);
      }
      this.#lastLookup = now;
      this.#nextLookup = now + lookupMs;
    }
    await this.#lookupWait;
  }

  /**
   * Returns the first reachable replica in order of preference. Rejects with
   * UNAVAILABLE if there is none, or CANCELLED if the signal is aborted.
   */
  async pickReady(signal: AbortSignal, affinity = false): Promise<Replica> {
    if (this.#name) {
      await this.#refresh(this.#name);
    }
    const order = affinity ? this.#affinityOrder() : [...this.#replicas.slice(this.#current), ...this.#replicas.slice(0, this.#current)];
    for (const replica of order) {
      const ready = this.#replicas.includes(replica) && await connect(replica.client.getChannel(), this.#connectTimeout, signal);
      if (signal.aborted) {
        throw new FanfareError('CANCELLED', 'the call was canceled');
      }
      if (ready && this.#replicas.includes(replica)) { // a lookup may have removed it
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
    this.#nextLookup = this.#lastLookup + lookupAfterFailureMs;
    if (affinity && this.#replicas.includes(replica)) {
      this.#failedAt.delete(replica);
      this.#failedAt.set(replica, performance.now());
    } else if (this.#replicas[this.#current] === replica) {
      // Advance only once when many calls fail together.
      this.#current = (this.#current + 1) % this.#replicas.length;
    }
  }

  /** Closes the connections. Calls in flight fail with CANCELLED or UNAVAILABLE. */
  close(): void {
    this.#closed = true;
    for (const { client, pipeline } of [...this.#replicas, ...this.#removed]) {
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
