// HTTP requests.
import { rejectToken, token } from './session';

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

/** The default timeout, in milliseconds. The server itself gives up after 25 seconds. */
export const requestTimeout = 30_000;

/** Runs `call` with the signal of `controller`, which it aborts after `timeout` milliseconds. */
export async function withTimeout<T>(
  call: (signal: AbortSignal) => Promise<T>,
  timeout = requestTimeout,
  controller = new AbortController(),
): Promise<T> {
  const timer = setTimeout(() => controller.abort(new ApiError(`no response within ${timeout / 1000} s`, 0)), timeout);
  try {
    return await call(controller.signal);
  } catch (err) {
    throw controller.signal.reason ?? err;
  } finally {
    clearTimeout(timer);
  }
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

async function request(url: string, init: RequestInit, acceptedStatus?: number): Promise<Response> {
  const headers = new Headers(init.headers);
  const sentToken = token.value;
  if (sentToken !== '') {
    headers.set('authorization', `Bearer ${sentToken}`);
  }
  let response: Response;
  try {
    response = await fetch(url, { ...init, headers, cache: 'no-store', credentials: 'same-origin' });
  } catch {
    throw new ApiError('the server cannot be reached', 0);
  }
  if (response.ok || response.status === acceptedStatus) {
    return response;
  }
  const error = await parseError(response);
  init.signal?.throwIfAborted(); // the message may have been cut off
  // The user may have changed the token while the request was in flight.
  if (error.status === 401 && sentToken === token.value) {
    rejectToken(error.message);
  }
  throw error;
}

export async function get<T>(
  path: string,
  query: Record<string, string | number | undefined>,
  signal: AbortSignal,
): Promise<T> {
  const response = await request(apiUrl(path, query), { signal });
  return (await response.json()) as T;
}

/** A failure of `post` after which the request may have taken effect. */
class UnknownOutcome extends Error {}

export async function post<T>(path: string, body: unknown): Promise<T> {
  const init = { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) };
  try {
    return await withTimeout(async (signal) => (await (await request(apiUrl(path), { ...init, signal })).json()) as T);
  } catch (err) {
    // A 5xx status without a reason comes from a proxy or a timeout.
    const refused =
      err instanceof ApiError &&
      err.reason !== 'OUTCOME_UNKNOWN' &&
      (!!err.reason || (err.status >= 400 && err.status < 500));
    throw refused ? err : new UnknownOutcome(errorMessage(err));
  }
}

/** Fetches /healthz. It returns the health report even for status 503, which means that the server is not ready. */
export async function getHealth<T>(signal: AbortSignal): Promise<T> {
  const response = await request(apiUrl('healthz'), { signal }, 503);
  const report = (await response.json().catch(() => undefined)) as { started?: string } | undefined;
  if (!report?.started) {
    throw new ApiError(`HTTP ${response.status}`, response.status); // probably a proxy's page
  }
  return report as T;
}

/** Describes the failure of an action, such as "close the stream". */
export function failureMessage(action: string, err: unknown): string {
  return err instanceof UnknownOutcome
    ? `The request to ${action} may or may not have taken effect: ${err.message}`
    : `Could not ${action}: ${errorMessage(err)}`;
}

export function errorMessage(err: unknown): string {
  if (err instanceof ApiError && err.status === 403) {
    return `${err.message} (try signing in with a different token)`;
  }
  return err instanceof Error ? err.message : String(err);
}
