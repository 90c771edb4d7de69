// The list of people in the room: a snapshot from Fanfare, plus the changes since then.
import { createAvatar, myName } from './names.js';
import { byId, createElement, fetchJSON } from './page.js';

let names = new Set();
// The changes that have arrived since the latest snapshot was requested. Undefined once
// that snapshot has been applied.
let pendingChanges = [];

/**
 * Replaces the list with a snapshot. The snapshot may be older or newer than the changes that
 * arrive while it loads. Applying all of them in order gives the right list in either case.
 */
export async function loadPeople(stream) {
  const changes = (pendingChanges = []);
  while (changes === pendingChanges) {
    const snapshot = await fetchJSON(`/v1/presence?${new URLSearchParams(stream)}`).catch(() => undefined);
    if (!snapshot) {
      await new Promise((resolve) => setTimeout(resolve, 2_000));
    } else if (changes === pendingChanges) {
      names = new Set(snapshot.members?.map(({ name }) => name));
      pendingChanges = undefined;
      changes.forEach(handlePresenceChange);
      showPeople();
    }
  }
}

export function handlePresenceChange(change) {
  if (pendingChanges) {
    pendingChanges.push(change);
    return;
  }
  change.joined.forEach(({ name }) => names.add(name));
  change.left.forEach((name) => names.delete(name));
  showPeople();
}

function showPeople() {
  const others = [...names].filter((name) => name !== myName()).sort((a, b) => a.localeCompare(b));
  byId('people').replaceChildren(...[myName(), ...others].map((name, i) =>
    createElement('li', {}, createAvatar(name), createElement('bdi', { textContent: name }), i === 0 ? '(you)' : '')));
}
showPeople();
