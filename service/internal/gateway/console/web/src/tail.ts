// The state of the view that shows a stream's frames as they arrive, like tail -f. The buffer
// of frames is bounded, and rendering is throttled.
import { batch, signal } from '@preact/signals';
import { failureMessage, withTimeout } from './api';
import { loadFanfare, type Client, type Frame, type SubscribeOptions, type SubscriptionStatus } from './fanfare-module';
import { framesBefore, positionAfterClose } from './history';
import { epochOf, type Position, type StreamName } from './protocol';
import { rejectToken, token } from './session';

/** Buffer limits. The oldest items are dropped first. */
const maxItems = 300;
const maxBytes = 8 << 20;
/** An estimate of the memory that an item uses in addition to its payload. */
const itemOverheadBytes = 1000;
/** The minimum time between renders, in milliseconds. */
const renderInterval = 200;
/** The number of recent frames to load initially. */
const initialFrames = 50;
/** The wait before another attempt to subscribe, in milliseconds. */
const retryDelay = 2000;

interface ItemBase {
  key: number;
  bytes: number;
}

export interface FrameItem extends ItemBase {
  kind: 'frame';
  frame: Pick<Frame, 'position' | 'created' | 'contentType' | 'eventType' | 'headers'>;
  payload: Uint8Array;
}

export interface Note extends ItemBase {
  kind: 'note' | 'gap' | 'error';
  text: string;
  at: Date;
  /** True if the frames before this note are no longer in the stream. */
  endsHistory: boolean;
}

export type Item = FrameItem | Note;

type Start = Pick<SubscribeOptions, 'after' | 'last'>;

export class Tail {
  /** The rendered items, newest first. */
  readonly renderedItems = signal<readonly Item[]>([]);
  /** The number of frames received while paused. */
  readonly pendingCount = signal(0);
  readonly paused = signal(false);
  readonly status = signal<SubscriptionStatus>({ state: 'connecting', listening: true });
  /** The total number of frames rendered. */
  readonly renderedCount = signal(0);
  readonly olderFrames = signal({ loading: false, error: '' });

  private items: Item[] = [];
  private bytes = 0;
  private nextKey = 0;
  private receivedCount = 0;
  private renderTimer = 0;
  private client: Client | undefined;
  private readonly token = token.peek();
  private stopped = false;
  /** If the subscription ended because the stream was sealed, the stream's last position. */
  private sealedAt: Position | undefined;

  constructor(private readonly name: StreamName) {}

  /** Subscribes, and returns a function that unsubscribes for good. */
  watch(): () => void {
    void this.open(async () => ({ last: initialFrames }));
    return () => {
      this.stopped = true;
      this.client?.close();
      clearTimeout(this.renderTimer);
    };
  }

  /** Subscribes again if `head` shows that a sealed stream has since been closed or replaced. */
  resubscribeIfRecreated(head: Position | undefined) {
    if (head && this.sealedAt && epochOf(head) !== epochOf(this.sealedAt)) {
      this.followAfterClose(this.sealedAt);
      this.sealedAt = undefined;
    }
  }

  /** The oldest durable frame that is rendered, unless the stream has been replaced since. */
  get oldestPosition(): Position | undefined {
    const items = this.renderedItems.value;
    const index = items.findLastIndex((item) => item.kind === 'frame' && item.frame.position);
    const replaced = items.slice(0, index).some((item) => item.kind !== 'frame' && item.endsHistory);
    return replaced ? undefined : (items[index] as FrameItem | undefined)?.frame.position;
  }

  /** Adds older frames to the rendered items. That pauses the tail, because resuming discards them. */
  async loadOlder() {
    const position = this.oldestPosition;
    if (!position || this.olderFrames.value.loading) {
      return;
    }
    this.pause();
    const shown = this.renderedItems.value;
    this.olderFrames.value = { loading: true, error: '' };
    let error = '';
    try {
      const frames = await withTimeout((signal) => framesBefore(this.name, position, signal));
      if (this.renderedItems.value === shown) {
        this.renderedItems.value = [...shown, ...frames.map((frame) => this.frameItem(frame, frame.payload))];
      }
    } catch (err) {
      error = failureMessage('load older frames', err);
    }
    this.olderFrames.value = { loading: false, error };
  }

