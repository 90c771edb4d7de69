import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import type { TestContext } from 'node:test';

import { Client, type ClientOptions } from '@fanfare/client';
import { fanfareServiceDefinition } from '@fanfare/client/protocol';
import { credentials, makeGenericClientConstructor } from '@grpc/grpc-js';

const timeoutMs = 60_000;

// Abort the run if a test hangs.
setTimeout(() => {
  console.error('test file timed out after 3 minutes');
  process.exit(1);
}, 180_000).unref();

/**
 * A server process with its own SQLite store. It keeps its data and address across
 * restarts.
 */
export class Server {
  readonly #directory = mkdtempSync(join(tmpdir(), 'fanfare-client-'));
  #child: ChildProcess | undefined;
  address = '127.0.0.1:0';

  /** The server is killed when the test ends. */
  constructor(t: TestContext) {
    t.after(() => this.#cleanUp());
  }

  static async start(t: TestContext, ...flags: string[]): Promise<Server> {
    const server = new Server(t);
    await server.start(...flags);
    return server;
  }

  /** Returns a path in the server's temporary directory, for example for a Unix socket. */
  path(name: string): string {
    return join(this.#directory, name);
  }

  /** Starts or restarts the process and waits until it is ready. */
  async start(...flags: string[]): Promise<void> {
    const binary = process.env.FANFARE_BIN;
    if (!binary) {
      throw new Error('FANFARE_BIN is not set; run the tests with test.sh');
    }
    // FANFARE_BIN is removed from the environment because the server treats FANFARE_* variables as settings.
    const child = spawn(binary, [
      'serve', '--data-dir', this.#directory, '--grpc', this.address, '--http', 'off', '--drain-delay', '0', '--color', 'never', ...flags,
    ], { stdio: ['ignore', 'pipe', 'pipe'], env: { ...process.env, FANFARE_BIN: undefined } });
    this.#child = child;
    let output = '';
    this.address = await new Promise<string>((resolve, reject) => {
      const timer = setTimeout(() => reject(new Error(`the server is not ready: ${output}`)), timeoutMs);
      child.once('exit', () => {
        clearTimeout(timer);
        reject(new Error(`the server exited: ${output}`));
      });
      for (const stream of [child.stdout, child.stderr]) {
        createInterface({ input: stream }).on('line', (line) => {
          output += `${line}\n`;
          const match = /^serving on ([^;]+);/.exec(line);
          if (match) {
            clearTimeout(timer);
            resolve(match[1]!);
          }
        });
      }
    });
  }

  /** Simulates a crash. */
  kill(): Promise<void> {
    return this.#stopWithSignal('SIGKILL');
  }

  /** Makes the server unresponsive until it is killed. */
  suspend(): void {
    this.#child?.kill('SIGSTOP');
  }

  /** Shuts the server down gracefully. */
  drain(): Promise<void> {
    return this.#stopWithSignal('SIGTERM');
  }

  async #stopWithSignal(signal: NodeJS.Signals): Promise<void> {
    const child = this.#child;
    if (child && child.exitCode === null && child.signalCode === null) {
      const exited = once(child, 'exit');
      child.kill(signal);
      await exited;
    }
  }

  async #cleanUp(): Promise<void> {
    await this.kill();
    rmSync(this.#directory, { recursive: true, force: true });
  }
}

/** Returns a client with short retry delays. The client is closed when the test ends. */
export function newClient(t: TestContext, targets: string | string[], options: Partial<ClientOptions> = {}): Client {
  const client = new Client({
    targets,
    backoff: { min: 10, max: 200 },
    ...options,
    channelOptions: { 'grpc.enable_http_proxy': 0, 'grpc.max_reconnect_backoff_ms': 200, ...options.channelOptions },
  });
  t.after(() => client.close());
  return client;
}

const Stub = makeGenericClientConstructor(fanfareServiceDefinition, 'FanfareService');

/** Calls a unary RPC directly with grpc-js, bypassing the Fanfare client. */
export function call<T>(t: TestContext, server: Server, method: string, request: unknown): Promise<T> {
  const stub = new Stub(server.address, credentials.createInsecure(), { 'grpc.enable_http_proxy': 0 });
  t.after(() => stub.close());
  return new Promise((resolve, reject) => {
    (stub[method] as Function).call(stub, request, (error: Error | null, response: T) => (error ? reject(error) : resolve(response)));
  });
}

/** Polls until the condition is true. */
export async function waitUntil(description: string, condition: () => boolean | Promise<boolean>): Promise<void> {
  const deadline = Date.now() + timeoutMs;
  while (!(await condition())) {
    if (Date.now() > deadline) {
      throw new Error(`timed out waiting until ${description}`);
    }
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
}
