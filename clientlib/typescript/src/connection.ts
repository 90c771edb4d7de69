import { connectivityState, type Client } from '@grpc/grpc-js';

import type { FanfareError } from './errors.js';
import { checkHealth } from './health.js';
import { Pipeline } from './pipeline.js';
import { onAbort } from './signals.js';

const connectionClosed = 'the connection was closed';

/** A gRPC channel to one replica. It reconnects on demand, each time with a new HTTP/2 session. */
export class Connection {
  readonly client: Client;
  readonly pipeline: Pipeline;
  /** The number of Subscribe and Work calls that use this connection or wait for it. */
  streamingCalls = 0;
  #session: Session | undefined;
  #abandoned = false;

  constructor(client: Client) {
    this.client = client;
    this.pipeline = new Pipeline(client);
  }

  /** Reports whether the channel is ready. If it is idle, it starts to connect in the background. */
  tryConnect(): boolean {
    return this.client.getChannel().getConnectivityState(true) === connectivityState.READY;
  }

  /** Reports whether a call has given up waiting for a connection attempt that is still pending. */
  hasAbandonedAttempt(): boolean {
    return this.#abandoned && this.client.getChannel().getConnectivityState(false) === connectivityState.CONNECTING;
  }

  /**
   * Returns the session that new calls use, or undefined if the channel does not become ready within
   * `timeout` milliseconds. Without the timeout, an unresponsive host would block calls for minutes.
   */
  async connect(timeout: number, signal: AbortSignal): Promise<Session | undefined> {
    const deadline = Date.now() + timeout;
    while (!signal.aborted) {
      const state = this.client.getChannel().getConnectivityState(true);
      if (state !== connectivityState.CONNECTING) {
        this.#abandoned = false;
      }
      if (state === connectivityState.READY) {
        this.#session ??= this.#watchSession();
        return this.#session;
      }
      if (state === connectivityState.TRANSIENT_FAILURE || state === connectivityState.SHUTDOWN) {
        return undefined;
      }
      if (!(await this.#waitForStateChange(state, deadline, signal))) {
        this.#abandoned = true;
        return undefined;
      }
    }
    return undefined;
  }

  /** Says why {@link connect} has just failed. Never rejects. */
  async describeFailure(): Promise<string> {
    switch (this.client.getChannel().getConnectivityState(false)) {
      case connectivityState.CONNECTING:
        return 'the connection attempt timed out';
      case connectivityState.TRANSIENT_FAILURE: {
        // grpc-js reveals the cause only in the error of a call, which fails at once in this state.
        const { error } = await checkHealth(this.client, '');
        return error ? explainConnectError(error.details) : connectionClosed;
      }
      default:
        return connectionClosed;
    }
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

/** Extracts the cause from a grpc-js message, and explains the obscure ones that a TLS mismatch produces. */
function explainConnectError(details: string): string {
  const cause = /Last error: (?:Error: )?(.*)\. Resolution note:/s.exec(details)?.[1]?.trim() ?? details;
  if (/wrong version number|packet length too long/.test(cause)) {
    return `the server may not use TLS: ${cause}`;
  }
  // The server accepted the connection, but closed it before the HTTP/2 handshake was complete.
  if (/^(Failed to connect|Protocol error|read ECONNRESET|write EPIPE)/.test(cause)) {
    return `the server may require TLS or a client certificate: ${cause}`;
  }
  return cause;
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
