import { create } from '@bufbuild/protobuf';

import { checkText, toFanfareError, FanfareError, GapError, IdleTimeoutError } from './errors.js';
import { frameFromProto, gapFromProto, positionFromProto, subscribedFromProto, type Event, type Frame, type Gap, type Subscribed } from './events.js';
import { SubscribeRequestSchema, type Frame as WireFrame, type SubscribeRequest, type SubscribeResponse } from './gen/fanfare/v1/fanfare_pb.js';
import { checkKeys } from './options.js';
import { Position } from './position.js';
import { Reconnector, type ReconnectDeps } from './reconnect.js';
import { sleep } from './retry.js';
import { endOnReturn, onAbort } from './signals.js';

/**
 * The start point: the oldest retained frame, the next frame published, the frame after
 * a position, or the last N frames.
 */
export type Start = 'oldest' | 'live' | { readonly after: Position | string } | { readonly last: number | bigint };

/** Options for {@link Client.subscribe}. */
export interface SubscribeOptions {
  /** The stream's channel. */
  channel: string;
  /** The stream's scope. Default: empty. */
  scope?: string | undefined;
  /** Where to begin. Default: `'oldest'`. */
  start?: Start | undefined;
  /**
   * Makes the caller a member of the stream from before the `subscribed` event until a grace
   * period (10 s by default) after the subscription ends. Keep iterating, because only then does
   * the subscription reconnect. See {@link Member} for the limits; with authentication, omit the name.
   *
   * Joining requires the presence permission, and fails with `LIMIT_REACHED` if the stream has
   * 1,000 other members. Default: do not join.
   */
  join?: { readonly name?: string | undefined; readonly info?: string | undefined } | undefined;
  /** Ends the subscription when it is aborted, as {@link Subscription.close} does. */
  signal?: AbortSignal | undefined;
}

/** Makes one Subscribe call. If the call fails, iterating over the result throws the error. */
export type OpenCall = (request: SubscribeRequest, signal: AbortSignal) => AsyncIterable<SubscribeResponse>;

/** The client functions that a subscription depends on. */
export interface SubscriptionDeps extends ReconnectDeps {
  open: OpenCall;
  onStart: (subscription: Subscription) => void;
  onEnd: (subscription: Subscription) => void;
}

// If the server skips frames without sending a gap notice, the subscription reconnects. It
// fails permanently after this many such errors in a row.
const maxSequenceErrors = 5;

/**
 * An async iterator of a stream's events. It reconnects automatically and yields each
 * durable frame once, in order.
 *
 * It connects on the first `next` and buffers only a few messages. Iteration ends after
 * the `closed` event, or when the caller breaks out of the loop, calls {@link close} or
 * aborts the signal. A permanent failure is thrown as a {@link FanfareError}.
 *
 * ```ts
 * for await (const frame of client.subscribe({ channel: 'chat/messages', scope: 'lobby' }).frames()) {
 *   console.log(String(frame.position), Buffer.from(frame.payload).toString());
 * }
 * ```
 */
export class Subscription implements AsyncIterableIterator<Event> {
  /** The stream's channel. */
  readonly channel: string;
  /** The stream's scope. */
  readonly scope: string;

  readonly #start: SubscribeRequest['start'];
  readonly #join: SubscribeOptions['join'];
  readonly #signal: AbortSignal | undefined;
  readonly #deps: SubscriptionDeps;
  readonly #reconnector: Reconnector;
  readonly #controller = new AbortController();
  readonly #events: AsyncGenerator<Event, undefined, undefined>;

  #started = false;
  #unregisterSignal = () => {};
  #position: Position | undefined;
  /** True if the server could not resume from our position and has yet to send the gap notice. */
  #expectsGap = false;
  #sawEphemeral = false;
  #sequenceErrors = 0;

  /** Use {@link Client.subscribe}. @internal */
  constructor(options: SubscribeOptions, deps: SubscriptionDeps) {
    this.channel = options.channel;
    this.scope = options.scope ?? '';
    this.#start = startToProto(options.start ?? 'oldest');
    if (this.#start.case === 'after') {
      this.#position = positionFromProto(this.#start.value);
    }
    this.#join = copyJoin(options.join);
    this.#signal = options.signal;
    this.#deps = deps;
    this.#reconnector = new Reconnector(deps);
    this.#events = this.#run();
  }

  /**
   * The position after the last yielded event. Save it to resume with `start: { after:
   * position }`. Undefined until the start position is known.
   */
  get position(): Position | undefined {
    return this.#position;
  }

  /**
   * Iterates over the frames, both durable and ephemeral, and skips other events. Leaving the
   * loop ends the subscription. The 1st, 2nd, 4th, ... failure to connect in a row is logged with
   * `console.warn`, as is an idle timeout.
   *
   * @throws GapError if durable frames are missing; {@link position} then stays before the gap.
   * Missed ephemeral frames are not an error. Neither are frames that were trimmed before a
   * subscription began at `'oldest'`.
   */
  frames(): AsyncGenerator<Frame, void, undefined> {
    return endOnReturn(this.#frames(), () => this.#end());
  }

  async *#frames(): AsyncGenerator<Frame, void, undefined> {
    const log = interruptionLogger(this);
    for await (const event of this) {
      log(event);
      if (event.type === 'frame') {
        yield event;
      } else if (event.type === 'gap' && event.reason !== 'EPHEMERAL_MAYBE_MISSED') {
        this.#position = event.requested;
        throw new GapError(event);
      }
    }
  }

