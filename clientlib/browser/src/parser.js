/**
 * An incremental text/event-stream parser, per "Interpreting an event stream" in the
 * WHATWG HTML standard. Chunks may be split at any byte.
 */
export class EventStreamParser {
  // Replaces invalid UTF-8 with U+FFFD and drops one leading byte-order mark.
  #decoder = new TextDecoder();
  #afterCR = false;
  /**
   * The chunks of an incomplete line. Joining them only at the end avoids quadratic
   * copying.
   * @type {string[]}
   */
  #line = [];
  /** @type {string[]} */
  #data = [];
  #type = '';
  #id;
  #on;

  /**
   * @param {object} on
   * @param {(event: {type: string, data: string, lastEventId: string}) => void} on.event
   *   called for each event
   * @param {(lastEventId: string) => void} [on.id] called for each block without data,
   *   which may still change the last event ID
   * @param {(milliseconds: number) => void} [on.retry] called for each retry field
   * @param {string} [lastEventId] the last event ID of the previous connection
   */
  constructor(on, lastEventId = '') {
    this.#on = on;
    this.#id = lastEventId;
  }

  // Keeps Vue from wrapping instances in a Proxy, which cannot access private fields.
  get [Symbol.toStringTag]() {
    return 'EventStreamParser';
  }

  /** @param {Uint8Array} bytes */
  push(bytes) {
    const text = this.#decoder.decode(bytes, { stream: true });
    let from = 0;
    if (this.#afterCR && text !== '') {
      this.#afterCR = false;
      from = text[0] === '\n' ? 1 : 0;
    }
    const lineEnding = /\r\n?|\n/g;
    lineEnding.lastIndex = from;
    for (let end = lineEnding.exec(text); end; end = lineEnding.exec(text)) {
      this.#line.push(text.slice(from, end.index));
      from = lineEnding.lastIndex;
      // The LF of a CRLF may arrive in the next chunk.
      this.#afterCR = end[0] === '\r' && from === text.length;
      const line = this.#line.join('');
      this.#line = [];
      this.#parseLine(line);
    }
    if (from < text.length) {
      this.#line.push(text.slice(from));
    }
  }

  /** @param {string} line */
  #parseLine(line) {
    if (line === '') {
      this.#dispatch();
      return;
    }
    const colon = line.indexOf(':');
    const field = colon < 0 ? line : line.slice(0, colon);
    const value = colon < 0 ? '' : line.slice(line[colon + 1] === ' ' ? colon + 2 : colon + 1);
    switch (field) {
      case 'event':
        this.#type = value;
        break;
      case 'data':
        this.#data.push(value);
        break;
      case 'id':
        if (!value.includes('\0')) {
          this.#id = value;
        }
        break;
      case 'retry':
        if (/^[0-9]+$/.test(value)) {
          this.#on.retry?.(Number(value));
        }
        break;
    }
  }

  #dispatch() {
    const [type, data] = [this.#type || 'message', this.#data];
    this.#type = '';
    this.#data = [];
    if (data.length > 0) {
      this.#on.event({ type, data: data.join('\n'), lastEventId: this.#id });
    } else {
      this.#on.id?.(this.#id);
    }
  }
}
