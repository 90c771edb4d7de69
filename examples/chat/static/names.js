// Manages the user's display name, and renders avatars and the list of people.
import { byId, createElement } from './page.js';

const adjectives = ['Quick', 'Calm', 'Bright', 'Brave', 'Merry', 'Quiet', 'Clever', 'Gentle'];
const animals = ['Otter', 'Heron', 'Badger', 'Wren', 'Lynx', 'Hare', 'Finch', 'Marten'];
const randomItem = (list) => list[Math.floor(Math.random() * list.length)];

export const nameField = byId('name');
nameField.value = localStorage.getItem('chat name') || `${randomItem(adjectives)} ${randomItem(animals)}`;

export const myName = () => nameField.value.replace(/\p{Cc}/gu, ' ').trim() || 'Anonymous';

export const saveName = () => localStorage.setItem('chat name', myName());

nameField.addEventListener('change', () => {
  nameField.value = myName();
  saveName();
});

// Hashes a name to a hue in degrees, so that a user has the same color in every browser.
// The constants of the hash are arbitrary.
function hueOf(name) {
  let hash = 7;
  for (const character of name) {
    hash = (hash * 31 + character.codePointAt(0)) % 360_001;
  }
  return hash % 360;
}

export function fillAvatar(avatar, name) {
  avatar.textContent = [...name][0].toUpperCase();
  avatar.style.setProperty('--hue', hueOf(name));
  return avatar;
}

export function createAvatar(name) {
  const avatar = createElement('span', { className: 'avatar' });
  avatar.setAttribute('aria-hidden', 'true');
  return fillAvatar(avatar, name);
}

/** Lists the room's members, with this user first. */
export function showPeople(members) {
  const others = members.map(({ name }) => name).filter((name) => name !== myName()).sort((a, b) => a.localeCompare(b));
  byId('people').replaceChildren(...[myName(), ...others].map((name, i) =>
    createElement('li', {}, createAvatar(name), createElement('bdi', { textContent: name }), i === 0 ? '(you)' : '')));
}
showPeople([]);
