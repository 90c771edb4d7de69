import { Client } from '/fanfare.js';

const client = new Client();
const element = (id) => document.getElementById(id);

function showStatus(text, className = '') {
  Object.assign(element('status'), { textContent: text, className });
}

// A subscription starts at the oldest frame, so the same code shows live and finished answers.
function showAnswer(id) {
  let tokenCount = 0;
  const subscription = client.subscribe({ channel: 'answers', scope: id }, {
    onframe({ eventType, text }) {
      if (eventType === 'prompt') element('prompt').textContent = text;
      if (eventType === 'failed') fail(text);
      if (eventType === 'token') {
        element('answer').append(text);
        element('count').textContent = ++tokenCount;
      }
    },
    onsubscribed({ trimmed, resumed }) {
      if (trimmed && !resumed) fail('The beginning has expired');
    },
    oncaughtup() {
      if (!element('prompt').textContent) fail('Answer not found');
    },
    ongap({ reason }) {
      // Tokens are stored, so a gap that affects only ephemeral (unstored) frames is
      // harmless.
      if (reason !== 'EPHEMERAL_MAYBE_MISSED') fail('Tokens are missing');
    },
    onclosed: ({ sealed }) => (sealed ? showStatus('Complete', 'complete') : fail('Answer deleted')),
    onerror: (error) => fail(error.message),
    onstatus({ state }) {
      document.body.dataset.connection = state;
      if (state === 'open') showStatus('Streaming', 'streaming');
      if (state === 'waiting') showStatus('Reconnecting');
    },
  });

  function fail(message) {
    subscription.close();
    showStatus(message, 'failed');
  }
}

const id = new URLSearchParams(location.search).get('answer');
if (id) {
  document.querySelector('main').hidden = false;
  showAnswer(id);
}
