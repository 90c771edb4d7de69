import assert from 'node:assert/strict';
import { test, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import type { FanfareError } from '@fanfare/client';
import { createResumableStreamContext, type CreateResumableStreamContextOptions, type MakeStream } from '@fanfare/client/resumable-stream';

import { Proxy } from './proxy.js';
import { newClient, Server, waitUntil } from './server.js';

const channel = 'resumable-stream';

/** Stands for one process of an application. */
function newProcess(t: TestContext, address: string, options: Partial<CreateResumableStreamContextOptions> = {}) {
  const client = newClient(t, address);
  const producers: Promise<unknown>[] = [];
  const errors: unknown[] = [];
  const context = createResumableStreamContext({ client, waitUntil: (promise) => producers.push(promise), onError: (error) => errors.push(error), ...options });
  const eventTypes = async (scope: string) => (await client.readFrames({ channel, scope })).frames.map(({ eventType }) => eventType);
  return { ...context, client, errors, eventTypes, finished: () => Promise.all(producers) };
}

/** A source that the test writes to. */
class Source {
  controller!: ReadableStreamDefaultController<string>;
  signal!: AbortSignal;
  canceled = false;
  readonly make: MakeStream = (signal) => {
    this.signal = signal;
    return new ReadableStream({ start: (controller) => void (this.controller = controller), cancel: () => void (this.canceled = true) });
  };
}

function sourceOf(...chunks: string[]): MakeStream {
  return () => new ReadableStream({
    start(controller) {
      chunks.forEach((chunk) => controller.enqueue(chunk));
      controller.close();
    },
  });
}

/** Returns the text, followed by the reason or code in brackets if the reader fails. */
async function read(stream: ReadableStream<string> | null | undefined): Promise<string> {
  assert.ok(stream);
  let text = '';
  try {
    for await (const chunk of stream) {
      text += chunk;
    }
  } catch (error) {
    text += `[${(error as FanfareError).reason || (error as FanfareError).code}]`;
  }
  return text;
}

test('resumable streams', { concurrency: true }, async (t) => {
  const { address } = await Server.start(t);
  const subtests: Promise<void>[] = [];
  const subtest = (name: string, run: (t: TestContext, id: string) => Promise<void>) => subtests.push(t.test(name, (t) => run(t, name)));

  subtest('results tell missing, running and finished streams apart', async (t, id) => {
    const [a, b, source] = [newProcess(t, address), newProcess(t, address), new Source()];
    assert.deepEqual([await b.hasExistingStream(id), await b.resumeExistingStream(id), await b.replayStream(id)], [null, undefined, undefined]);

    // The first reader disconnects during a read, and the producer continues.
    const first = (await a.createNewResumableStream(id, source.make))!.getReader();
    source.controller.enqueue('one ');
    assert.equal((await first.read()).value, 'one ');
    await Promise.all([first.read(), first.cancel()]);
    assert.equal(await b.hasExistingStream(id), true);
    const readers = await Promise.all([0, 2, 4, 5, 100].map((skip) => b.resumeExistingStream(id, skip)));
    source.controller.enqueue('two');
    source.controller.close();
    assert.deepEqual(await Promise.all(readers.map(read)), ['one two', 'e two', 'two', 'wo', '']);

    await a.finished();
    await b.stopStream(id);
    assert.deepEqual([await b.hasExistingStream(id), await b.resumeExistingStream(id), await b.resumableStream(id, () => assert.fail())], ['DONE', null, null]);
    assert.equal(await read(await b.replayStream(id)), 'one two');
    assert.deepEqual([source.signal.aborted, a.errors, b.errors], [false, [], []]);
    await assert.rejects(b.replayStream(id, NaN), RangeError);
  });

  subtest('one of several racing callers produces', async (t, id) => {
    const sources = Array.from({ length: 5 }, () => new Source());
    const readers = await Promise.all(sources.map(({ make }) => newProcess(t, address).resumableStream(id, make)));
    const started = sources.filter(({ controller }) => controller);
    assert.equal(started.length, 1);
    started[0]!.controller.enqueue('text');
    started[0]!.controller.close();
    assert.deepEqual(await Promise.all(readers.map(read)), Array(5).fill('text'));
  });

  subtest('small chunks are merged and large ones are split', async (t, id) => {
    const a = newProcess(t, address);
    // The odd offset puts a surrogate pair on a frame boundary. The chunk exceeds the server's 1 MiB.
    const chunks = ['\ufeff', ...Array<string>(5000).fill('word '), `x${'😀'.repeat(300_000)}`];
    assert.ok(await read(await a.resumableStream(id, sourceOf(...chunks))) === chunks.join(''));
    assert.ok((await a.eventTypes(id)).length < 500);
  });

  subtest('a surrogate pair may span chunks', async (t, id) => {
    const source = new Source();
    const stream = (await newProcess(t, address).resumableStream(id, source.make))!;
    const reader = stream.getReader();
    source.controller.enqueue('a\ud83d');
    assert.equal((await reader.read()).value, 'a');
    reader.releaseLock();
    source.controller.enqueue('\ude00 \ude00 \ud83d');
    source.controller.close();
    assert.equal(await read(stream), '😀 \ufffd \ufffd');
  });

  for (const end of ['stopStream', 'closeStream']) {
    subtest(`${end} cancels a silent source`, async (t, id) => {
      const [a, b, source] = [newProcess(t, address, { producerTimeout: 1e9 }), newProcess(t, address), new Source()];
      const stream = (await a.resumableStream(id, source.make))!;
      const reader = stream.getReader();
      source.controller.enqueue('text');
      await reader.read();
      reader.releaseLock();
      await (end === 'stopStream' ? b.stopStream(id) : b.client.closeStream({ channel, scope: id }));
      await a.finished();
      assert.deepEqual([source.canceled, source.signal.aborted, a.errors], [true, true, []]);
      assert.equal(await read(stream), '[STOPPED]');
      assert.equal(await b.hasExistingStream(id), end === 'stopStream' ? 'DONE' : null);
    });
  }

  subtest('stopping cancels a busy source, or keeps it from starting', async (t, id) => {
    const a = newProcess(t, address, { errorChunk: ({ reason }) => `<${reason}>` });
    const text = read(await a.resumableStream(id, () => new ReadableStream({ pull: (controller) => controller.enqueue('x'.repeat(10_000)) })));
    await a.stopStream(id);
    await a.finished();
    assert.match(await text, /^x*<STOPPED>$/);
    await a.stopStream(`${id} 2`);
    assert.equal(await a.resumableStream(`${id} 2`, () => assert.fail()), null);
    assert.deepEqual(a.errors, []);
  });

  const failingSources: [string, string, MakeStream][] = [
    ['throws', '', () => assert.fail()],
    ['yields bytes', 'text', sourceOf('text', new Uint8Array(1) as never)],
    ['hangs', 'text', () => new ReadableStream({ start: (controller) => controller.enqueue('text') })],
    ['fails', 'text', () => new ReadableStream({ start: (controller) => controller.enqueue('text'), pull: () => assert.fail() })],
  ];
  for (const [name, text, makeStream] of failingSources) {
    subtest(`readers fail if the source ${name}`, async (t, id) => {
      const a = newProcess(t, address, { sourceTimeout: name === 'hangs' ? 100 : undefined });
      assert.equal(await read(await a.resumableStream(id, makeStream)), `${text}[PRODUCER_FAILED]`);
      assert.equal(await read(await a.replayStream(id)), `${text}[PRODUCER_FAILED]`);
      assert.equal(a.errors.length, 1);
    });
  }

  subtest('a slow source outlasts the producer timeout', async (t, id) => {
    const [a, source] = [newProcess(t, address, { producerTimeout: 3000 }), new Source()];
    const text = read(await a.resumableStream(id, source.make));
    while ((await a.eventTypes(id)).filter((type) => type === 'heartbeat').length < 4) {
      await sleep(200);
      assert.equal(await a.hasExistingStream(id), true);
    }
    source.controller.enqueue('text');
    source.controller.close();
    assert.equal(await text, 'text');
  });

  subtest('an asynchronous makeStream finds its stream, and may fail', async (t, id) => {
    const a = newProcess(t, address);
    assert.equal(await read(await a.resumableStream(id, async (signal) => sourceOf(String(await a.hasExistingStream(id)))(signal))), 'true');
    assert.equal(await read(await a.resumableStream(`${id} 2`, () => Promise.reject(new Error('failed')))), '[PRODUCER_FAILED]');
  });

  subtest('a slow makeStream times out, and its source is canceled', async (t, id) => {
    const [a, source] = [newProcess(t, address, { sourceTimeout: 100 }), new Source()];
    let finish!: () => void;
    const own = await a.resumableStream(id, (signal) => new Promise((resolve) => (finish = () => resolve(source.make(signal)))));
    assert.equal(await read(own), '[PRODUCER_FAILED]');
    finish();
    await waitUntil('the source is canceled', () => source.canceled);
  });

  subtest("a reader ends a dead producer's stream, using the producer's timeout", async (t, id) => {
    const [a, b, source] = [newProcess(t, address, { producerTimeout: 200 }), newProcess(t, address, { producerTimeout: 1e9 }), new Source()];
    const own = await a.resumableStream(id, source.make);
    source.controller.enqueue('text');
    await waitUntil('the text is stored', async () => (await b.eventTypes(id)).includes('text'));
    a.client.close();
    await a.finished();
    assert.equal(source.canceled, true);
    assert.match(await read(own), /^\[.+\]$/);
    assert.equal(await read(await b.resumeExistingStream(id)), 'text[PRODUCER_TIMEOUT]');
    assert.equal(await b.hasExistingStream(id), 'DONE');
  });

  subtest('a stalled server pauses the source, and retries repeat no text', async (t, id) => {
    const proxy = await Proxy.start(t, address);
    const a = newProcess(t, proxy.address);
    const chunk = (n: number) => String(n).padStart(1000);
    let pulled = 0;
    const stream = await a.resumableStream(id, () => {
      proxy.dropResponses();
      return new ReadableStream({ pull: (controller) => (pulled < 200 ? controller.enqueue(chunk(pulled++)) : controller.close()) });
    });
    await sleep(300);
    assert.ok(pulled < 50, `${pulled} chunks were read`);
    proxy.cut();
    assert.equal(await read(stream), Array.from({ length: 200 }, (_, n) => chunk(n)).join(''));
  });

  for (const backlog of ['0', '1']) {
    subtest(`a reader fails if the start was trimmed to ${backlog} frames`, async (t, id) => {
      const a = newProcess(t, (await Server.start(t, '--backlog', backlog)).address);
      await a.resumableStream(id, sourceOf('text'));
      await a.finished();
      assert.equal(await read(await a.replayStream(id)), '[TRIMMED]');
    });
  }

  subtest('a reader fails if the middle was trimmed', async (t, id) => {
    const server = await Server.start(t, '--backlog', '2');
    const proxy = await Proxy.start(t, server.address);
    const [a, b] = [newProcess(t, server.address), newProcess(t, proxy.address)];
    const publish = (eventType: string, payload: string) => a.client.publish({ channel, scope: id, eventType, payload });
    await publish('text', 'one');
    const stream = (await b.replayStream(id))!;
    const reader = stream.getReader();
    assert.equal((await reader.read()).value, 'one');
    reader.releaseLock();
    proxy.dropResponses();
    await publish('text', 'two');
    await publish('text', 'three');
    await publish('end', '');
    proxy.cut();
    assert.equal(await read(stream), '[TRIMMED]');
  });

  await Promise.all(subtests);
});
