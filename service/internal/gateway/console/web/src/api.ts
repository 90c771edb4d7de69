// HTTP requests and token handling.
import { batch, signal } from '@preact/signals';

/** The API root, one directory above the console. */
export const apiRoot = new URL('..', document.baseURI);

export function apiUrl(path: string, query: Record<string, string | number | undefined> = {}): string {
  const url = new URL(path, apiRoot);
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined && value !== '') {
      url.searchParams.set(name, String(value));
    }
  }
  return url.href;
}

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

export function setToken(value: string) {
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
    tokenPrompt.value = '';
    tokenDialogOpen.value = false;
    token.value = value;
  });
}

/** A failed request. */
export class ApiError extends Error {
  constructor(
    message: string,
    /** The HTTP status, or 0 if there was no response. */
    readonly status: number,
    /** An ErrorReason name without the ERROR_REASON_ prefix, or empty. */
    readonly reason = '',
    /** The path of the invalid field in the protobuf request, or empty. */
    readonly field = '',
  ) {
    super(message);
  }
}

/** The JSON body of an error response. */
interface ErrorBody {
  message?: string;
  reason?: string;
  field?: string;
}

async function parseError(response: Response): Promise<ApiError> {
  let body: ErrorBody = {};
  try {
    body = (await response.json()) as ErrorBody;
  } catch {
    // Not JSON; probably a proxy's error page.
  }
  return new ApiError(body.message || `HTTP ${response.status}`, response.status, body.reason, body.field);
}

async function request(url: string, init: RequestInit): Promise<Response> {
  const headers = new Headers(init.headers);
  const sentToken = token.value;
  if (sentToken !== '') {
    headers.set('authorization', `Bearer ${sentToken}`);
  }
  let response: Response;
  try {
    response = await fetch(url, { ...init, headers, cache: 'no-store', credentials: 'same-origin' });
  } catch (err) {
    if (init.signal?.aborted) {
      throw err;
    }
    throw new ApiError('the server cannot be reached', 0);
  }
  // Do not prompt if the user changed the token while the request was in flight.
  if (response.status === 401 && sentToken === token.value) {
    promptForToken();
  }
  return response;
}

/** Opens the sign-in dialog after a 401. */
export function promptForToken() {
  if (tokenPrompt.value !== '') {
    return;
  }
  batch(() => {
    tokenPrompt.value = token.value === '' ? 'This server requires a token.' : 'The token is invalid or has expired.';
    tokenDialogOpen.value = true;
  });
}

export async function get<T>(
  path: string,
  query: Record<string, string | number | undefined> = {},
  signal?: AbortSignal,
): Promise<T> {
  const response = await request(apiUrl(path, query), { signal: signal ?? null });
  if (!response.ok) {
    throw await parseError(response);
  }
  return (await response.json()) as T;
}

export async function post<T>(path: string, body: unknown): Promise<T> {
  const response = await request(apiUrl(path), {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify(body),
  });
  if (!response.ok) {
    throw await parseError(response);
  }
  return (await response.json()) as T;
}

/** Fetches /healthz. It returns the health report even for status 503, which means that the server is not ready. */
export async function getHealth<T>(signal: AbortSignal): Promise<T> {
  const response = await request(apiUrl('healthz'), { signal });
  if (!response.ok && response.status !== 503) {
    throw await parseError(response);
  }
  try {
    return (await response.json()) as T;
  } catch (err) {
    if (signal.aborted) {
      throw err;
    }
    throw await parseError(response);
  }
}

export function errorMessage(err: unknown): string {
  if (err instanceof ApiError && err.status === 403) {
    return `${err.message} (try signing in with a different token)`;
  }
  return err instanceof Error ? err.message : String(err);
}
