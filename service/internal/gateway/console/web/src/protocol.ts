// The parts of the JSON API that the console uses. 64-bit integers are strings, and
// zero-valued fields may be absent.
import { ApiError, get, post } from './api';
import { payloadBytes, type EncodedPayload } from './payload';

/** A position in the form EPOCH-SEQUENCE. */
export type Position = string;

export interface StreamName {
  channel: string;
  scope: string;
}

export interface Stream {
  channel: string;
  scope?: string;
  /** The newest position. */
  head: Position;
  /** The oldest sequence number available for replay. */
  oldest?: string;
  closed?: boolean;
  sealed?: boolean;
  subscribers?: number;
  created?: string;
  updated?: string;
  /** The number of durable frames not yet sent to the slowest subscriber. */
  behind?: string;
}

export interface Health {
  status: string;
  since: string;
  reasons: string[];
  draining: boolean;
  warnings: { reason: string; message: string }[];
  /** How the server learns of new frames (such as LISTEN). Unrelated to the channel of a stream. */
  channel: {
    kind: string;
    listening: boolean;
    since: string;
    /** The frames, closes and seals of all replicas and SQL. Absent without a LISTEN connection. */
    announcements?: number;
  };
  store: { available: boolean; since: string };
  /** Statistics of the server component that delivers frames to subscribers. */
  hub: {
    streams: number;
    subscribers: number;
    /** Memory used to cache recent frames. */
    tail_bytes: number;
    /** Memory used by frames read from the database for replay. */
    page_bytes: number;
    frames: number;
    ephemeral: number;
    slow_subscribers: number;
  };
  published: number;
  version?: string;
  instance?: string;
  started: string;
  now: string;
}

export interface FrameInput {
  channel: string;
  scope: string;
  payload_base64: string;
  content_type?: string;
  event_type?: string;
  idempotency_key?: string;
  headers?: Record<string, string>;
  ephemeral?: boolean;
  seal?: boolean;
}

export interface Published {
  position?: Position;
  duplicate?: boolean;
}

export interface Page {
  streams: Stream[];
  /** The token for the next page, or empty on the last page. */
  next: string;
}

/** The server's limit on page_size. */
export const maxPageSize = 1000;

export async function listStreams(
  query: { channel: string; search: string; order: string; size: number; token: string },
  signal: AbortSignal,
): Promise<Page> {
  const response = await get<{ streams?: Stream[]; next_page_token?: string }>(
    'v1/streams',
    {
      channel: query.channel,
      search: query.search,
      order: query.order,
      page_size: query.size,
      page_token: query.token,
    },
    signal,
  );
  return { streams: response.streams ?? [], next: response.next_page_token ?? '' };
}

/** Returns null if the stream does not exist. */
export async function getStream(name: StreamName, signal: AbortSignal): Promise<Stream | null> {
  try {
    return (await get<{ stream: Stream }>('v1/streams/get', { ...name }, signal)).stream;
  } catch (err) {
    if (err instanceof ApiError && err.reason === 'STREAM_NOT_FOUND') {
      return null;
    }
    throw err;
  }
}

/** A durable frame, with the same fields as in fanfare.js. */
export interface StoredFrame {
  position: Position;
  payload: Uint8Array;
  contentType: string;
  eventType: string;
  headers: Record<string, string>;
  created: Date;
}

interface EncodedFrame extends EncodedPayload {
  position: Position;
  content_type: string;
  event_type: string;
  headers: Record<string, string>;
  created: string;
}

/** Reads up to `limit` frames. An empty `after` starts at the oldest frame. */
export async function readFrames(
  name: StreamName,
  after: Position,
  limit: number,
  signal: AbortSignal,
): Promise<{ frames: StoredFrame[]; next: Position; gap: boolean }> {
  const page = await get<{ frames: EncodedFrame[]; next: Position; gap?: object }>(
    'v1/frames',
    { ...name, after, limit },
    signal,
  );
  const frames = page.frames.map((frame) => ({
    position: frame.position,
    payload: payloadBytes(frame),
    contentType: frame.content_type,
    eventType: frame.event_type,
    headers: frame.headers,
    created: new Date(frame.created),
  }));
  return { frames, next: page.next, gap: page.gap !== undefined };
}

export interface Member {
  name: string;
  info?: string;
}

export async function getPresence(name: StreamName, signal: AbortSignal): Promise<Member[]> {
  const response = await get<{ members?: Member[] }>('v1/presence', { ...name }, signal);
  return response.members ?? [];
}

export function publish(frame: FrameInput): Promise<Published> {
  return post<Published>('v1/publish', { frame });
}

/** Closes the stream only if it still has the given epoch, which changes when a stream reopens. */
export function closeStream(name: StreamName, epoch: string): Promise<{ last?: Position; already_closed?: boolean }> {
  return post('v1/streams/close', { ...name, expected_epoch: epoch });
}

export function sealStream(name: StreamName): Promise<{ last?: Position; already_sealed?: boolean }> {
  return post('v1/streams/seal', { ...name });
}

export function epochOf(p: Position): string {
  return p.split('-')[0]!;
}

export function sequenceOf(p: Position): bigint {
  return BigInt(p.split('-')[1]!);
}

/** How many frames a new subscription may replay. */
export function backlogSize(s: Stream): bigint {
  const retained = sequenceOf(s.head) + 1n - BigInt(s.oldest ?? 0);
  return s.closed || retained < 0n ? 0n : retained;
}

/** Returns a unique map key for a stream. NUL is a safe separator because names cannot contain it. */
export function streamKey(s: { channel: string; scope?: string }): string {
  return `${s.channel}\0${s.scope ?? ''}`;
}

export function streamName(s: { channel: string; scope?: string }): StreamName {
  return { channel: s.channel, scope: s.scope ?? '' };
}

/** Whether only Fanfare itself writes to the stream. */
export function isReserved(name: StreamName): boolean {
  return name.channel.startsWith('fanfare.');
}
