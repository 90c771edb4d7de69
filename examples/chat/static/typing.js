// Typing indicators, built on ephemeral frames (messages that are not stored).
import { myName } from './names.js';
import { byId, createElement } from './page.js';

const typingTimeout = 4_000;

// The users who are typing, keyed by name.
const lastTypedAt = new Map();

export function handleTyping(name) {
  if (name !== myName()) {
    lastTypedAt.set(name, Date.now());
    showTyping();
  }
}

/** Clears a user's typing indicator. */
export function stopTyping(name) {
  lastTypedAt.delete(name);
  showTyping();
}

function showTyping() {
  const names = [...lastTypedAt.keys()];
  const line = byId('typing');
  line.replaceChildren();
  names.slice(0, 3).forEach((name, i) => line.append(i ? ', ' : '', createElement('bdi', { textContent: name })));
  if (names.length) {
    line.append(names.length > 3 ? ` and ${names.length - 3} more are typing…` : names.length > 1 ? ' are typing…' : ' is typing…');
  }
}

setInterval(() => {
  for (const [name, time] of lastTypedAt) {
    if (Date.now() - time > typingTimeout) {
      stopTyping(name);
    }
  }
}, 1_000);

/** Calls send periodically while the user is typing. */
export function onTyping(send) {
  let sentAt = 0;
  byId('text').addEventListener('input', ({ target }) => {
    if (target.value.trim() && Date.now() - sentAt > typingTimeout / 2) {
      sentAt = Date.now();
      send();
    }
  });
  byId('composer').addEventListener('sent', () => (sentAt = 0));
}
