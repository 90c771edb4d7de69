// Watches a list with many clients, each with its own connection, and reports when they agree.
import { Client } from '@fanfare/browser';

const [server, url, count] = process.argv.slice(2);
const stream = { channel: 'orders', scope: '42' };
const queries = Array.from({ length: Number(count) }, () =>
  new Client({ server }).liveQuery(stream, ({ signal }) => fetch(url, { signal }), { interval: 0, onchange }),
);

function onchange({ data }) {
  if (data && queries.every(({ state }) => state.status === 'open' && state.data?.length === data.length)) {
    console.log(`all pages show ${data.length} orders`);
  }
}
