// The types that the modules share. The public ones are in ../fanfare.d.ts.

import type { Frame, Stream } from '../fanfare.js';
import type { browser } from './env.js';
import type { Position } from './frame.js';
import type { Subscriber } from './subscriber.js';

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
  /** The `refresh` argument for the next call of signUrl. */
  refresh: boolean;
  /** Counts the client's credentials, from 1. */
  number: number;
  /** When to renew, by `Clock.now()`. */
  renewAt: number;
}

/** One stream of a request, and the subscribers that share it. */
export interface Entry {
  stream: Stream;
  /** The start parameter, such as `{ after: '1-2' }`. */
  start: Record<string, string | number | undefined>;
  join: string | undefined;
  position: Position | undefined;
  subscribers: Subscriber[];
  answered: boolean;
  caughtUp: boolean;
  ended: boolean;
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
