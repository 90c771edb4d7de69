// Entry point, and the only module that uses Fanfare. The server renders the room's recent
// messages and the position of the newest message. This module subscribes after that
// position and passes events to the UI modules.
import { Position, subscribe } from '/fanfare.js';
import './composer.js';
import { clearOutage, serverURL, showCaughtUp, showStatus } from './connection.js';
import { addMessage, reloadHistory, scrollToBottom } from './messages.js';
import { room } from './page.js';
import { stopTyping, handleActivity, sendActivity } from './people.js';
import { updateUnread, rooms } from './rooms.js';

const channel = 'chat/messages';

// Subscribe to all rooms over one connection. Messages in rooms other than the current
// room only update the unread counts.
const scopes = [...rooms.keys()];

// Choose a start position for each room. The current room uses the position of its last
// rendered message. Every other room uses the position stored in its navigation link.
// '0-0' is the start of a stream.
const startPositions = scopes.map((scope) => (scope === room ? document.body : rooms.get(scope)).dataset.position || '0-0');

subscribe({ streams: scopes.map((scope) => ({ channel, scope })) }, {
  server: serverURL,
  after: startPositions.join(','),

  onframe(frame) {
    const { scope } = frame.stream;
    if (frame.ephemeral) {
      if (scope === room) {
        handleActivity(frame.json());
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
  // because presence and typing updates are resent periodically.
  ongap({ stream, reason }) {
    if (reason !== 'EPHEMERAL_MAYBE_MISSED' && stream.scope === room) {
      clearOutage();
      reloadHistory();
    }
  },

  oncaughtup({ stream }) {
    if (stream.scope === room) {
      showCaughtUp();
      // Announce this user after every reconnect, since presence updates are not
      // replayed.
      sendActivity('joined');
    }
  },

  onstatus: showStatus,

  // Disconnect after five minutes in the background, and catch up when visible again.
  pauseWhenHidden: 5 * 60_000,
});

scrollToBottom();
