export const watchRequests = (env) => env.requests.filter(({ url }) => url.pathname === '/v1/watch');

/** The response to a watch request. Its events concern the request's first prefix. */
export class FakeWatch {
  /** Starts the response to the latest request. */
  static async accept(env) {
    await env.settle();
    const request = watchRequests(env).at(-1);
    await request.open('event: fanfare.heartbeat\ndata: {"interval_ms":15000}\n\n');
    return new FakeWatch(env, request);
  }

  constructor(env, request) {
    const [channel, prefix] = ['channel', 'prefix'].map((name) => request.url.searchParams.get(name));
    Object.assign(this, { env, request, channel, prefix });
  }

  #write(type, body) {
    this.request.write(`event: ${type}\ndata: ${JSON.stringify({ ...body, index: 0 })}\n\n`);
  }

  /** Sends an event, and waits until the map has reported it. */
  async send(type, body) {
    this.#write(type, body);
    await this.env.advance(16);
  }

  /** Sends a frame for each scope. Its number is the sequence and the payload, and undefined is a removal. */
  async set(values) {
    for (const [scope, value] of Object.entries(values)) {
      const stream = { channel: this.channel, scope };
      if (value === undefined) {
        this.#write('fanfare.removed', { stream });
      } else {
        this.#write('message', { stream, position: `7-${value}`, payload: `${value}`, stream_epoch: '9' });
      }
    }
    await this.env.advance(16);
  }

  async sync(values = {}) {
    await this.set(values);
    await this.send('fanfare.synced', { channel: this.channel, prefix: this.prefix });
  }
}
