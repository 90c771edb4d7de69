import { notify, onAbort } from './async.js';
import { errorFromEvent, FanfareError } from './errors.js';
import { Follower } from './follower.js';
import { Frame, Position } from './frame.js';
import { checkSubscribeOptions, findInvalidField, startParams, toStream } from './options.js';
import { statuses } from './status.js';

/** @import { StreamName, SubscribeOptions, Subscription, SubscriptionStatus } from '../fanfare.js' */
/** @import { Entry, Env, EventBody } from './types.js' */

// A subscription fails after this many consecutive skipped frames or malformed events.
const maxProtocolErrors = 5;

/**
 * The pages that have been warned of a scope that looks like a pattern.
 * @type {WeakSet<Env>}
 */
const warnedOfPattern = new WeakSet();

/** The state of one subscription, which outlasts connections. Applications see only `handle`. */
export class Subscriber extends Follower {
  /** True if ephemeral frames may have been missed and that has not been reported. */
  ephemeralGapDue = false;
  /** @type {Subscription} */
  handle;
  #env;
  #options;
  #initialStart;
  #caughtUp = false;
  // True while a replacement connection repeats frames that its predecessor has delivered.
  #repeating = false;
  #carriesEphemeral = false;
  /**
   * Counts how often each entry has delivered each ephemeral frame during an overlap. A batch
   * can contain equal frames.
   * @type {Map<string, Map<Entry, number>>}
   */
  #overlapFrames = new Map();
  // True from a replacement until ephemeral frames of two batches have arrived on both connections.
  // These frames have no sequence numbers, so nothing else shows that none is still in flight.
  // One batch is not enough, because the new connection may have started between its equal frames.
  #overlapUnconfirmed = false;
  /**
   * The creation time of the first such batch.
   * @type {string | undefined}
   */
  #firstSharedBatch;
  /**
   * The values of #overlapFrames that expectRepeats has noted.
   * @type {Map<Entry, number>[]}
   */
  #expectedRepeats = [];
  #protocolErrors = 0;
  #stopListening;

  /**
   * @param {Env} env
   * @param {StreamName} stream
   * @param {SubscribeOptions} options
   * @param {() => void} onChange
   */
  constructor(env, stream, options, onChange) {
    checkSubscribeOptions(options);
    super(env, toStream(stream), onChange, (status) => this.#reportStatus(status));
    this.#env = env;
    this.#options = options;
    this.waitForCapacity = Boolean(options.waitForCapacity);
    this.#initialStart = startParams(options);
    this.join = options.join;
    this.member = options.join === undefined ? undefined : options.member;
    this.invalid = findInvalidField(this);
    this.position = options.after ? Position.parse(options.after) : undefined;
    const subscriber = this;
    this.handle = {
      get position() {
        return subscriber.position?.text;
      },
      get status() {
        return subscriber.status;
      },
      close: () => this.end(),
    };
    if (options.signal?.aborted) {
      this.ended = true;
    } else {
      this.#stopListening = onAbort([options.signal], () => this.end());
    }
  }

  /** The start parameter for the next connection. */
  get start() {
    return this.position ? { after: this.position.text } : this.#initialStart;
  }

  // The position, which is known once the server has acknowledged the subscription.
  get #reached() {
    return /** @type {Position} */ (this.position);
  }

  /** Records that delivery has been interrupted. */
  detach() {
    this.ephemeralGapDue ||= Boolean(this.entry);
    this.#caughtUp = false;
    super.detach();
  }

  /**
   * Notes the ephemeral frames that only the replacement has delivered so far. Returns true if the
   * old connection must still deliver them to show that it is not lagging.
   */
  expectRepeats() {
    const { entry } = this;
    this.#expectedRepeats = [...this.#overlapFrames.values()].filter((counts) => entry && counts.has(entry));
    return this.#overlapUnconfirmed && this.#lacksRepeats;
  }