  /** Waits for the next event. */
  next(): Promise<IteratorResult<Event, undefined>> {
    if (!this.#started) {
      this.#begin();
    }
    return this.#events.next();
  }

  /** Ends the subscription; `for await` calls it on `break`. */
  async return(): Promise<IteratorResult<Event, undefined>> {
    this.#end();
    return this.#events.return(undefined);
  }

  /** Ends the subscription. A pending `next` resolves with `done: true`. */
  async close(): Promise<void> {
    await this.return();
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  #begin(): void {
    this.#started = true;
    this.#deps.onStart(this);
    this.#unregisterSignal = onAbort(this.#signal, () => this.#end());
  }

  #end(): void {
    this.#started = true;
    this.#controller.abort();
    this.#unregisterSignal();
    this.#deps.onEnd(this);
  }

  /** The reconnect loop. */
  async *#run(): AsyncGenerator<Event, undefined, undefined> {
    const { signal } = this.#controller;
    try {
      while (!signal.aborted) {
        let failure: FanfareError | undefined;
        this.#expectsGap = false;
        try {
          for await (const response of this.#deps.open(this.#buildRequest(), signal)) {
            for (const event of this.#handleResponse(response)) {
              yield event;
              if (event.type === 'closed' || signal.aborted) {
                return undefined;
              }
            }
          }
        } catch (thrown) {
          failure = toFanfareError(thrown);
        }
        if (signal.aborted) {
          return undefined;
        }
        if (this.#sequenceErrors >= maxSequenceErrors) {
          throw failure;
        }
        const interrupted = this.#reconnector.handleEnd(failure);
        yield interrupted;
        await sleep(interrupted.retryIn, signal);
      }
      return undefined;
    } finally {
      this.#end();
    }
  }

  /**
   * Converts a response lazily, so that the position advances only as events are
   * yielded.
   */
  *#handleResponse(response: SubscribeResponse): Generator<Event, void, undefined> {
    const kind = response.notice.case;
    // These notices set the position themselves.
    if (this.#position !== undefined && kind !== 'subscribed' && kind !== 'gap' && kind !== 'closed') {
      this.#position = resumePosition(this.#position, response.resumeToken);
    }
    for (const wireFrame of response.frames) {
      const frame = this.#handleFrame(wireFrame);
      if (frame !== undefined) {
        yield frame;
      }
    }
    yield* this.#handleNotice(response);
  }

  #buildRequest(): SubscribeRequest {
    checkText('channel', this.channel);
    checkText('scope', this.scope);
    const after = this.#position;
    return create(SubscribeRequestSchema, {
      channel: this.channel,
      scope: this.scope,
      start: after === undefined ? this.#start : afterPosition(after),
      ...(this.#join && { join: joinToProto(this.#join) }),
    });
  }

  /**
   * Checks a frame's sequence and advances the position. Returns undefined for a
   * duplicate.
   */
  #handleFrame(wireFrame: WireFrame): Frame | undefined {
    const frame = frameFromProto(wireFrame);
    if (!this.#reconnector.accepted) {
      throw this.#recordSequenceError('received a frame before Subscribed');
    }
    if (frame.ephemeral) {
      this.#sawEphemeral = true;
    } else {
      const last = this.#position ?? Position.zero;
      if (frame.position.epoch === last.epoch && frame.position.sequence <= last.sequence) {
        return undefined;
      }
      // The epoch may change without a gap notice as long as the sequence is contiguous.
      if (this.#expectsGap || frame.position.sequence !== last.sequence + 1n) {
        throw this.#recordSequenceError(`received frame ${frame.position} after ${last} without a gap notice`);
      }
      this.#position = frame.position;
      this.#sequenceErrors = 0;
    }
    this.#reconnector.markProgress();
    return frame;
  }

  *#handleNotice({ notice, resumeToken }: SubscribeResponse): Generator<Event, void, undefined> {
    switch (notice.case) {
      case 'subscribed':
        yield* this.#handleSubscribed(subscribedFromProto(notice.value), resumeToken);
        break;
      case 'caughtUp': {
        const position = positionFromProto(notice.value.position);
        this.#checkNotAhead(position);
        yield { type: 'caughtUp', position: this.#position ?? position };
        break;
      }
      case 'gap':
        yield this.#handleGap(gapFromProto(notice.value), resumeToken);
        break;
      case 'heartbeat':
        this.#checkNotAhead(positionFromProto(notice.value.position));
        break;
      case 'status':
        yield { type: 'status', listening: notice.value.listening };
        break;
      case 'closed': {
        const last = positionFromProto(notice.value.last);
        this.#checkNotAhead(last);
        // The token is past the close. A saved position stays before it, so that resuming
        // reports the close again.
        this.#position = last;
        yield { type: 'closed', last, sealed: notice.value.sealed };
        break;
      }
      case 'reconnect':
        this.#reconnector.requestDelay(notice.value.retryIn);
        break;
      default: // ignore notices added by newer servers
    }
  }

  *#handleSubscribed(subscribed: Subscribed, token: string): Generator<Event, void, undefined> {
    const reconnected = this.#reconnector.everAccepted;
    this.#reconnector.markAccepted();
    this.#sawEphemeral ||= subscribed.ephemeral;
    if (this.#position === undefined || subscribed.resumed) {
      this.#position = resumePosition(this.#position ?? subscribed.resumeAfter, token);
    } else {
      // The subscription keeps its position until the gap notice arrives. Otherwise a
      // disconnect before that notice would hide the gap from the application.
      this.#expectsGap = true;
    }
    yield { ...subscribed, resumeAfter: this.#position };
    if (reconnected && this.#sawEphemeral) {
      yield newEphemeralGap(subscribed, this.#position);
    }
  }

  #handleGap(gap: Gap, token: string): Gap {
    const requested = this.#position ?? gap.requested;
    if (gap.reason === 'EPHEMERAL_MAYBE_MISSED') {
      this.#sawEphemeral = true;
      return { ...gap, requested, resumeAfter: requested };
    }
    this.#expectsGap = false;
    this.#position = resumePosition(gap.resumeAfter, token);
    return { ...gap, requested, resumeAfter: this.#position };
  }

  /** Throws if the server's position is past the last frame received. */
  #checkNotAhead(position: Position): void {
    const last = this.#position ?? Position.zero;
    if (position.sequence > last.sequence) {
      throw this.#recordSequenceError(`server position ${position} is ahead of ${last}`);
    }
  }

  /** Counts a sequence error and returns the error that triggers a reconnect. */
  #recordSequenceError(message: string): FanfareError {
    this.#sequenceErrors++;
    return new FanfareError('DATA_LOSS', message);
  }
}

