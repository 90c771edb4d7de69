import { subscribe } from '/fanfare.js';
import { render, showConnectionStatus, showFrame } from './view.js';

// Loads a snapshot of the table, then applies the changes that follow it.
async function load() {
  const response = await fetch('/snapshot');
  if (!response.ok) throw new Error(await response.text());
  const snapshot = await response.json();
  const orders = new Map(snapshot.orders.map((order) => [order.id, order]));
  render(orders);

  const subscription = subscribe({ channel: 'orders' }, {
    server: snapshot.server,
    after: snapshot.position,
    onframe(frame) {
      const change = frame.json();
      // A change that was too large for a frame is truncated to its primary key and cannot be
      // applied. Close the subscription, so that onstatus below loads a new snapshot. Do the same
      // after a TRUNCATE of the table.
      if (change.truncated || change.op === 'truncate') return subscription.close();
      // The snapshot may already contain this change. Applying it again is harmless.
      if (change.old) orders.delete(change.old.id);
      if (change.new) orders.set(change.new.id, change.new);
      render(orders);
      showFrame(frame);
    },
    ongap: () => subscription.close(),
    onstatus({ state }) {
      showConnectionStatus(state === 'open');
      // fanfare.js resumes after a lost connection. Only an ended subscription needs a new snapshot.
      if (state === 'ended') scheduleReload();
    },
  });
}

function scheduleReload() {
  setTimeout(() => load().catch(scheduleReload), 500 + 500 * Math.random());
}

load().catch(scheduleReload);
