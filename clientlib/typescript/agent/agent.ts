// The conformance suite runs this program to test the TypeScript client through its public
// API. The program reads commands from standard input and writes events to standard output,
// one JSON object per line. See clientlib/conformance/README.md for the protocol.
import { AsyncLocalStorage } from 'node:async_hooks';
import { readFileSync } from 'node:fs';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

import { Client, FanfareError, Position, type Event, type FrameInput, type Published, type Publisher, type Start } from '@fanfare/client';
import { credentials } from '@grpc/grpc-js';

const caFile = process.env.FANFARE_CONFORMANCE_CA_FILE;

interface FrameCommand {
  channel: string;
  scope: string;
  payload: string;
  content_type?: string;
  event_type?: string;
  headers?: Record<string, string>;
  idempotency_key?: string;
  expected_sequence?: string;
  ephemeral?: boolean;
  seal?: boolean;
}

interface Command extends FrameCommand {
  op: string;
  id: string;
  targets: string[];
  subject: string;
  prefix: string;
  group: string;
  unique_key?: string;
  handler_ms?: number;
  tokens?: boolean | string[];
  token?: string;
  token_url?: string;
  idle_timeout_ms?: number;
  timeout_ms?: number;
  ignore_result?: boolean;
  frames: FrameCommand[];
  after?: string;
  limit?: number;
  join?: { name: string; info: string } | null;
  start: { oldest?: boolean; live?: boolean; after?: string; last?: string };
}

let client: Client | undefined;
let publisher: Publisher | undefined;
/** The tokens supplied by the test, in order of use. */
let tokens: string[] = [];
const callerToken = new AsyncLocalStorage<string | undefined>();
const subscriptions = new Map<string, { close(): unknown }>();

for await (const line of createInterface({ input: process.stdin })) {
  if (line.trim() === '') {
    continue;
  }
  const command = JSON.parse(line) as Command;
  if (command.op === 'quit') {
    break;
  }
  // Commands run concurrently, so a blocked command does not delay the others.
  callerToken.run(command.token, run, command).catch((error: unknown) => emit('error', command.id, encodeError(error)));
}
await client?.close();
process.exit(0);

async function run(command: Command): Promise<void> {
  const stream = { channel: command.channel, scope: command.scope };
  switch (command.op) {
    case 'connect':
      client = new Client({
        targets: command.targets,
        credentials: caFile ? credentials.createSsl(readFileSync(caFile)) : undefined,
        channelOptions: { 'grpc.enable_http_proxy': 0 },
        ...(command.tokens && { token: (refresh: boolean) => callerToken.getStore() ?? currentToken(refresh) }),
        ...(command.token_url && { token: () => fetchToken(command.token_url!) }),
        idleTimeout: command.idle_timeout_ms,
        timeout: command.timeout_ms,
      });
      emit('connected', undefined, { language: 'typescript', features: [] });
      break;
    case 'tokens':
      tokens = command.tokens as string[];
      break;
    case 'publish':
      emit('published', command.id, encodeResult(await requireClient().publish(parseFrame(command), { timeout: command.timeout_ms })));
      break;
    case 'publish_batch': {
      const results = await requireClient().publishBatch(command.frames.map(parseFrame));
      emit('published_batch', command.id, { results: results.map(encodeResult) });
      break;
    }
    case 'publish_pipelined': {
      publisher ??= requireClient().publisher();
      const result = publisher.publish(parseFrame(command));
      if (!command.ignore_result) {
        emit('published', command.id, encodeResult(await result));
      }
      break;
    }
    case 'close':
      await requireClient().close();
      emit('result', command.id, {});
      break;
    case 'seal_stream':
      emit('result', command.id, { last: await requireClient().sealStream(stream) });
      break;
    case 'enqueue': {
      const keys = { idempotencyKey: command.idempotency_key || undefined, uniqueKey: command.unique_key };
      const { taskId, duplicate } = await requireClient().enqueue(command.channel, command.group, Buffer.from(command.payload, 'base64'), keys);
      emit('result', command.id, { task_id: String(taskId), duplicate });
      break;
    }
    case 'revoke':
      emit('result', command.id, { until: (await requireClient().revoke(command.subject)).getTime() / 1000 });
      break;
    case 'close_stream':
      emit('result', command.id, { last: await requireClient().closeStream(stream) });
      break;
    case 'get_stream': {
      const state = await requireClient().getStream(stream);
      emit('result', command.id, { ...state, oldest: String(state.oldest) });
      break;
    }
    case 'read_frames': {
      const page = await requireClient().readFrames({ ...stream, after: command.after, limit: command.limit });
      emit('result', command.id, { ...page, frames: page.frames.map(encodeEvent), gap: page.gap?.reason ?? '' });
      break;
    }
    case 'get_presence':
      emit('result', command.id, { members: await requireClient().getPresence(stream) });
      break;
    case 'watch_presence':
      await runWatch(command);
      break;
    case 'watch':
      await runLiveMap(command);
      break;
    case 'subscribe':
      await runSubscription(command);
      break;
    case 'work':
      await requireClient().work(command.channel, command.group, (task) => {
        emit('task', command.id, { payload: Buffer.from(task.payload).toString('base64') });
        return sleep(command.handler_ms ?? 0);
      });
      break;
    case 'unsubscribe':
      await subscriptions.get(command.id)?.close();
      break;
    default:
      emit('error', command.id, { code: 'UNIMPLEMENTED', reason: '' });
  }
}

