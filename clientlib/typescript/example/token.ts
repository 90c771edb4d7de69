// Publishes a frame with the token in a file. Usage: node token.js FILE
import { readFile } from 'node:fs/promises';

import { Client } from '@fanfare/client';

const tokenFile = process.argv[2] ?? 'token';

let cached = '';
async function token(refresh: boolean): Promise<string> {
  if (refresh || cached === '') {
    cached = await readFile(tokenFile, 'utf8'); // or ask your identity provider
  }
  return cached;
}
const client = new Client({ targets: '127.0.0.1:7420', token });
await client.publish({ channel: 'chat/messages', scope: 'lobby', payload: 'hello' });
await client.close();
