import { once } from 'node:events';
import { connect, createServer, type AddressInfo, type Server as NetServer, type Socket } from 'node:net';
import type { TestContext } from 'node:test';

/** A TCP proxy that can drop responses and cut connections. */
export class Proxy {
  readonly #listener: NetServer;
  readonly #socketPairs = new Set<{ downstream: Socket; upstream: Socket }>();
  #dropsResponses = false;
  address = '';
  /** Bytes received from the server. */
  bytesReceived = 0;

  private constructor(target: string) {
    const [host, port] = target.split(':') as [string, string];
    this.#listener = createServer((downstream) => {
      const upstream = connect(Number(port), host);
      const pair = { downstream, upstream };
      this.#socketPairs.add(pair);
      const closePair = () => {
        downstream.destroy();
        upstream.destroy();
        this.#socketPairs.delete(pair);
      };
      for (const socket of [downstream, upstream]) {
        socket.on('error', closePair).on('close', closePair);
      }
      downstream.pipe(upstream);
      upstream.on('data', (chunk: Buffer) => {
        this.bytesReceived += chunk.length;
        if (!this.#dropsResponses && !downstream.write(chunk)) {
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
    return this.#socketPairs.size;
  }

  /** Discards all data from the server until cut() is called. */
  dropResponses(): void {
    this.#dropsResponses = true;
  }

  /** Closes all open connections and stops dropping responses. New connections are still accepted. */
  cut(): void {
    this.#dropsResponses = false;
    for (const { downstream, upstream } of this.#socketPairs) {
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
