// Compares the ordered publisher with plain calls. Usage: ./setup.sh && node bench.mjs TARGET
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

import { Client } from '@fanfare/client';

const [streams, tokensPerSecond, seconds] = [50, 30, 3];
const bulkFrames = 20_000;
const client = new Client({ targets: process.argv[2] });
const newFrame = () => ({ channel: 'fanfare-bench/publishers', scope: randomUUID(), payload: new Uint8Array(24) });

/** Returns the median latency in milliseconds of evenly staggered token streams. */
async function measure(ordered) {
  const latencies = [];
  const start = performance.now();
  await Promise.all(Array.from({ length: streams }, async (_, stream) => {
    const [frame, publisher] = [newFrame(), client.publisher()];
    for (let n = 0; n < tokensPerSecond * seconds; n++) {
      await sleep(Math.max(0, start + 1000 * (n + stream / streams) / tokensPerSecond - performance.now()));
      const sentAt = performance.now();
      const result = (ordered ? publisher : client).publish(frame).then(() => latencies.push(performance.now() - sentAt));
      if (!ordered) {
        await result;
      }
    }
    await publisher.flush();
  }));
  return latencies.sort((a, b) => a - b)[latencies.length >> 1];
}

await measure(false); // warms up the JIT compiler
const [plain, ordered] = [await measure(false), await measure(true)];
const [start, frame, publisher] = [performance.now(), newFrame(), client.publisher()];
for (let n = 0; n < bulkFrames; n++) {
  publisher.publish(frame);
}
await publisher.flush();
const rate = 1000 * bulkFrames / (performance.now() - start);
console.log(`TypeScript: p50 ${plain.toFixed(1)} ms plain, ${ordered.toFixed(1)} ms ordered (${(ordered / plain).toFixed(2)}x); one stream ${rate.toFixed(0)} frames/s`);
await client.close();
