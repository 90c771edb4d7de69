// Enqueues a task in the group "senders", then runs that group's tasks until interrupted:
//
//   node build/js/example/worker.js 127.0.0.1:7420
import { Client, PermanentFailure } from '@fanfare/client';

const client = new Client({ targets: process.argv[2] ?? '127.0.0.1:7420' });
await client.enqueue('mail', 'senders', 'ann@example.com');

const shutdown = new AbortController();
process.once('SIGINT', () => shutdown.abort()).once('SIGTERM', () => shutdown.abort());
await client.work('mail', 'senders', async (task) => {
  const address = Buffer.from(task.payload).toString();
  if (!address.includes('@')) throw new PermanentFailure('invalid address');
  console.log('sending to', address);
}, { concurrency: 8, signal: shutdown.signal });
await client.close();
