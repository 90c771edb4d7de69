// The message list, including the messages rendered by the server.
import { createAvatar, myName, nameField, fillAvatar } from './names.js';
import { fetchJSON, byId, createElement, room } from './page.js';

const list = byId('messages');
const scrollArea = byId('scroll');

const timeFormat = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit' });
const weekdayTimeFormat = new Intl.DateTimeFormat(undefined, { weekday: 'short', hour: '2-digit', minute: '2-digit' });

function showLocalTime(time) {
  const sent = new Date(time.dateTime);
  const isToday = sent.toDateString() === new Date().toDateString();
  time.textContent = (isToday ? timeFormat : weekdayTimeFormat).format(sent);
  time.title = sent.toLocaleString();
}

function createMessage({ key, author, body, sent, server, sequence }) {
  const item = createElement('li', { className: 'message' },
    createAvatar(author),
    createElement('p', { className: 'meta' },
      createElement('bdi', { className: 'author', textContent: author }),
      createElement('time', { dateTime: sent }),
      createElement('span', { className: 'delivery' }, `#${sequence}`, createElement('span', { className: 'server', textContent: ` via ${server}` }))),
    createElement('p', { className: 'body', dir: 'auto', textContent: body }));
  item.dataset.key = key;
  item.dataset.author = author;
  item.dataset.sequence = sequence;
  personalize(item);
  return item;
}

// Applies the local time zone and marks the user's own messages.
function personalize(item) {
  showLocalTime(item.querySelector('time'));
  markIfOwnMessage(item);
}

const markIfOwnMessage = (item) => item.classList.toggle('mine', item.dataset.author === myName());

const shownKeys = new Set();
for (const item of list.querySelectorAll('.message')) {
  shownKeys.add(item.dataset.key);
  fillAvatar(item.querySelector('.avatar'), item.dataset.author);
  personalize(item);
}

nameField.addEventListener('change', () => list.querySelectorAll('.message').forEach(markIfOwnMessage));

// Keep the list scrolled to the bottom, even on resize, unless the user has scrolled up.
const bottomTolerancePx = 80;
let atBottom = true;
export function scrollToBottom() {
  scrollArea.scrollTop = scrollArea.scrollHeight;
  atBottom = true;
}
scrollArea.addEventListener('scroll', () => {
  atBottom = scrollArea.scrollHeight - scrollArea.scrollTop - scrollArea.clientHeight < bottomTolerancePx;
});
new ResizeObserver(() => atBottom && scrollToBottom()).observe(scrollArea);

function append(item) {
  byId('empty').hidden = true;
  list.append(item);
  if (atBottom) {
    scrollToBottom();
  }
}

/** Appends a status notice to the list. */
export const addNotice = (text) => append(createElement('li', { className: 'notice', textContent: text }));

// Messages received during a history reload, or null if no reload is in progress.
let pendingMessages = null;
// Set whenever the subscription reports missed messages (a gap). If that happens during a
// reload, the history being fetched may lack those messages, so it is fetched again.
let historyStale = false;

export function addMessage(message) {
  if (pendingMessages) {
    pendingMessages.push(message);
    return;
  }
  if (shownKeys.has(message.key)) {
    return; // already included in the reloaded history
  }
  shownKeys.add(message.key);
  const item = createMessage(message);
  item.classList.add('new');
  append(item);
}

/** Replaces the list with the server's history after a gap. */
export async function reloadHistory() {
  historyStale = true;
  if (pendingMessages) {
    return;
  }
  pendingMessages = [];
  try {
    let history;
    while (historyStale) {
      historyStale = false;
      history = await fetchJSON(`/rooms/${room}/history`, { signal: AbortSignal.timeout(15_000) });
    }
    shownKeys.clear();
    list.replaceChildren(...history.messages.map((message) => {
      shownKeys.add(message.key);
      return createMessage(message);
    }));
    addNotice('Reloaded the history to recover missed messages.');
    scrollToBottom();
  } catch {
    addNotice('Some messages are missing. Reload the page to see them.');
  }
  const messages = pendingMessages;
  pendingMessages = null;
  messages.forEach(addMessage);
}
