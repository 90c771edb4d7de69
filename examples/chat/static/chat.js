// Entry point, and the only module that uses Fanfare. The server renders the room's recent
// messages and the position of the newest message. This module subscribes after that
// position and passes events to the UI modules.
import { Position, subscribe } from '/fanfare.js';
import './composer.js';
import { clearOutage, serverURL, showCaughtUp, showStatus } from './connection.js';
import { addMessage, reloadHistory, scrollToBottom } from './messages.js';
import { myName, nameField } from './names.js';
import { room } from './page.js';
import { handlePresenceChange, loadPeople } from './presence.js';
import { updateUnread, rooms } from './rooms.js';
import { handleTyping, stopTyping } from './typing.js';

const channel = 'chat/messages';
const presenceChannel = `fanfare.presence.${channel}`;

// Subscribe to all rooms over one connection. Messages in rooms other than the current
// room only update the unread counts.
const scopes = [...rooms.keys()];

// Choose a start position for each room. The current room uses the position of its last
// rendered message. Every other room uses the position stored in its navigation link.
// '0-0' is the start of a stream.
const startPositions = scopes.map((scope) => (scope === room ? document.body : rooms.get(scope)).dataset.position || '0-0');

const options = {
  server: serverURL,

  onframe(frame) {
    const { scope } = frame.stream;
    if (frame.stream.channel === presenceChannel) {
      handlePresenceChange(frame.json());
      return;
    }
    if (frame.ephemeral) {
      if (scope === room) {
        handleTyping(frame.json());
      }
      return;
    }
    const sequence = Number(Position.parse(frame.position).sequence);
    if (scope === room) {
      const message = frame.json();
      addMessage({ ...message, sequence });
      stopTyping(message.author);
    }
    updateUnread(scope, sequence);
  },

  // Reload the history if messages were lost. Missed ephemeral frames need no recovery,
  // because typing updates are resent periodically.
  ongap({ stream, reason }) {
    if (reason !== 'EPHEMERAL_MAYBE_MISSED' && stream.channel === channel && stream.scope === room) {
      clearOutage();
      reloadHistory();
    }
  },

  oncaughtup({ stream }) {
    if (stream.channel === presenceChannel) {
      loadPeople({ channel, scope: room }); // this event also follows every gap
    } else if (stream.scope === room) {
      showCaughtUp();
    }
  },

  onstatus: showStatus,

  // Disconnect after five minutes in the background, and catch up when visible again.
  pauseWhenHidden: 5 * 60_000,
};

// The last stream carries the changes to the room's members. Its join parameter makes this user
// a member. With authentication, the name would come from the token.
function connect(after) {
  const streams = [...scopes.map((scope) => [channel, scope]), [presenceChannel, room]];
  const query = new URLSearchParams([
    ...streams.map((stream) => ['stream', stream.map(encodeURIComponent).join('/')]),
    [`join.${scopes.length}`, ''],
    ['member', myName()],
  ]);
  return subscribe(`/v1/events?${query}`, { ...options, after });
}

let subscription = connect([...startPositions, '0-0'].join(','));

// Join under the new name. The old name leaves after the server's grace period.
nameField.addEventListener('change', () => {
  subscription.close();
  subscription = connect(subscription.position);
});

scrollToBottom();
