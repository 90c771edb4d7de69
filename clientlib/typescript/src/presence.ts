import { FanfareError } from './errors.js';
import { positionFromProto } from './events.js';
import type { GetPresenceResponse } from './gen/fanfare/v1/fanfare_pb.js';
import { isPermanent, sleep, type Backoff } from './retry.js';
import { onAbort } from './signals.js';
import { interruptionLogger, type SubscribeOptions, type Subscription } from './subscription.js';

/** A user who is present on a stream. */
export interface Member {
  /** 1 to 255 bytes without control characters. With authentication, it is the subject of the member's token. */
  readonly name: string;
  /** Up to 1,024 bytes without U+0000, often JSON. The member chooses it, so do not trust it. */
  readonly info: string;
}

/** A stream's members, and the difference from the previous update. All lists are sorted bytewise by name. */
export interface PresenceUpdate {
  /** The current members. */
  readonly members: readonly Member[];
  /** The new members. In the first update, every member has joined. */
  readonly joined: readonly Member[];
  /** The members whose info changed. */
  readonly updated: readonly Member[];
  /** The names of the members that left. */
  readonly left: readonly string[];
}

/** Options for {@link Client.watchPresence}. */
export type WatchPresenceOptions = Omit<SubscribeOptions, 'start'>;

/** The client functions that a watch depends on. */
export interface WatchDeps {
  load: (signal: AbortSignal) => Promise<GetPresenceResponse>;
  subscribe: (options: SubscribeOptions) => Subscription;
  backoff: Backoff;
  clientClosed: AbortSignal;
}

/** Info by name. */
type MemberMap = ReadonlyMap<string, string>;

export async function* watchPresence(options: WatchPresenceOptions, controller: AbortController, deps: WatchDeps): AsyncGenerator<PresenceUpdate, void, undefined> {
  const unregister = [options.signal, deps.clientClosed].map((signal) => onAbort(signal, () => controller.abort()));
  try {
    let previous: MemberMap | undefined;
    for await (const members of followMembers(options, deps, controller.signal)) {
      const update = updateSince(previous ?? new Map(), members);
      if (previous === undefined || update.joined.length + update.updated.length + update.left.length > 0) {
        yield update;
      }
      previous = members;
    }
  } finally {
    controller.abort();
    unregister.forEach((f) => f());
  }
}

/** Yields the members after each load and each change. Aborting the signal ends the subscription. */
async function* followMembers(options: WatchPresenceOptions, deps: WatchDeps, signal: AbortSignal): AsyncGenerator<MemberMap, void, undefined> {
  let changes: Subscription | undefined;
  // All watchers of a stream get the same gap, so the delay spreads out their reloads.
  for (; !signal.aborted; await sleep(deps.backoff.next(), signal)) {
    try {
      const snapshot = await deps.load(signal);
      const members: MemberMap = new Map(snapshot.members.map(({ name, info }) => [name, info]));
      yield members;
      // The old subscription stays open until now, so that a caller who has joined does not
      // leave during a slow reload.
      await changes?.close();
      const start = { after: positionFromProto(snapshot.position) };
      changes = deps.subscribe({ ...options, channel: `fanfare.presence.${options.channel}`, start, signal });
      yield* applyChanges(members, changes, deps.backoff);
    } catch (thrown) {
      if (signal.aborted) {
        return;
      }
      if (!(thrown instanceof FanfareError) || isPermanent(thrown, changes !== undefined)) {
        throw thrown;
      }
      console.warn('fanfare: presence watch on channel %j, scope %j: %s; retrying', options.channel, options.scope ?? '', thrown.message);
    }
  }
}

/** Yields the members after each change. Returns, without closing the subscription, if they must be reloaded. */
async function* applyChanges(members: MemberMap, changes: Subscription, backoff: Backoff): AsyncGenerator<MemberMap, void, undefined> {
  const log = interruptionLogger(changes);
  for (;;) {
    const { value: event } = await changes.next();
    log(event);
    switch (event?.type) {
      case 'frame':
        backoff.reset();
        members = applyChange(members, event.json());
        yield members;
        break;
      case 'gap':
      case 'closed':
      case undefined:
        return;
    }
  }
}

function applyChange(members: MemberMap, { joined, updated, left }: Omit<PresenceUpdate, 'members'>): MemberMap {
  const result = new Map(members);
  [...joined, ...updated].forEach(({ name, info }) => result.set(name, info));
  left.forEach((name) => result.delete(name));
  return result;
}

function updateSince(previous: MemberMap, current: MemberMap): PresenceUpdate {
  const members = [...current.keys()].sort(compareBytewise).map((name) => ({ name, info: current.get(name)! }));
  return {
    members,
    joined: members.filter(({ name }) => !previous.has(name)),
    updated: members.filter(({ name, info }) => previous.has(name) && previous.get(name) !== info),
    left: [...previous.keys()].filter((name) => !current.has(name)).sort(compareBytewise),
  };
}

// The default order compares UTF-16 code units, which differs from the server's order above U+FFFF.
function compareBytewise(a: string, b: string): number {
  return Buffer.compare(Buffer.from(a), Buffer.from(b));
}
