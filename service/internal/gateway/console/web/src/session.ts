// The user's token. A change of token remounts the views, which discards their data.
import { batch, effect, signal } from '@preact/signals';
import { clockOffset, now, serverNow } from './clock';
import { formatDate } from './format';

const tokenKey = 'fanfare.token';

function storedToken(): string {
  try {
    return sessionStorage.getItem(tokenKey) ?? '';
  } catch {
    return '';
  }
}

/** The user's token, or empty. It is stored for this tab only. */
export const token = signal(storedToken());

/**
 * The message explaining why a token is needed, or empty. The console stops polling the
 * server while there is a message.
 */
export const tokenPrompt = signal('');
export const tokenDialogOpen = signal(false);

/** Replaces the token. A `prompt` opens the sign-in dialog with that message. */
export function setToken(value: string, prompt = '') {
  try {
    if (value === '') {
      sessionStorage.removeItem(tokenKey);
    } else {
      sessionStorage.setItem(tokenKey, value);
    }
  } catch {
    // Storage is unavailable; keep the token in memory.
  }
  batch(() => {
    tokenPrompt.value = prompt;
    tokenDialogOpen.value = prompt !== '';
    token.value = value;
  });
}

/** Signs out after a 401, and asks for another token. `reason` is the server's message. */
export function rejectToken(reason: string) {
  if (token.value !== '') {
    setToken('', expiryMessage(token.value) ?? `The server refused the token: ${reason}.`);
  } else if (tokenPrompt.value === '') {
    setToken('', 'This server requires a token.');
  }
}

/** Returns a message if the "exp" claim of a JWT has passed. The claim is not verified. */
function expiryMessage(jwt: string): string | undefined {
  let expires: Date;
  try {
    const claims = JSON.parse(atob(jwt.split('.')[1]!.replaceAll('-', '+').replaceAll('_', '/'))) as { exp: number };
    expires = new Date(claims.exp * 1000);
  } catch {
    return undefined;
  }
  return expires.getTime() <= serverNow() ? `The token expired on ${formatDate(expires.toISOString())}.` : undefined;
}

// Without this check, data would outlive its token while the server is unreachable.
effect(() => {
  void now.value;
  const message = clockOffset.value !== undefined && expiryMessage(token.value);
  if (message) {
    setToken('', message);
  }
});
