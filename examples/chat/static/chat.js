// Entry point, and the only module that uses Fanfare. The server renders the room's recent
// messages and their positions. This module subscribes after the newest message and passes
// events to the UI modules.
import { Client, Position } from '/fanfare.js';
import './composer.js';
import { clearOutage, serverURL, showCaughtUp, showStatus } from './connection.js';
import { addMessage, reloadHistory, scrollToBottom } from './messages.js';
import { myName, nameField, showPeople } from './names.js';
import { fetchJSON, postOptions, room } from './page.js';
import { updateUnread, rooms } from './rooms.js';
import { handleTyping, onTyping, stopTyping } from './typing.js';

const channel = 'chat/messages';
const typingStream = { channel: 'chat/typing', scope: room };

// The position of each room's newest known message. '0-0' is the start of a stream.
const positions = new Map([...rooms].map(([scope, link]) => [scope, link.dataset.position || '0-0']));
positions.set(room, document.querySelector('.message:last-child')?.dataset.position ?? '0-0');

// Records a message's position, and returns its sequence number.
function advance({ stream, position }) {
  const sequence = Number(Position.parse(position).sequence);
  positions.set(stream.scope, position);
  updateUnread(stream.scope, sequence);
  return sequence;
}

// Connects as the named user. All subscriptions share one connection.
function connect(name) {
  const client = new Client({
    server: serverURL,
    token: async () => (await fetchJSON('/token', postOptions({ name }))).token,
  });

  client.subscribe({ channel, scope: room }, {
    after: positions.get(room),
    onframe(frame) {
      const message = { ...frame.json(), sequence: advance(frame) };
      addMessage(message);
      stopTyping(message.author);
    },
    ongap({ reason }) {
      if (reason === 'EPHEMERAL_MAYBE_MISSED') return; // no message is missing
      clearOutage();
      reloadHistory();
    },
    oncaughtup: showCaughtUp,
    onstatus: showStatus,
  });

  // Messages in other rooms only update the unread counts.
  for (const [scope, after] of positions) {
    if (scope !== room) {
      client.subscribe({ channel, scope }, { after, onframe: advance });
    }
  }

  // A member's name and a frame's sender are the subject of the user's token. Fanfare sets
  // both, so a client cannot forge them.
  client.presence({ channel, scope: room }, { join: '', onchange: ({ members }) => showPeople(members) });
  client.subscribe(typingStream, { from: 'live', onframe: ({ sender }) => handleTyping(sender) });
  return client;
}

let client = connect(myName());

// The indicator is best effort, so errors are ignored.
onTyping(() => client.publish({ ...typingStream, ephemeral: true }, { timeout: 2_000 }).catch(() => {}));

// A new name needs a new token. The old name leaves after the server's grace period.
nameField.addEventListener('change', () => {
  client.close();
  client = connect(myName());
});

scrollToBottom();
