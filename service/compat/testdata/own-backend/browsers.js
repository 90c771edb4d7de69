// Runs the guide's page as many users, and prints a line whenever all of them have seen the same
// thing. The arguments are the backend's origin, the number of users and, optionally, the page's
// position. A reload of the page is only recorded, as "gap".
import { readFileSync } from 'node:fs';
import { EventSource } from 'eventsource';

const [origin, users, position] = [process.argv[2], Number(process.argv[3]), process.argv[4] ?? ''];
const page = new Function('EventSource', 'show', 'document', 'location', readFileSync('page.js', 'utf8'));
const counts = new Map();

function count(line) {
  counts.set(line, (counts.get(line) ?? 0) + 1);
  if (counts.get(line) === users) console.log(line);
}

for (let user = 0; user < users; user++) {
  const history = [];
  const record = (entry) => history.push(entry) && count(`history: ${history.join(' ')}.`);
  let [subscriptions, heartbeats] = [0, 0];
  const countHeartbeats = () => new TransformStream({
    transform(chunk, controller) {
      if (chunk[0] === ':'.charCodeAt(0)) count(`heartbeat ${++heartbeats}`);
      controller.enqueue(chunk);
    },
  });
  class UserEventSource extends EventSource {
    constructor(path) {
      super(`${origin}${path}&user=${user}`, {
        async fetch(...args) {
          const response = await fetch(...args);
          count(`status ${response.status}`);
          return new Response(response.body?.pipeThrough(countHeartbeats()), response);
        },
      });
      // Without a timer, Node.js exits during a reconnect.
      const timer = setInterval(() => this.readyState === EventSource.CLOSED && clearInterval(timer), 1000);
      this.addEventListener('fanfare.subscribed', () => count(`subscribed ${++subscriptions}`));
    }
  }
  page(UserEventSource, record, { body: { dataset: { position } } }, { reload: () => record('gap') });
}
