// The types that the modules share. The public ones are in ../fanfare.d.ts.

import type { ClientOptions, Frame, Stream } from '../fanfare.js';
import type { browser } from './env.js';
import type { FanfareError } from './errors.js';
import type { Follower } from './follower.js';
import type { Position } from './frame.js';
import type { PageMonitor } from './page.js';

declare global {
  /** The module's URL if a Fanfare server served it. The banner in build.js defines it. */
  const moduleURL: string | undefined;
}

export type Env = typeof browser;

/** The JSON data of an event; see docs/reference/http.md. */
export type EventBody = any;

/** A token, if the client uses tokens, and the state of its renewal. */
export interface Credential {
  token: string | undefined;
  /** The routes whose next call of signUrl has the argument `refresh`. */
  refresh: Set<Route>;
  /** Counts the client's credentials, from 1. */
  number: number;
  /** When it was requested, and when to renew it, by `Clock.now()`. */
  requestedAt: number;
  renewAt: number;
}

/** Why a page was not current; see docs/reference/http.md. */
export type Cause = 'closed' | 'silent' | 'token' | 'refused' | 'offline' | 'fetch';

/** One stream of a request, and the followers that share it. */
export interface Entry {
  stream: Stream;
  /** The start parameter, such as `{ after: '1-2' }`. */
  start: Record<string, string | number | undefined>;
  join: string | undefined;
  position: Position | undefined;
  followers: Follower[];
  answered: boolean;
  caughtUp: boolean;
  ended: boolean;
}

/** What differs between the requests for subscriptions and those for live maps. */
export interface Route {
  path: string;
  /** The events that concern one entry. Others, such as those added by newer servers, are ignored. */
  events: string[];
  /** True if a proxy or an embedded handler may lack the route, so that its failure must not stop the client. */
  optional?: boolean;
  /** True if the server sends no fanfare.subscribed. The first heartbeat then stands for it. */
  startsWithHeartbeat?: boolean;
  /** Returns the start of the error message for too many entries. */
  limit(maxEntries: number): string;
  /** Returns the part of the query that names one entry. */
  query(entry: { stream: Stream; join?: string }, index: number): string;
  /** Returns the argument of signUrl. */
  signRequest(entries: { stream: Stream; join?: string }[]): object;
  /** Returns the query parameters that no signature covers. */
  parameters(entries: Entry[]): string[];
  headers?(entries: Entry[]): Record<string, string>;
  /** Tells whether an event belongs to a stream. */
  matches(stream: Stream, body: EventBody): boolean;
  /** If set, connections do not overlap. It is called between closing one and sending the next request. */
  handOver?(entries: Entry[]): void;
}

/** The parts of a client that its links use. */
export interface LinkOwner {
  options: ClientOptions;
  /** Aborted when the client ends. */
  signal: AbortSignal;
  page(): PageMonitor;
  onStatus(): void;
  finish(error: FanfareError): void;
}

/** Provides the items of a LiveView. */
export interface Source {
  /** The name of the items in the state. */
  field: string;
  load(signal: AbortSignal): Promise<{ items: Map<string, any>; position: string }>;
  /** Returns false if the frame calls for a reload. */
  apply(items: Map<string, any>, frame: Frame): boolean;
  /** Tells whether to give up after a failed load. */
  isPermanent(error: any): boolean;
}

export interface ViewOptions {
  onchange?: (state: any) => void;
  signal?: AbortSignal;
}
