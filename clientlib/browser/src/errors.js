import { parseJSON } from './json.js';

// Browsers silently queue requests beyond their concurrency limit. A page cannot detect
// this, so timeout errors mention it as a possible cause.
export const requestLimitHint =
  'the server is unresponsive, or the browser has reached its limit on concurrent requests (6 over HTTP/1.1, often 100 over HTTP/2)';

/**
 * gRPC codes for HTTP errors without a Fanfare body, such as those from a proxy.
 * @type {Record<number, string>}
 */
const grpcCodeByStatus = {
  400: 'INVALID_ARGUMENT',
  401: 'UNAUTHENTICATED',
  403: 'PERMISSION_DENIED',
  404: 'UNIMPLEMENTED',
  429: 'UNAVAILABLE',
  502: 'UNAVAILABLE',
  503: 'UNAVAILABLE',
  504: 'UNAVAILABLE',
};

/** The error of a failed subscription or publish. */
export class FanfareError extends Error {
  /**
   * @param {string} message
   * @param {{ status?: number, code?: string, reason?: string, field?: string, retryIn?: number, revoked?: boolean, reissueIn?: number, cause?: unknown }} options
   */
  constructor(
    message,
    { status = 0, code = '', reason = '', field = '', retryIn, revoked = false, reissueIn, cause } = {},
  ) {
    super(message, cause === undefined ? undefined : { cause });
    this.status = status;
    this.code = code;
    this.reason = reason;
    this.field = field;
    this.retryIn = retryIn;
    this.revoked = revoked;
    this.reissueIn = reissueIn;
  }

  /** @param {any} error */
  static from(error) {
    return error instanceof FanfareError ? error : new FanfareError(error?.message ?? String(error), { cause: error });
  }

  /** True if retrying the same request cannot succeed. */
  get final() {
    if (this.code === 'RESOURCE_EXHAUSTED' && this.reason !== '') {
      // Without a retry delay this is a hard limit, such as the frame size.
      return this.retryIn === undefined;
    }
    const isClientError = this.status >= 400 && this.status < 500 && ![408, 425, 429].includes(this.status);
    return (isClientError && this.code !== 'UNAVAILABLE') || this.status === 501;
  }
}
Object.defineProperty(FanfareError.prototype, 'name', { value: 'FanfareError' });

/**
 * Reports whether an error ends a long-lived call. A proxy may answer 404 while Fanfare is being replaced.
 * @param {FanfareError} error
 * @param {boolean} accepted whether Fanfare has accepted an earlier request
 */
export function isFatal(error, accepted) {
  return error.final && !(accepted && error.status === 404 && !error.reason);
}

/**
 * Converts a non-200 response. Fanfare sends a JSON body; a proxy may send anything.
 * @param {Response} response
 * @param {Record<number, string>} [codes] overrides for grpcCodeByStatus
 */
export async function errorFromResponse(response, codes) {
  const body = await response.text().catch(() => '');
  /** @type {Record<string, any>} */
  let details = {};
  try {
    details = Object(JSON.parse(body));
  } catch {
    // Fall back to the HTTP status.
  }
  const retryIn = details.retry_in_ms ?? 1000 * Number(response.headers.get('Retry-After') || NaN);
  return new FanfareError(details.message ?? `HTTP ${response.status} ${response.statusText}`.trim(), {
    status: response.status,
    code: details.code?.toUpperCase?.() ?? codes?.[response.status] ?? grpcCodeByStatus[response.status] ?? 'UNKNOWN',
    reason: details.reason,
    field: details.field,
    retryIn: retryIn >= 0 ? Math.round(retryIn) : undefined,
    ...revocationDetails(details.metadata),
  });
}

/**
 * Returns the fields of a FanfareError that come from an error's metadata.
 * @param {Record<string, string> | undefined} metadata
 */
export function revocationDetails(metadata) {
  const reissueIn = Number(metadata?.reissue_in_ms);
  return { revoked: metadata?.revoked === 'true', reissueIn: reissueIn > 0 ? reissueIn : undefined };
}

/**
 * Converts a fanfare.error event. The result has a status only if the request itself is at fault.
 * @param {{ code?: string, reason: string, message: string, field?: string, retry_in_ms?: number }} body
 */
export function errorFromEvent({ code, reason, message, field, retry_in_ms: retryIn }) {
  const status = { PERMISSION_DENIED: 403, INVALID_FIELD: 400 }[reason];
  return new FanfareError(message, { status, code: code?.toUpperCase(), reason, field, retryIn });
}

/** @param {Response} response */
export async function readJSON(response) {
  if (response.status !== 200) {
    throw await errorFromResponse(response);
  }
  return parseJSON(await response.text());
}

/**
 * Returns the result of an application's callback, or its JSON body if it is a Response.
 * @param {any} result
 */
export async function readResult(result) {
  return isResponse(result) ? readJSON(result) : result;
}

/**
 * Throws if an application's callback returned a Response with a status other than 2xx. The body
 * of a successful response is left to the application.
 * @param {any} result
 */
export async function checkResult(result) {
  if (isResponse(result) && !result.ok) {
    throw await errorFromResponse(result);
  }
}

/**
 * `instanceof` would miss the responses of other frames and of fetch libraries.
 * @param {any} value
 */
function isResponse(value) {
  return typeof value?.text === 'function' && typeof value.status === 'number';
}

/**
 * Adds the likely causes to the failure of a request that Fanfare has not answered. Browsers
 * report a forbidden origin as a network error, so the two cannot be told apart.
 * @param {unknown} cause
 * @param {string} url
 * @param {string | undefined} origin the page's origin
 */
export function withSetupHint(cause, url, origin) {
  const error = FanfareError.from(cause);
  if (error.reason) {
    return error;
  }
  const causes = error.status
    ? 'the "server" option may be missing or wrong, or a proxy cannot reach Fanfare'
    : `Fanfare may be down, the "server" option may be wrong, or --http-allowed-origin may lack ${origin ?? "this page's origin"}`;
  // The query may hold a signature.
  return new FanfareError(`cannot reach Fanfare at ${url.split('?')[0]}: ${error.message}; ${causes}`, error);
}
