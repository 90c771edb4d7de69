// Prints a chat room's messages. The program saves its position in the stream to a file, and
// resumes from that position after a restart.
//
//   node build/js/example/subscribe.js 127.0.0.1:7420 lobby position.txt
import { readFile, writeFile } from 'node:fs/promises';

import { Client, type Start } from '@fanfare/client';

const [targets = '127.0.0.1:7420', room = 'lobby', file = 'position.txt'] = process.argv.slice(2);

const shutdown = new AbortController();
for (const signal of ['SIGINT', 'SIGTERM'] as const) {
  process.once(signal, () => shutdown.abort());
}

const savedPosition = await readFile(file, 'utf8').catch(() => '');
const start: Start = savedPosition === '' ? 'oldest' : { after: savedPosition };

const client = new Client({ targets: targets.split(',') });
const subscription = client.subscribe({ channel: 'chat/messages', scope: room, start, signal: shutdown.signal });
for await (const event of subscription) {
  switch (event.type) {
    case 'frame':
      console.log(Buffer.from(event.payload).toString());
      await writeFile(file, String(subscription.position)); // save only after handling the frame
      break;
    case 'gap':
      console.error(`frames after ${event.requested} are missing (${event.reason}): resuming after ${event.resumeAfter}`);
      break;
    case 'interrupted':
      console.error(`${event.error.message}; retrying in ${Math.round(event.retryIn)} ms`);
      break;
    case 'closed':
      console.error('the room was closed');
      break;
  }
}
await client.close();
