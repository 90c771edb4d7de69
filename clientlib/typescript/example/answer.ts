// Publishes an answer word by word, seals the stream to mark it complete, and reads the
// answer back.
import { Client } from '@fanfare/client';

const client = new Client({ targets: process.argv[2] ?? '127.0.0.1:7420' });
const stream = { channel: 'answers', scope: String(Date.now()) };
const publisher = client.publisher();
for (const word of ['One', ' word', ' at', ' a', ' time']) {
  publisher.publish({ ...stream, payload: word });
  if (publisher.pending >= 1000) await publisher.flush(); // limit the number of frames held in memory
}
publisher.publish({ ...stream, payload: '.', seal: true });
await publisher.flush();

const { frames } = await client.readFrames(stream);
console.log(Buffer.concat(frames.map(({ payload }) => payload)).toString());
await client.close();
