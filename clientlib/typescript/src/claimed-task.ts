/** Identifies one claim of a task. */
export interface TaskLease {
  /** The task's ID, unique across channels and groups. */
  readonly id: bigint;
  /** Proves ownership of this claim. It can also be passed to the SQL function `complete_task`. */
  readonly leaseToken: string;
}

/** A claimed task, with the content and settings given to `enqueue`. */
export interface Task extends TaskLease {
  readonly channel: string;
  readonly group: string;
  readonly payload: Uint8Array;
  readonly contentType: string;
  readonly headers: Readonly<Record<string, string>>;
  /** Empty if the task was enqueued with `releaseKeyOnClaim`. */
  readonly uniqueKey: string;
  readonly maxAttempts: number;
  /** The number of this attempt, starting at 1. */
  readonly attempt: number;
  /** The error of the most recent failed attempt, or empty. */
  readonly lastError: string;
  /** When the task was enqueued. */
  readonly created: Date;
}