/** Returns the current token. If refresh is true, it first moves to the next token, if any. */
function currentToken(refresh: boolean): string {
  if (refresh && tokens.length > 1) {
    tokens.shift();
  }
  return tokens[0]!;
}

/** Has no timeout, and fails with an error that a server could also have sent. */
async function fetchToken(url: string): Promise<string> {
  const response = await fetch(url);
  if (!response.ok) {
    throw new FanfareError('PERMISSION_DENIED', response.statusText);
  }
  return response.text();
}

function requireClient(): Client {
  if (client === undefined) {
    throw new FanfareError('FAILED_PRECONDITION', 'send the connect command first');
  }
  return client;
}

async function runSubscription({ id, channel, scope, start, join }: Command): Promise<void> {
  const subscription = requireClient().subscribe({ channel, scope, start: parseStart(start), join: join ?? undefined });
  subscriptions.set(id, subscription);
  for await (const event of subscription) {
    const { name, ...fields } = encodeEvent(event);
    emit(name, id, fields);
  }
  emit('ended', id, {});
}

async function runWatch({ id, channel, scope, join }: Command): Promise<void> {
  const controller = new AbortController();
  subscriptions.set(id, { close: () => controller.abort() });
  for await (const update of requireClient().watchPresence({ channel, scope, join: join ?? undefined, signal: controller.signal })) {
    emit('presence', id, { ...update });
  }
  emit('ended', id, {});
}

async function runLiveMap({ id, channel, prefix }: Command): Promise<void> {
  const watch = requireClient().watch({ channel, prefix });
  subscriptions.set(id, { close: () => watch.return() });
  for await (const update of watch) {
    const entries = [...update.entries.values()].map((entry) => [entry.scope, { ...encodeEvent(entry), stream_epoch: String(entry.streamEpoch) }]);
    emit('map', id, { ...update, entries: Object.fromEntries(entries) });
  }
  emit('ended', id, {});
}

function encodeEvent(event: Event): Record<string, unknown> & { name: string } {
  switch (event.type) {
    case 'frame':
      return {
        name: 'frame',
        position: event.position ?? null,
        payload: Buffer.from(event.payload).toString('base64'),
        content_type: event.contentType,
        event_type: event.eventType,
        headers: event.headers,
        ephemeral: event.ephemeral,
      };
    case 'subscribed':
      return {
        name: 'subscribed', head: event.head, oldest: String(event.oldest), resume_after: event.resumeAfter, resumed: event.resumed,
        trimmed: event.trimmed, closed: event.closed, sealed: event.sealed,
      };
    case 'caughtUp':
      return { name: 'caught_up', position: event.position };
    case 'gap':
      return { name: 'gap', reason: event.reason, requested: event.requested, oldest: String(event.oldest), head: event.head, resume_after: event.resumeAfter };
    case 'status':
      return { name: 'status', listening: event.listening };
    case 'closed':
      return { name: 'closed', last: event.last, sealed: event.sealed };
    case 'interrupted':
      console.error(`${event.error.code} ${event.error.reason}: ${event.error.message}; retrying in ${Math.round(event.retryIn)} ms`);
      return { name: 'interrupted', revoked: event.error.revoked };
  }
}

function parseFrame(command: FrameCommand): FrameInput {
  return {
    channel: command.channel,
    scope: command.scope,
    payload: Buffer.from(command.payload ?? '', 'base64'),
    contentType: command.content_type,
    eventType: command.event_type,
    headers: command.headers,
    idempotencyKey: command.idempotency_key || undefined,
    expected: command.expected_sequence === undefined ? undefined : { sequence: BigInt(command.expected_sequence) },
    ephemeral: command.ephemeral,
    seal: command.seal,
  };
}

function parseStart(start: Command['start']): Start {
  if (start.after !== undefined) {
    return { after: Position.parse(start.after) };
  }
  if (start.last !== undefined) {
    return { last: BigInt(start.last) };
  }
  return start.live ? 'live' : 'oldest';
}

function encodeResult({ position, duplicate }: Published): Record<string, unknown> {
  return { position: position ?? null, duplicate };
}

function encodeError(error: unknown): Record<string, unknown> {
  console.error(error);
  return error instanceof FanfareError ? { code: error.code, reason: error.reason } : { code: 'INTERNAL', reason: '' };
}

function emit(event: string, id: string | undefined, fields: Record<string, unknown>): void {
  process.stdout.write(`${JSON.stringify({ event, id, ...fields })}\n`);
}
