import { create } from '@bufbuild/protobuf';

import { checkText, toFanfareError, type FanfareError } from './errors.js';
import { frameFromProto, type DurableFrame } from './events.js';
import { WatchRequestSchema, type WatchChange, type WatchRequest, type WatchResponse } from './gen/fanfare/v1/fanfare_pb.js';
import { Reconnector, type ReconnectDeps } from './reconnect.js';
import { sleep } from './retry.js';
import { onAbort } from './signals.js';
import { interruptionLogger } from './subscription.js';

/** Options for {@link Client.watch}. */
export interface WatchOptions {
  /** The streams' channel. */
  channel: string;
  /** The start of their scopes. No character is special, not even `*`. Empty selects the whole channel. */
  prefix: string;
  /** Ends the watch when it is aborted. */
  signal?: AbortSignal | undefined;
}

/** The newest stored frame of one stream. */
export interface MapEntry extends DurableFrame {
  /** The stream's whole scope, including the prefix. */
  readonly scope: string;
  /**
   * Changes when the stream is reopened, which restarts its sequence numbers. Unlike the position's
   * epoch, it survives a restart of the database. While it stays the same, the difference between two
   * sequence numbers counts the frames in between, such as unread messages.
   */
  readonly streamEpoch: bigint;
}

/** A live map, and the difference from the previous update. */
export interface MapUpdate {
  /** The current map, by scope. The next update reuses it, so copy it to keep it. */
  readonly entries: ReadonlyMap<string, MapEntry>;
  /** The scopes that are new or have another frame, in no particular order. In the first update, every scope has changed. */
  readonly changed: readonly string[];
  /** The scopes that are gone. */
  readonly removed: readonly string[];
  /** False while the map may be out of date, because the watch is reconnecting or the server cannot reach its database. */
  readonly live: boolean;
}

/** The client functions that a watch depends on. */
export interface LiveMapDeps extends ReconnectDeps {
  open: (request: WatchRequest, signal: AbortSignal) => AsyncIterable<WatchResponse>;
  clientClosed: AbortSignal;
}

/** Changes by scope, with undefined for a removal. */
type Changes = Map<string, MapEntry | undefined>;

/** Merges changes until the application takes them, so that a slow loop skips frames instead of lagging. */
class LiveMap {
  live = false;
  #wasLive = false;
  readonly #entries = new Map<string, MapEntry>();
  readonly #pending: Changes = new Map();

  apply(changes: Changes): void {
    for (const [scope, entry] of changes) {
      if (entry === undefined && !this.#entries.has(scope)) {
        this.#pending.delete(scope);
      } else {
        this.#pending.set(scope, entry);
      }
    }
  }

  replace(set: Changes): void {
    this.#pending.clear();
    this.#entries.forEach((_, scope) => this.#pending.set(scope, undefined));
    this.apply(set);
  }

  /** Returns the next update, or undefined if nothing has changed. */
  take(): MapUpdate | undefined {
    const changed: string[] = [];
    const removed: string[] = [];
    for (const [scope, entry] of this.#pending) {
      if (entry === undefined) {
        this.#entries.delete(scope);
        removed.push(scope);
      } else if (!this.#entries.get(scope)?.position.equals(entry.position)) {
        this.#entries.set(scope, entry);
        changed.push(scope);
      }
    }
    const differs = changed.length + removed.length > 0 || this.live !== this.#wasLive;
    this.#pending.clear();
    this.#wasLive = this.live;
    return differs ? { entries: this.#entries, changed, removed, live: this.live } : undefined;
  }
}

/** Implements {@link Client.watch}. Aborting the controller ends it. */
export async function* watch(options: WatchOptions, controller: AbortController, deps: LiveMapDeps): AsyncGenerator<MapUpdate, void, undefined> {
  const { signal } = controller;
  const map = new LiveMap();
  let wake = (): void => {};
  let failure: unknown;
  const unregister = [options.signal, deps.clientClosed].map((other) => onAbort(other, () => controller.abort()));
  onAbort(signal, () => {
    unregister.forEach((f) => f());
    wake();
  });
  follow(options, deps, signal, map, () => wake()).catch((thrown: unknown) => {
    failure = thrown;
    controller.abort();
  });
  try {
    while (!signal.aborted) {
      const update = map.take();
      if (update === undefined) {
        await new Promise<void>((resolve) => (wake = resolve));
      } else {
        yield update;
      }
    }
    if (failure !== undefined) {
      throw failure;
    }
  } finally {
    controller.abort();
  }
}

/** Applies the responses of one call after another, until the signal aborts or a failure is permanent. */
async function follow({ channel, prefix }: WatchOptions, deps: LiveMapDeps, signal: AbortSignal, map: LiveMap, wake: () => void): Promise<void> {
  checkText('channel', channel);
  checkText('prefix', prefix);
  const request = create(WatchRequestSchema, { channel, scopePrefix: prefix });
  const reconnector = new Reconnector(deps);
  const log = interruptionLogger({ channel, scope: prefix }, 'watch of channel %j, prefix %j');
  while (!signal.aborted) {
    let failure: FanfareError | undefined;
    try {
      const received: Changes = new Map();
      for await (const { changes, notice } of deps.open(request, signal)) {
        changes.forEach((change) => received.set(change.scope, entryFromProto(change)));
        if (notice.case === 'reconnect') {
          reconnector.requestDelay(notice.value.retryIn);
        }
        if (reconnector.accepted) {
          if (received.size > 0) { // every call sends a set, so only a later change is progress
            reconnector.markProgress();
          }
          map.apply(received);
          map.live = notice.case === 'status' ? notice.value.listening : map.live;
        } else if (notice.case === 'synced') {
          reconnector.markAccepted();
          log({ type: 'status', listening: true });
          map.replace(received);
          map.live = true;
        } else {
          continue;
        }
        received.clear();
        wake();
      }
    } catch (thrown) {
      failure = toFanfareError(thrown);
    }
    if (!signal.aborted) {
      const interrupted = reconnector.handleEnd(failure);
      log(interrupted);
      map.live = false;
      wake();
      await sleep(interrupted.retryIn, signal);
    }
  }
}

function entryFromProto({ frame, scope, streamEpoch }: WatchChange): MapEntry | undefined {
  // An entry can stay for days, so its payload must not keep the whole message in memory.
  return frame && Object.assign(frameFromProto(frame) as DurableFrame, { payload: frame.payload.slice(), scope, streamEpoch });
}
