// Serves the guide's signToken to the test's backend.
import { createServer } from 'node:http';

import { signToken } from './token.js';

const server = createServer(async (request, response) => {
  const query = new URL(request.url, 'http://localhost').searchParams;
  try {
    response.end(await signToken(query.get('user'), query.get('tenant')));
  } catch (error) {
    response.writeHead(400).end(error.message);
  }
}).listen(0, '127.0.0.1', () => console.log(`listening on http://127.0.0.1:${server.address().port}/`));
