import { Client } from '/fanfare.js';
import { render, showConnectionStatus, showFrame } from './view.js';

const client = new Client({ onstatus: ({ state }) => showConnectionStatus(state === 'open') });

// Loads a snapshot of the table, then applies the changes that follow it.
client.liveRows({ channel: 'orders' }, {
  snapshot: ({ signal }) => fetch('/snapshot', { signal }),
  onchange: ({ rows }) => render(rows),
});

// Shows the latest change in the footer. Both subscriptions share one connection.
client.subscribe({ channel: 'orders' }, { last: 1, onframe: showFrame });
