// The form for sending messages.
import { scrollToBottom } from './messages.js';
import { saveName, myName } from './names.js';
import { fetchJSON, byId, postOptions, room } from './page.js';

const maxAttempts = 5;

const form = byId('composer');
const textField = byId('text');

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

// Posts a message and retries transient failures. Every attempt has the same idempotency
// key, so a lost response cannot cause a duplicate message.
async function post(body) {
  const request = postOptions({ key: crypto.randomUUID(), author: myName(), body });
  for (let attempt = 1; ; attempt++) {
    try {
      return await fetchJSON(`/rooms/${room}/messages`, request);
    } catch (error) {
      if (error.permanent || attempt === maxAttempts) {
        throw error;
      }
      // Exponential backoff with jitter.
      await sleep(200 * 2 ** attempt * (0.5 + Math.random()));
    }
  }
}

form.addEventListener('submit', async (event) => {
  event.preventDefault();
  const body = textField.value.trim();
  if (!body || byId('send').disabled) {
    return;
  }
  saveName();
  byId('send').disabled = true;
  byId('send-error').textContent = '';
  try {
    await post(body);
    textField.value = '';
    form.dispatchEvent(new Event('sent'));
    scrollToBottom();
  } catch (error) {
    byId('send-error').textContent = `Message not sent: ${error.message}`;
  }
  byId('send').disabled = false;
  textField.focus();
});

textField.addEventListener('keydown', (event) => {
  if (event.key === 'Enter' && !event.shiftKey && !event.isComposing) {
    event.preventDefault();
    form.requestSubmit();
  }
});

// Do not focus the field on touch devices, where that would open the on-screen keyboard.
if (matchMedia('(pointer: fine)').matches) {
  textField.focus();
}
