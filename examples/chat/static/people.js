// Presence and typing indicators, built on ephemeral frames (messages that are not stored).
import { createAvatar, myName, nameField } from './names.js';
import { byId, createElement, postOptions, room } from './page.js';

const presenceInterval = 20_000;
const presenceTimeout = 50_000;
const typingTimeout = 4_000;

// These maps hold the users who are present and the users who are typing, keyed by name.
const lastSeenAt = new Map();
const lastTypedAt = new Map();

export function handleActivity({ kind, name }) {
  if (name === myName()) {
    return;
  }
  const isNew = !lastSeenAt.has(name);
  if (kind === 'left') {
    lastSeenAt.delete(name);
    lastTypedAt.delete(name);
  } else {
    lastSeenAt.set(name, Date.now());
  }
  if (kind === 'typing') {
    lastTypedAt.set(name, Date.now());
  }
  // Announce this user to the newcomer. Jitter keeps all browsers from replying at once.
  if (kind === 'joined' && isNew) {
    setTimeout(() => sendActivity('present'), Math.random() * 800);
  }
  showPeople();
  showTyping();
}

/** Clears a user's typing indicator. */
export function stopTyping(name) {
  lastTypedAt.delete(name);
  showTyping();
}

function showPeople() {
  const names = [...lastSeenAt.keys()].sort((a, b) => a.localeCompare(b));
  byId('people').replaceChildren(...[myName(), ...names].map((name, i) =>
    createElement('li', {}, createAvatar(name), createElement('bdi', { textContent: name }), i === 0 ? '(you)' : '')));
}
showPeople();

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
  const expire = (map, timeout) => {
    for (const [name, time] of map) {
      if (Date.now() - time > timeout) {
        map.delete(name);
      }
    }
  };
  const [peopleBefore, typingBefore] = [lastSeenAt.size, lastTypedAt.size];
  expire(lastSeenAt, presenceTimeout);
  expire(lastTypedAt, typingTimeout);
  if (peopleBefore !== lastSeenAt.size) {
    showPeople();
  }
  if (typingBefore !== lastTypedAt.size) {
    showTyping();
  }
}, 1_000);

/** Sends a presence or typing update. Updates are best effort, so errors are ignored. */
export function sendActivity(kind) {
  return fetch(`/rooms/${room}/activity`, { ...postOptions({ kind, name: myName() }), keepalive: true }).catch(() => {});
}

setInterval(() => document.hidden || sendActivity('present'), presenceInterval);
addEventListener('pagehide', () => sendActivity('left'));
addEventListener('pageshow', (event) => event.persisted && sendActivity('joined'));
nameField.addEventListener('change', () => {
  showPeople();
  sendActivity('joined');
});

let typingSentAt = 0;
byId('text').addEventListener('input', ({ target }) => {
  if (target.value.trim() && Date.now() - typingSentAt > typingTimeout / 2) {
    typingSentAt = Date.now();
    sendActivity('typing');
  }
});
byId('composer').addEventListener('sent', () => (typingSentAt = 0));
