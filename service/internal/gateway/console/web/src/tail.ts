// The state of the view that shows a stream's frames as they arrive, like tail -f. The buffer
// of frames is bounded, and rendering is throttled.
import { batch, effect, signal, untracked } from '@preact/signals';
import { token, promptForToken } from './api';
import {
  loadFanfare,
  type Client,
  type Frame,
  type SubscribeOptions,
  type Subscription,
  type SubscriptionStatus,
} from './fanfare-module';
import type { StreamName } from './protocol';

/** Buffer limits. The oldest items are dropped first. */
const maxItems = 300;
const maxBytes = 8 << 20;
/** An estimate of the memory that an item uses in addition to its payload. */
const itemOverheadBytes = 1000;
/** The minimum time between renders, in milliseconds. */
const renderInterval = 200;
/** The number of recent frames to load initially. */
const initialFrames = 50;

interface ItemBase {
  key: number;
  bytes: number;
}

export interface FrameItem extends ItemBase {
  kind: 'frame';
  frame: Frame;
  payload: Uint8Array;
}

export interface Note extends ItemBase {
  kind: 'note' | 'gap' | 'error';
  text: string;
  at: Date;
}

export type Item = FrameItem | Note;

type Start = Pick<SubscribeOptions, 'after' | 'last' | 'from'>;

export class Tail {
  /** The rendered items, newest first. */
  readonly renderedItems = signal<readonly Item[]>([]);
  /** The number of frames received while paused. */
  readonly pendingCount = signal(0);
  readonly paused = signal(false);
  readonly status = signal<SubscriptionStatus>({ state: 'connecting', listening: true });
  /** The total number of frames rendered. */
  readonly renderedCount = signal(0);

  private items: Item[] = [];
  private bytes = 0;
  private nextKey = 0;
  private receivedCount = 0;
  private renderTimer = 0;
  private client: Client | undefined;
  private subscription: Subscription | undefined;
  /** Incremented by open() and unsubscribe(), so that an unfinished open() can tell that it is obsolete. */
  private generation = 0;
  /** Where the latest subscription started. Used to resubscribe if no position was received. */
  private start: Start = { last: initialFrames };
  /** If the subscription ended because the stream was sealed, the stream's epoch at that time. */
  private sealedEpoch: string | undefined;

  constructor(private readonly name: StreamName) {}

  /** Subscribes, and resubscribes whenever the auth token changes. Returns an unsubscribe function. */
  watch(): () => void {
    const dispose = effect(() => {
      void token.value; // reading the signal makes the effect run again when the token changes
      untracked(() => {
        const after = this.subscription?.position;
        this.unsubscribe();
        void this.open(after ? { after } : this.start);
      });
    });
    return () => {
      dispose();
      this.unsubscribe();
      clearTimeout(this.renderTimer);
    };
  }

  /**
   * Subscribes again if a sealed stream has been replaced by a new stream with the same
   * name. That is the case if `epoch`, the stream's current epoch, differs from
   * sealedEpoch.
   */
  resubscribeIfRecreated(epoch: string | undefined) {
    if (epoch && this.sealedEpoch && epoch !== this.sealedEpoch) {
      this.unsubscribe();
      void this.open({ last: initialFrames });
    }
  }

  pause() {
    this.paused.value = true;
  }

  resume() {
    this.paused.value = false;
    this.render();
  }

  clear() {
    this.items = [];
    this.bytes = 0;
    this.resume();
  }

  private unsubscribe() {
    this.generation++;
    this.client?.close();
    this.subscription = undefined;
  }

  private async open(start: Start) {
    this.start = start;
    this.sealedEpoch = undefined;
    const generation = ++this.generation;
    try {
      const fanfare = await loadFanfare();
      if (generation === this.generation) {
        this.client = new fanfare.Client(token.value === '' ? {} : { token: () => token.value });
        this.subscription = this.client.subscribe(this.name, { ...start, ...this.options() });
      }
    } catch {
      this.addNote('error', 'Could not load fanfare.js. Reload the page.');
    }
  }

  private options(): SubscribeOptions {
    return {
      onsubscribed: ({ trimmed, resumed }) => {
        if (trimmed && !resumed) {
          this.addNote('note', 'The first frames of this stream were trimmed and can no longer be replayed.');
        }
      },
      onframe: (frame) => {
        const payload = frame.payload;
        this.receivedCount++;
        this.add({ kind: 'frame', frame, payload, bytes: payload.length + itemOverheadBytes, key: this.nextKey++ });
      },
      ongap: (gap) =>
        gap.reason === 'EPHEMERAL_MAYBE_MISSED'
          ? this.addNote('gap', 'Ephemeral frames may have been missed here.')
          : this.addNote('gap', `Frames are missing between ${gap.requested} and ${gap.resumeAfter}: ${gap.reason}.`),
      onclosed: ({ last, sealed }) => {
        if (sealed) {
          this.sealedEpoch = last?.split('-')[0];
          this.addNote('note', `The stream was sealed after ${last ?? 'its last frame'}.`);
          return;
        }
        this.addNote('note', `The stream was closed after ${last ?? 'its last frame'}. Waiting for it to reopen.`);
        // Closing ends the subscription, so start a new one that waits for the stream to reopen.
        this.unsubscribe();
        void this.open({ from: 'live' });
      },
      onstatus: (status) => {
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
        if (error.status === 401) {
          promptForToken();
        }
      },
    };
  }

  private addNote(kind: Note['kind'], text: string) {
    this.add({ kind, text, at: new Date(), bytes: itemOverheadBytes, key: this.nextKey++ });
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
