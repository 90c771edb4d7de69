/**
 * Publish to and subscribe to Fanfare streams, and enqueue and run tasks.
 *
 * @packageDocumentation
 */
export type { TokenSource } from './auth.js';
export type { Task, TaskLease } from './claimed-task.js';
export { Client, type ClientOptions } from './client.js';
export { FanfareError, GapError, OutOfOrderError, type Code, type ErrorDetails, type Reason } from './errors.js';
export type { CaughtUp, Closed, DurableFrame, EphemeralFrame, Event, Frame, FrameContent, Gap, GapReason, Interrupted, Source, Status, Subscribed } from './events.js';
export { FEED_CHANNEL } from './events.js';
export { parseJSON, type RowChange } from './json.js';
export { Position } from './position.js';
export type { Member, PresenceUpdate, WatchPresenceOptions } from './presence.js';
export type { FrameInput, Published, RequestOptions } from './publish.js';
export { Publisher } from './publisher.js';
export type { BackoffOptions } from './retry.js';
export type { Page, PageRequest, StreamName, StreamState } from './streams.js';
export { Subscription, type Start, type SubscribeOptions } from './subscription.js';
export { PermanentFailure, RetryAfter, type Enqueued, type EnqueueOptions, type FailOptions, type LeaseOptions } from './tasks.js';
export type { MapEntry, MapUpdate, WatchOptions } from './watch.js';
export type { TaskHandler, WorkOptions } from './worker.js';
