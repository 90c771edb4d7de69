import { connectivityState, type Client } from '@grpc/grpc-js';

import type { FanfareError } from './errors.js';
import { Pipeline } from './pipeline.js';
import { onAbort } from './signals.js';

/** A gRPC channel to one replica. It reconnects on demand, each time with a new HTTP/2 session. */
export class Connection {
  readonly client: Client;
  readonly pipeline: Pipeline;
  /** The number of Subscribe and Work calls that use this connection or wait for it. */
  streamingCalls = 0;
  #session: Session | undefined;

  constructor(client: Client) {
    this.client = client;
    this.pipeline = new Pipeline(client);
  }

  /** Reports whether the channel is ready. If it is idle, it starts to connect in the background. */
  tryConnect(): boolean {
    return this.client.getChannel().getConnectivityState(true) === connectivityState.READY;
  }

  /**
   * Returns the session that new calls use, or undefined if the channel does not become ready within
   * `timeout` milliseconds. Without the timeout, an unresponsive host would block calls for minutes.
   */
  async connect(timeout: number, signal: AbortSignal): Promise<Session | undefined> {
    const deadline = Date.now() + timeout;
    while (!signal.aborted) {
      const state = this.client.getChannel().getConnectivityState(true);
      if (state === connectivityState.READY) {
        this.#session ??= this.#watchSession();
        return this.#session;
      }
      if (state === connectivityState.TRANSIENT_FAILURE || state === connectivityState.SHUTDOWN) {
        return undefined;
      }
      if (!(await this.#waitForStateChange(state, deadline, signal))) {
        return undefined;
      }
    }
    return undefined;
  }

  close(): void {
    this.pipeline.close();
    this.client.close();
  }

  #watchSession(): Session {
    const session = { receivedGoAway: false };
    this.client.getChannel().watchConnectivityState(connectivityState.READY, Infinity, () => {
      this.#session = undefined;
      this.pipeline.endCalls();
      // grpc-js does not report GOAWAY. However, it fails the calls of a broken session within
      // one iteration of the event loop, so a call that lasts longer has outlived a GOAWAY.
      setImmediate(() => setImmediate(() => (session.receivedGoAway = true)));
    });
    return session;
  }

  /** Resolves to false on deadline or abort. */
  #waitForStateChange(state: connectivityState, deadline: number, signal: AbortSignal): Promise<boolean> {
    return new Promise((resolve) => {
      const unregister = onAbort(signal, () => resolve(false));
      this.client.getChannel().watchConnectivityState(state, deadline, (error) => {
        unregister();
        resolve(!error);
      });
    });
  }
}

/** The state of an HTTP/2 session. It is accurate only while the reader has a call on the session. */
export interface Session {
  readonly receivedGoAway: boolean;
}

/**
 * Reports whether grpc-js dropped a call because of a GOAWAY, which is not a failure of the replica.
 * Node.js refuses to ping after a GOAWAY, and grpc-js takes that for a failed keepalive. Calls
 * therefore continue only until the next ping is due. `session` is the state when the call ended.
 */
export function droppedAfterGoAway(error: FanfareError, session: Session): boolean {
  return session.receivedGoAway && error.code === 'UNAVAILABLE' && error.reason === '';
}
