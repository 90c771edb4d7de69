import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Server as NetServer, type Socket } from 'node:net';
import type { TestContext } from 'node:test';

/** A TCP proxy that can drop responses and cut connections. */
export class Proxy {
  readonly #listener: NetServer;
  readonly #pairs = new Set<{ downstream: Socket; upstream: Socket }>();
  #dropping = false;
  address = '';
  /** Bytes received from the server. */
  received = 0;

  private constructor(target: string) {
    const [host, port] = target.split(':') as [string, string];
    this.#listener = createServer((downstream) => {
      const upstream = connect(Number(port), host);
      const pair = { downstream, upstream };
      this.#pairs.add(pair);
      const end = () => {
        downstream.destroy();
        upstream.destroy();
        this.#pairs.delete(pair);
      };
      for (const socket of [downstream, upstream]) {
        socket.on('error', end).on('close', end);
      }
      downstream.pipe(upstream);
      upstream.on('data', (chunk: Buffer) => {
        this.received += chunk.length;
        if (!this.#dropping && !downstream.write(chunk)) {
          upstream.pause();
          downstream.once('drain', () => upstream.resume());
        }
      });
    });
  }

  static async start(t: TestContext, target: string): Promise<Proxy> {
    const proxy = new Proxy(target);
    proxy.#listener.listen(0, '127.0.0.1');
    await once(proxy.#listener, 'listening');
    proxy.address = `127.0.0.1:${(proxy.#listener.address() as AddressInfo).port}`;
    t.after(() => proxy.close());
    return proxy;
  }

  /** The number of open connections. */
  get openConnections(): number {
    return this.#pairs.size;
  }

  /** Discards all data from the server until cut() is called. */
  dropResponses(): void {
    this.#dropping = true;
  }

  /** Closes all connections. New ones work normally. */
  cut(): void {
    this.#dropping = false;
    for (const { downstream, upstream } of this.#pairs) {
      downstream.destroy();
      upstream.destroy();
    }
  }

  /** Closes all connections and stops listening. */
  close(): void {
    this.cut();
    this.#listener.close();
  }
}
