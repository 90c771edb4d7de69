import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire';
import { Metadata, type Client, type ServiceError } from '@grpc/grpc-js';

import { FanfareError, forEachField } from './errors.js';
import { sleep } from './retry.js';
import { onAbort } from './signals.js';

const checkPath = '/grpc.health.v1.Health/Check';
const checkTimeoutMs = 2_000;

// The grpc.health.v1 messages are encoded by hand to avoid a dependency:
//
//   HealthCheckRequest   service = 1
//   HealthCheckResponse  status = 1 (SERVING = 1)

function encodeCheckRequest(service: string): Buffer {
  return Buffer.from(new BinaryWriter().tag(1, WireType.LengthDelimited).string(service).finish());
}

function decodeServing(response: Buffer): boolean {
  let serving = false;
  forEachField(response, (field, reader) => {
    if (field !== 1) {
      return false;
    }
    serving = reader.int32() === 1;
    return true;
  });
  return serving;
}

/** Checks one health service of a replica. Never rejects. */
export function checkHealth(client: Client, service: string, signal?: AbortSignal): Promise<{ serving: boolean; error: ServiceError | null }> {
  return new Promise((resolve) => {
    const options = { deadline: Date.now() + checkTimeoutMs };
    const done = (error: ServiceError | null, serving = false) => {
      unregister();
      resolve({ serving, error });
    };
    const call = client.makeUnaryRequest(checkPath, encodeCheckRequest, decodeServing, service, new Metadata(), options, done);
    const unregister = onAbort(signal, () => call.cancel());
  });
}

/** Reports whether a replica has been ready for 10 s. Any error means false. */
export async function isStable(client: Client, signal: AbortSignal): Promise<boolean> {
  const { serving } = await checkHealth(client, 'stable', signal);
  return serving;
}

/** Ends a call that the client moves to a ready replica. The call resumes without a backoff. */
export class MovedError extends FanfareError {
  constructor(from: string, to: string) {
    super('UNAVAILABLE', `replica ${from} is not ready; moving to ${to}`, { reason: 'NOT_LISTENING' });
  }
}

/** The upper bounds, in milliseconds, of the first and the longest wait before a check. */
export interface CheckDelays {
  first: number;
  max: number;
}

/**
 * Holds the calls on one replica that have received Status(listening=false), and moves them once
 * another replica is known to be ready. Until then they stay, because the database may be down
 * for every replica. All the calls share one sequence of checks.
 */
export class StalledCalls<Destination> {
  readonly #findReady: (signal: AbortSignal) => Promise<Destination | undefined>;
  readonly #delays: CheckDelays;
  readonly #calls = new Set<(destination: Destination) => void>();
  #checks: AbortController | undefined;

  /** `findReady` makes one check. It must not reject. */
  constructor(findReady: (signal: AbortSignal) => Promise<Destination | undefined>, delays: CheckDelays = { first: 3_000, max: 30_000 }) {
    this.#findReady = findReady;
    this.#delays = delays;
  }

  /** Adds a call, represented by the function that moves it. */
  add(move: (destination: Destination) => void): void {
    this.#calls.add(move);
    if (this.#checks === undefined) {
      this.#checks = new AbortController();
      void this.#runChecks(this.#checks.signal);
    }
  }

  /** Removes a call. The checks stop with the last one. */
  delete(move: (destination: Destination) => void): void {
    this.#calls.delete(move);
    if (this.#calls.size === 0) {
      this.clear();
    }
  }

  /** Removes all calls and stops the checks. */
  clear(): void {
    this.#calls.clear();
    this.#checks?.abort();
    this.#checks = undefined;
  }

  async #runChecks(signal: AbortSignal): Promise<void> {
    for (let bound = this.#delays.first; ; bound = Math.min(2 * bound, this.#delays.max)) {
      await sleep(bound * (2 + Math.random()) / 3, signal);
      if (signal.aborted) {
        return;
      }
      const destination = await this.#findReady(signal);
      if (destination !== undefined && !signal.aborted) {
        const calls = [...this.#calls];
        this.clear();
        calls.forEach((move) => move(destination));
        return;
      }
    }
  }
}