  get #lacksRepeats() {
    return this.#expectedRepeats.some((counts) => counts.size === 1);
  }

  /**
   * Records that a replaced connection delivers no more frames. A gap needs a sign of trouble, or
   * else a page that changes its streams after a gap would cause the next one.
   * @param {boolean} suspect whether that connection has failed, gone silent or been cut short
   */
  endOverlap(suspect) {
    this.ephemeralGapDue ||= this.#overlapUnconfirmed && (suspect || this.#lacksRepeats);
    this.#overlapUnconfirmed = false;
    this.#expectedRepeats = [];
    this.#reportEphemeralGap();
  }

  /** @param {SubscriptionStatus} status */
  #reportStatus(status) {
    const { state, error } = status;
    if (state === 'ended') {
      this.#stopListening?.();
    }
    notify(this.#env, this.#options.onstatus, status, this.handle);
    if (state === 'ended' && error) {
      notify(this.#env, this.#options.onerror, error, this.handle);
      if (!this.#options.onerror && !this.#options.onstatus) {
        this.#env.warn('fanfare: subscription failed:', this.stream, error);
      }
    }
  }

  /**
   * Handles an event. `overlap` is true while the client has two connections.
   * @param {Entry} entry
   * @param {string} type
   * @param {EventBody} body
   * @param {boolean} overlap
   */
  receive(entry, type, body, overlap) {
    if (this.ended) {
      return;
    }
    try {
      if (type === 'fanfare.error') {
        this.#handleError(errorFromEvent(body));
      } else if (type === 'fanfare.subscribed') {
        this.#attach(entry, body);
      } else if (this.entry && body.ephemeral) {
        this.#handleEphemeral(entry, body, overlap);
      } else if (this.entry) {
        this.#handleEvent(type, body);
      }
    } catch (error) {
      if (++this.#protocolErrors < maxProtocolErrors) {
        this.retry(FanfareError.from(error));
      } else {
        this.end(FanfareError.from(error));
      }
    }
  }

  /**
   * @param {Entry} entry
   * @param {EventBody} body
   */
  #attach(entry, { position: text, resumed, trimmed, ephemeral }) {
    const [start, seamless] = [Position.parse(text), Boolean(this.entry)];
    // The start may change the epoch of a known position. It never advances the sequence,
    // because that could hide a skipped frame.
    if (!this.position || (resumed && start.sequence === this.position.sequence)) {
      this.position = start;
    }
    this.attach(entry);
    this.#overlapUnconfirmed = seamless;
    this.#firstSharedBatch = undefined;
    this.#carriesEphemeral ||= Boolean(ephemeral);
    this.#repeating = entry.position !== undefined && entry.position.sequence < this.position.sequence;
    this.setStatus(statuses.open);
    if (!seamless) {
      this.#emit('onsubscribed', { stream: this.stream, resumed, trimmed });
    }
  }

  /**
   * @param {string} type
   * @param {EventBody} body
   */
  #handleEvent(type, body) {
    switch (type) {
      case 'message':
        this.#handleFrame(body);
        break;
      case 'fanfare.gap':
        this.#handleGap(body);
        break;
      case 'fanfare.caught_up':
        this.#checkNotAhead(type, body.position);
        this.#handleCaughtUp();
        break;
      case 'fanfare.status':
        this.setStatus(body.listening ? statuses.open : statuses.notListening);
        break;
      case 'fanfare.closed':
        this.#checkNotAhead(type, body.last);
        this.endOverlap(true);
        this.position = Position.parse(body.last);
        this.#emit('onclosed', { stream: this.stream, last: body.last, sealed: Boolean(body.sealed) });
        this.end();
        break;
    }
  }

  /** @param {EventBody} body */
  #handleFrame(body) {
    const [position, previous] = [Position.parse(body.position), this.#reached];
    // The epoch may change after a database restart, but the sequence stays contiguous. If
    // the repeats end in another epoch than the originals did, the history has changed.
    this.#repeating &&= position.sequence < previous.sequence;
    if (this.#repeating || (position.sequence <= previous.sequence && position.epoch === previous.epoch)) {
      return;
    }
    if (position.sequence !== previous.sequence + 1n) {
      throw new FanfareError(`received frame ${position} after ${previous} without a gap notice`);
    }
    if (this.#lacksRepeats) {
      this.endOverlap(true); // the page may close its subscription at this frame, and miss a later gap
    }
    this.position = position;
    this.#protocolErrors = 0;
    this.#emit('onframe', new Frame(body));
  }

  /**
   * @param {Entry} entry
   * @param {EventBody} body
   * @param {boolean} overlap
   */
  #handleEphemeral(entry, body, overlap) {
    this.#carriesEphemeral = true;
    // A repeat may arrive just after the overlap, so the frames are kept until a new one does.
    if ((overlap || this.#overlapFrames.size > 0) && this.#recordEphemeral(entry, body)) {
      return;
    }
    if (!overlap) {
      this.#overlapFrames.clear();
    }
    this.#reportEphemeralGap();
    this.#emit('onframe', new Frame(body));
  }

  /**
   * Counts an ephemeral frame, and returns true if another connection has already delivered it.
   * @param {Entry} entry
   * @param {EventBody} body
   */
  #recordEphemeral(entry, body) {
    const key = JSON.stringify({ ...body, index: undefined });
    const counts = this.#overlapFrames.get(key) ?? new Map();
    const count = (counts.get(entry) ?? 0) + 1;
    const [other] = [...counts].find(([, n]) => n >= count) ?? [];
    this.#overlapFrames.set(key, counts.set(entry, count));
    if (other && (this.entry === entry || this.entry === other)) {
      this.#firstSharedBatch ??= body.created;
      this.#overlapUnconfirmed &&= body.created === this.#firstSharedBatch;
    }
    return Boolean(other);
  }

  /** @param {EventBody} body */
  #handleGap({ reason, requested, oldest, head, resume_after: resumeAfter }) {
    const gap = { stream: this.stream, reason, requested, oldest: BigInt(oldest), head, resumeAfter };
    if (reason === 'EPHEMERAL_MAYBE_MISSED') {
      this.ephemeralGapDue = false;
      this.#emit('ongap', gap);
      return;
    }
    const [position, previous] = [Position.parse(resumeAfter), this.#reached];
    if (this.#repeating && reason !== 'TRIMMED') {
      throw new FanfareError(`received a gap at ${requested} after frame ${previous}`);
    }
    if (this.#repeating && position.sequence <= previous.sequence) {
      this.#repeating = position.sequence < previous.sequence;
      return; // the trimmed frames have been delivered
    }
    this.position = position;
    this.#repeating = false;
    this.#caughtUp = false;
    this.#emit('ongap', gap);
  }

  #handleCaughtUp() {
    this.backoff.reset();
    this.#warnOfPattern();
    this.#reportEphemeralGap();
    if (!this.#caughtUp) {
      this.#caughtUp = true;
      this.#emit('oncaughtup', { stream: this.stream, position: this.#reached.text });
    }
  }

  // A token's patterns look like scopes, but a subscription takes the "*" literally and stays silent.
  #warnOfPattern() {
    const { channel, scope } = this.stream;
    if (scope.endsWith('*') && this.#reached.sequence === 0n && !warnedOfPattern.has(this.#env)) {
      warnedOfPattern.add(this.#env);
      const prefix = JSON.stringify({ channel, prefix: scope.slice(0, -1) });
      this.#env.warn(
        `fanfare: the scope ${JSON.stringify(scope)} has no frames, and "*" is not a wildcard in a subscription; for the newest frame of every stream under a prefix, use a live map: liveMap(${prefix})`,
      );
    }
  }

  // Reports an interruption that the server has not reported; see resumeHeaders.
  #reportEphemeralGap() {
    if (this.ephemeralGapDue && this.#carriesEphemeral) {
      const { text } = this.#reached;
      this.#handleGap({ reason: 'EPHEMERAL_MAYBE_MISSED', requested: text, oldest: 0, head: text, resume_after: text });
    }
  }

  /**
   * @param {string} type
   * @param {string} text
   */
  #checkNotAhead(type, text) {
    if (Position.parse(text).sequence > this.#reached.sequence) {
      throw new FanfareError(`${type} position ${text} is ahead of ${this.position}`);
    }
  }

  /** @param {FanfareError} error */
  #handleError(error) {
    if (error.status) {
      this.end(error);
    } else {
      this.retry(error);
    }
  }

  /**
   * @template {keyof SubscribeOptions & `on${string}`} Name
   * @param {Name} name
   * @param {Parameters<Required<SubscribeOptions>[Name]>[0]} event
   */
  #emit(name, event) {
    if (!this.ended) {
      notify(this.#env, /** @type {(...args: unknown[]) => void} */ (this.#options[name]), event, this.handle);
    }
  }
}