/** Returns a function that takes each event, and logs the interruptions that are not routine. */
export function interruptionLogger({ channel, scope }: { channel: string; scope: string }, call = 'subscribe to channel %j, scope %j'): (event: Event | undefined) => void {
  let subscribed = false;
  let failures = 0;
  return (event) => {
    if (event?.type === 'interrupted') {
      failures = subscribed ? Number(event.error instanceof IdleTimeoutError) : failures + 1;
      if (Number.isInteger(Math.log2(failures))) {
        console.warn(`fanfare: ${call} failed (attempt %d): %s; retrying in %d ms`,
          channel, scope, failures, event.error.message, Math.round(event.retryIn));
      }
    }
    subscribed = event?.type !== 'interrupted';
  };
}

/**
 * Returns where to resume after a response that leaves the subscription at `position`. The
 * response's token differs only before the first frame: notices report 0-0 for a closed
 * stream, whereas the token identifies the close. A token never skips a frame.
 */
function resumePosition(position: Position, token: string): Position {
  return position.sequence === 0n && token.endsWith('-0') ? Position.parse(token) : position;
}

/**
 * Returns the gap for ephemeral frames missed while reconnecting. The server reports only
 * frames missed during a call, so the client must create this gap itself.
 */
function newEphemeralGap(subscribed: Subscribed, position: Position): Gap {
  return {
    type: 'gap',
    reason: 'EPHEMERAL_MAYBE_MISSED',
    requested: position,
    oldest: subscribed.oldest,
    head: subscribed.head,
    resumeAfter: position,
  };
}

/** Copies a join, because each connection sends it, and the caller may reuse the object. */
export function copyJoin(join: SubscribeOptions['join']): SubscribeOptions['join'] {
  if (join || typeof join === 'string') { // the browser client joins with a string, which may be empty
    checkKeys('join', join, { name: true, info: true });
  }
  return join && { name: join.name, info: join.info };
}

function joinToProto({ name = '', info = '' }: NonNullable<SubscribeOptions['join']>): { name: string; info: string } {
  checkText('join.name', name);
  checkText('join.info', info);
  return { name, info };
}

function startToProto(start: Start): SubscribeRequest['start'] {
  if (start === 'oldest') {
    return { case: 'oldest', value: true };
  }
  if (start === 'live') {
    return { case: 'live', value: true };
  }
  const fields: { after?: Position | string; last?: number | bigint } = start;
  const after = typeof fields.after === 'string' ? Position.parse(fields.after) : fields.after;
  const hasOneField = Object.values(fields).filter((value) => value != null).length <= 1;
  if (hasOneField && fields.last != null) {
    return { case: 'last', value: BigInt(fields.last) };
  }
  if (hasOneField && typeof after?.epoch === 'bigint' && typeof after.sequence === 'bigint') {
    return afterPosition(after);
  }
  throw new TypeError("start must be 'oldest', 'live', { after: position } or { last: number }");
}

function afterPosition({ epoch, sequence }: Position): SubscribeRequest['start'] {
  return create(SubscribeRequestSchema, { start: { case: 'after', value: { epoch, sequence } } }).start;
}
