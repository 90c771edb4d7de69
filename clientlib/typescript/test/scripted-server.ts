import { create, type MessageInitShape } from '@bufbuild/protobuf';

import { SubscribeResponseSchema, type SubscribeRequest, type SubscribeResponse } from '../src/gen/fanfare/v1/fanfare_pb.js';
import type { Event } from '../src/events.js';
import { FanfareError } from '../src/errors.js';
import { Position } from '../src/position.js';
import { Subscription, type SubscribeOptions } from '../src/subscription.js';

/** A response to send, an error to throw, or 'wait' to block until canceled. */
export type Step = SubscribeResponse | Error | 'wait';

/** An in-memory server that answers each Subscribe call with the next list of steps. */
export class ScriptedServer {
  readonly requests: SubscribeRequest[] = [];
  readonly signals: AbortSignal[] = [];
  /** Stands in for the token refresh. Returning true makes the subscription retry after the error. */
  tryRefresh: (error: FanfareError) => boolean = () => false;
  /** The number of responses that the client has read. */
  responsesRead = 0;
  readonly #stepsPerCall: Step[][];

  constructor(...stepsPerCall: Step[][]) {
    this.#stepsPerCall = stepsPerCall;
  }

  /** Returns a subscription to this server. By default it reconnects without delay. */
  subscribe(options: Partial<SubscribeOptions> = {}, maxBackoffMs = 0): Subscription {
    return new Subscription({ channel: 'c', scope: 's', ...options }, {
      open: (request, signal) => this.#open(request, signal),
      tryRefresh: (error) => this.tryRefresh(error),
      backoff: { min: 0, max: maxBackoffMs },
      onStart: () => {},
      onEnd: () => {},
    });
  }

  /** The start point of each request, as text. */
  get starts(): string[] {
    return this.requests.map(({ start }) => {
      const { case: name, value } = start;
      return typeof value === 'object' ? `${name} ${value.epoch}-${value.sequence}` : `${name} ${value}`;
    });
  }

  async *#open(request: SubscribeRequest, signal: AbortSignal): AsyncGenerator<SubscribeResponse> {
    const steps = this.#stepsPerCall[this.requests.length];
    this.requests.push(request);
    this.signals.push(signal);
    if (steps === undefined) {
      throw new FanfareError('UNIMPLEMENTED', `call ${this.requests.length} was not expected`);
    }
    for (const step of steps) {
      if (step === 'wait') {
        await new Promise((_, reject) => signal.addEventListener('abort', () => reject(new Error('cancelled'))));
      } else if (step instanceof Error) {
        throw step;
      } else {
        this.responsesRead++;
        yield step;
      }
    }
  }
}

export function wirePosition(text: string): { epoch: bigint; sequence: bigint } {
  const { epoch, sequence } = Position.parse(text);
  return { epoch, sequence };
}

/** Returns a response with one frame per argument, which is a position or 'ephemeral'. */
export function frames(...positions: string[]): SubscribeResponse {
  return create(SubscribeResponseSchema, {
    frames: positions.map((position) => (position === 'ephemeral' ? { ephemeral: true } : { position: wirePosition(position) })),
  });
}

export function notice(value: MessageInitShape<typeof SubscribeResponseSchema>['notice']): SubscribeResponse {
  return create(SubscribeResponseSchema, { notice: value! });
}

export function subscribed(resumeAfter: string, head = resumeAfter, resumed = false): SubscribeResponse {
  return notice({ case: 'subscribed', value: { head: wirePosition(head), oldest: 1n, resumeAfter: wirePosition(resumeAfter), resumed } });
}

export function caughtUp(position: string): SubscribeResponse {
  return notice({ case: 'caughtUp', value: { position: wirePosition(position) } });
}

export function heartbeat(position: string): SubscribeResponse {
  return notice({ case: 'heartbeat', value: { position: wirePosition(position) } });
}

export function closed(last: string): SubscribeResponse {
  return notice({ case: 'closed', value: { last: wirePosition(last) } });
}

export function gap(requested: string, resumeAfter: string, reason: number): SubscribeResponse {
  return notice({ case: 'gap', value: { reason, requested: wirePosition(requested), oldest: 1n, head: wirePosition(resumeAfter), resumeAfter: wirePosition(resumeAfter) } });
}

/** Formats an event for comparison. */
export function summarize(event: Event): string {
  switch (event.type) {
    case 'frame':
      return event.ephemeral ? 'ephemeral' : String(event.position);
    case 'subscribed':
      return `subscribed after ${event.resumeAfter}${event.resumed ? ', resumed' : ''}`;
    case 'caughtUp':
      return `caught up at ${event.position}`;
    case 'gap':
      return `gap ${event.reason} ${event.requested} ${event.resumeAfter}`;
    case 'status':
      return event.listening ? 'listening' : 'not listening';
    case 'closed':
      return `closed at ${event.last}`;
    case 'interrupted':
      return `interrupted ${event.error.code} ${event.error.reason}`.trimEnd();
  }
}

/** Returns the summaries of all events until the subscription ends. */
export async function collect(events: AsyncIterable<Event>): Promise<string[]> {
  const summaries: string[] = [];
  for await (const event of events) {
    summaries.push(summarize(event));
  }
  return summaries;
}
