// Serves the handlers of the tables guide, and counts their queries.
import { createServer } from 'node:http';
import pg from 'pg';

const { listOrders, addOrder } = await import(process.argv[2]);

const counts = { queries: 0, disconnects: 0 };
const { query } = pg.Pool.prototype;
pg.Pool.prototype.query = function (sql, ...args) {
  counts.queries += Number(sql.includes('from orders'));
  return query.call(this, sql, ...args);
};

const server = createServer(async (request, response) => {
  const [, customer] = request.url.match(/^\/customers\/(\d+)/) ?? [];
  if (!customer) return response.end(JSON.stringify(counts));
  response.on('close', () => (counts.disconnects += Number(!response.writableEnded)));
  try {
    await (request.method === 'POST' ? addOrder : listOrders)(request, response, customer);
  } catch (error) {
    response.writeHead(500).end(error.message);
  }
}).listen(0, '127.0.0.1', () => console.log(`listening on http://127.0.0.1:${server.address().port}/`));
