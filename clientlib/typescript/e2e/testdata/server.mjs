// Serves the page and the routes.
import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { pipeline } from 'node:stream/promises';

import { saveChat } from './app.js';
import { load, send, stop } from './routes.js';

async function route(request) {
  const [, chatId, action] = /^\/api\/chat\/(\w+)\/?(\w*)$/.exec(request.url) ?? [];
  if (action === 'delete') return new Response(saveChat(chatId, { messages: [] }));
  if (chatId) return (action === 'stop' ? stop : load)(chatId);
  if (request.url === '/api/chat') return send(new Request('http://localhost', { method: 'POST', body: request, duplex: 'half' }));
  const [file, type] = request.url.startsWith('/?') ? ['/index.html', 'text/html'] : [request.url, 'text/javascript'];
  return new Response(await readFile(`dist${file}`), { headers: { 'content-type': type } });
}

const server = createServer(async (request, response) => {
  if (request.url === '/disconnect') return server.closeAllConnections();
  const { status, headers, body } = await route(request);
  response.writeHead(status, Object.fromEntries(headers));
  await pipeline(body ?? [], response).catch(() => {}); // the page may disconnect
}).listen(0, '127.0.0.1', () => console.log(`serving http://127.0.0.1:${server.address().port}/`));
