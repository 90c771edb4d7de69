// Publishes a frame, then prints the backlog and new frames until interrupted:
//
//   node build/js/example/quickstart.js
import { Client } from '@fanfare/client';

const client = new Client({ targets: ['127.0.0.1:7420', '127.0.0.1:7421'] });
await client.publish({ channel: 'chat/messages', scope: 'lobby', payload: 'hello' });
for await (const frame of client.subscribe({ channel: 'chat/messages', scope: 'lobby' }).frames()) {
  console.log(String(frame.position), Buffer.from(frame.payload).toString());
}
