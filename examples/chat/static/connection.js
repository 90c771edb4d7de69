// The connection status indicator and reconnect notices.
import { addNotice } from './messages.js';
import { byId, isDemo } from './page.js';
import { markConnected } from './replicas.js';

// In the demo, nginx reports the chosen replica in a cookie. Each window subscribes
// under its own path so that it gets its own cookie.
const windowId = crypto.randomUUID().slice(0, 8);
const cookie = `chat_replica_${windowId}`;

/** Fanfare's base URL. Undefined means the page's origin. */
export const serverURL = isDemo ? `/window/${windowId}` : undefined;

let replica;
// When the current outage began, and which replica the page was connected to before it.
// Cleared once the subscription has caught up.
let outage;

function consumeReplicaCookie() {
  const value = document.cookie.split('; ').find((pair) => pair.startsWith(`${cookie}=`))?.slice(cookie.length + 1);
  if (value) {
    document.cookie = `${cookie}=; Path=/; Max-Age=0; SameSite=Strict`;
  }
  return value ?? replica;
}

function setStatus(state, text) {
  byId('status').dataset.state = state;
  byId('status-text').textContent = text;
}

// Report "live" only after catching up. An open connection is not enough: when all
// replicas are down, nginx still accepts the connection, sends a retry delay and closes it.
export function showCaughtUp() {
  replica = consumeReplicaCookie();
  setStatus('live', replica ? `live from replica ${replica}` : 'live');
  if (outage) {
    const seconds = ((performance.now() - outage.startedAt) / 1000).toFixed(1);
    const summary = replica && outage.previousReplica !== replica
      ? `Failed over from replica ${outage.previousReplica} to ${replica}`
      : 'Reconnected';
    addNotice(`${summary} in ${seconds} s. No messages were lost.`);
    outage = undefined;
  }
  markConnected(replica);
}

// The client also replaces its connection without an interruption, for example to renew its
// token. The new connection may reach another replica.
setInterval(() => byId('status').dataset.state === 'live' && document.cookie.includes(cookie) && showCaughtUp(), 2_000);

/** Call this when messages were missed, so that showCaughtUp does not report "No messages were lost". */
export function clearOutage() {
  outage = undefined;
}

export function showStatus({ state, error }) {
  switch (state) {
    case 'open':
      break; // wait for showCaughtUp
    case 'paused':
      outage = undefined;
      setStatus('waiting', 'paused');
      break;
    case 'ended':
      setStatus('ended', `disconnected: ${error?.message ?? 'reload the page'}`);
      break;
    default:
      if (state === 'waiting' && byId('status').dataset.state === 'live') {
        outage ??= { startedAt: performance.now(), previousReplica: replica };
      }
      setStatus('waiting', outage && replica ? `replica ${replica} unavailable, reconnecting` : 'connecting');
  }
}