  pause() {
    this.paused.value = true;
  }

  resume() {
    this.paused.value = false;
    this.olderFrames.value = { ...this.olderFrames.value, error: '' };
    this.render();
  }

  clear() {
    this.items = [];
    this.bytes = 0;
    this.resume();
  }

  /** Subscribes where `findStart` says, and keeps trying until that succeeds. */
  private async open(findStart: (signal: AbortSignal) => Promise<Start>) {
    this.status.value = { ...this.status.value, state: 'connecting' };
    while (!this.stopped) {
      try {
        const [fanfare, start] = await Promise.all([loadFanfare(), withTimeout(findStart)]);
        if (!this.stopped) {
          this.client ??= new fanfare.Client(this.token === '' ? {} : { token: () => this.token });
          this.client.subscribe(this.name, { ...start, ...this.options() });
        }
        return;
      } catch {
        this.status.value = { ...this.status.value, state: 'waiting' };
        await new Promise((resolve) => setTimeout(resolve, retryDelay));
      }
    }
  }

  private followAfterClose(last: Position) {
    void this.open(async (signal) => ({ after: await positionAfterClose(this.name, last, signal) }));
  }

  private options(): SubscribeOptions {
    return {
      onframe: (frame) => {
        this.receivedCount++;
        this.add(this.frameItem(frame, frame.payload));
      },
      ongap: ({ reason, requested, resumeAfter }) => {
        if (reason === 'EPHEMERAL_MAYBE_MISSED') {
          this.addNote('gap', 'Ephemeral frames may have been missed here.');
        } else if (reason === 'TRIMMED') {
          this.addNote('gap', `The frames after ${requested}, up to ${resumeAfter}, were trimmed.`, true);
        } else {
          const cause = 'The stream was reopened or removed, or the database lost commits.';
          this.addNote('gap', `${cause} Frames after ${requested} may be missing (${reason}).`, true);
        }
      },
      onclosed: ({ last, sealed }) => {
        if (sealed) {
          this.sealedAt = last;
          this.addNote('note', `The stream was sealed after ${last}.`);
        } else {
          this.addNote('note', `The stream was closed after ${last}.`, true);
          this.followAfterClose(last); // closing has ended the subscription
        }
      },
      onstatus: (status) => {
        if (status.state === 'ended' && !status.error && !this.sealedAt) {
          return; // another subscription follows
        }
        if (status.listening !== this.status.value.listening) {
          this.addNote(
            'note',
            status.listening
              ? 'The server regained access to its database.'
              : 'The server lost access to its database. New frames are delayed.',
          );
        }
        this.status.value = status;
      },
      onerror: (error) => {
        this.addNote('error', error.message);
        if (error.status === 401 && this.token === token.peek()) {
          rejectToken(error.message);
        }
      },
    };
  }

  private frameItem(frame: FrameItem['frame'], payload: Uint8Array): FrameItem {
    return { kind: 'frame', frame, payload, bytes: payload.length + itemOverheadBytes, key: this.nextKey++ };
  }

  private addNote(kind: Note['kind'], text: string, endsHistory = false) {
    this.add({ kind, text, endsHistory, at: new Date(), bytes: itemOverheadBytes, key: this.nextKey++ });
  }

  private add(item: Item) {
    this.items.unshift(item);
    this.bytes += item.bytes;
    while (this.items.length > maxItems || (this.bytes > maxBytes && this.items.length > 1)) {
      this.bytes -= this.items.pop()!.bytes;
    }
    if (this.renderTimer === 0) {
      this.renderTimer = window.setTimeout(() => this.render(), renderInterval);
    }
  }

  private render() {
    clearTimeout(this.renderTimer);
    this.renderTimer = 0;
    if (this.paused.value) {
      this.pendingCount.value = this.receivedCount - this.renderedCount.value;
      return;
    }
    batch(() => {
      this.renderedCount.value = this.receivedCount;
      this.pendingCount.value = 0;
      this.renderedItems.value = [...this.items];
    });
  }
}
