// Formats payloads as text, JSON or hex.

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Display limits, in bytes. */
const maxFullBytes = 64 << 10;
const maxPreviewBytes = 240;

export interface FormattedPayload {
  text: string;
  /** True if the payload is not UTF-8. `text` is then a hex dump. */
  binary: boolean;
  /** True if `text` covers only the start of the payload. */
  truncated: boolean;
}

export function formatPreview(payload: Uint8Array): FormattedPayload {
  return format(payload, maxPreviewBytes);
}

export function formatFull(payload: Uint8Array, contentType: string): FormattedPayload {
  const formatted = format(payload, maxFullBytes);
  if (!formatted.binary && !formatted.truncated && (contentType.includes('json') || /^\s*[[{]/.test(formatted.text))) {
    return { ...formatted, text: indentJSON(formatted.text) };
  }
  return formatted;
}

function format(payload: Uint8Array, limit: number): FormattedPayload {
  // Truncate at a character boundary, or valid UTF-8 would be mistaken for binary.
  const truncated = payload.length > limit;
  let end = Math.min(limit, payload.length);
  // A UTF-8 character has at most 3 continuation bytes, each of the form 10xxxxxx.
  for (let bytesDropped = 0; truncated && bytesDropped < 3 && (payload[end]! & 0xc0) === 0x80; bytesDropped++) {
    end--;
  }
  try {
    return { text: decoder.decode(payload.subarray(0, end)), binary: false, truncated };
  } catch {
    // Each byte takes 3 characters in the hex dump: two digits and a space.
    return {
      text: toHex(payload.subarray(0, Math.ceil(limit / 3))),
      binary: true,
      truncated: payload.length > limit / 3,
    };
  }
}

function toHex(bytes: Uint8Array): string {
  return Array.from(bytes, (b) => b.toString(16).padStart(2, '0')).join(' ');
}

// Without a limit, the output would grow with the square of the nesting depth.
const maxIndentLevels = 16;

/** Indents JSON token by token, because re-serializing would round large numbers. */
export function indentJSON(text: string): string {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let out = '';
  let depth = 0;
  const newline = () => '\n' + '  '.repeat(Math.min(depth, maxIndentLevels));
  // An empty object or array is a single token, so that it stays on one line.
  for (const [token] of text.matchAll(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g)) {
    switch (token) {
      case '{':
      case '[':
        depth++;
        out += token + newline();
        break;
      case '}':
      case ']':
        depth--;
        out += newline() + token;
        break;
      case ',':
        out += token + newline();
        break;
      case ':':
        out += ': ';
        break;
      default:
        out += token;
    }
  }
  return out;
}

export function toBase64(bytes: Uint8Array): string {
  let binary = '';
  // Convert in chunks to stay within the engine's argument limit.
  for (let from = 0; from < bytes.length; from += 0x8000) {
    binary += String.fromCharCode(...bytes.subarray(from, from + 0x8000));
  }
  return btoa(binary);
}

/** A payload in the JSON API: text if it is UTF-8, and otherwise Base64. */
export interface EncodedPayload {
  payload?: string;
  payload_base64?: string;
}

/** Decodes a payload, or only its first `maxLength` characters. That number must be a multiple of 4. */
export function payloadBytes({ payload, payload_base64 }: EncodedPayload, maxLength?: number): Uint8Array {
  return payload_base64 === undefined
    ? new TextEncoder().encode(payload?.slice(0, maxLength))
    : Uint8Array.from(atob(payload_base64.slice(0, maxLength)), (c) => c.charCodeAt(0));
}
