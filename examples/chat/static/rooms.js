// The room list and unread counts. Sequence numbers are contiguous, so the unread count
// is the newest message's sequence minus the sequence of the last message read.
import { room } from './page.js';

/** The links to all rooms, by name. */
export const rooms = new Map([...document.querySelectorAll('#rooms a')].map((link) => [link.dataset.room, link]));

const newestSequences = new Map([...rooms].map(([name, link]) => [name, Number(link.dataset.newest)]));
const baseTitle = document.title;

const lastRead = (name) => Number(localStorage.getItem(`chat seen ${name}`) ?? newestSequences.get(name));
const markRead = (name, sequence) => localStorage.setItem(`chat seen ${name}`, sequence);

/** Records the sequence of a room's newest message. */
export function updateUnread(name, sequence) {
  newestSequences.set(name, sequence);
  showUnread();
}

function showUnread() {
  if (!document.hidden) {
    markRead(room, newestSequences.get(room));
  }
  for (const [name, link] of rooms) {
    const unread = Math.max(0, newestSequences.get(name) - lastRead(name));
    const badge = link.querySelector('.unread');
    badge.hidden = unread === 0 || name === room;
    badge.textContent = unread > 99 ? '99+' : unread;
    link.setAttribute('aria-label', link.querySelector('.title').textContent + (badge.hidden ? '' : `, ${unread} unread`));
    if (name === room) {
      document.title = unread ? `(${unread}) ${baseTitle}` : baseTitle;
    }
  }
}

// Start with nothing unread on the first visit, or if the stream was reset.
for (const [name, sequence] of newestSequences) {
  if (localStorage.getItem(`chat seen ${name}`) === null || lastRead(name) > sequence) {
    markRead(name, sequence);
  }
}
addEventListener('storage', showUnread);
document.addEventListener('visibilitychange', showUnread);
showUnread();
rooms.get(room).scrollIntoView({ block: 'nearest', inline: 'center' });
