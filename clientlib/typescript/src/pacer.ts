import { FanfareError } from './errors.js';
import { onAbort } from './signals.js';

/**
 * How many attempts may start before the event loop has to run. A process that is never idle falls
 * behind if it makes more calls than this in each iteration.
 */
const maxStarting = 256;
/** Each refusal lowers that number by one, but not below this. Each later wait for the event loop adds `growthStep`. */
const minStarting = 32;
const growthStep = 8;

/** An attempt's permission to start. */
export interface Turn {
  /** Call it when the request is sent. */
  sent(): void;
  /** Call it when the attempt has ended. */
  end(thrown: unknown): void;
}

/**
 * Starts the attempts of a burst in order, a few at a time, and lets the event loop run in between.
 * Otherwise the client would send them all before it reads a response, the server would refuse all
 * but a quota's worth, and the retries would do the same.
 *
 * Attempts in flight are limited only after a refusal, and only for the delay that the server asks
 * for. Stalled calls therefore hold up others only if they fill the quota.
 */
export class Pacer {
  readonly #runEventLoop: () => Promise<void>;
  readonly #onIdle: () => void;
  readonly #waiting = new Set<() => void>();
  /** The attempts that have started, but are not sent yet. */
  readonly #connecting = new Set<Turn>();
  /** The attempts that were sent or aborted since the event loop was last seen to run. */
  readonly #recent = new Set<Turn>();
  #awaitsEventLoop = false;
  #startingLimit = maxStarting;
  #inFlight = 0;
  #limit = Infinity;
  #limitTimer: NodeJS.Timeout | undefined;
  /** The reason why attempts are held up: the server's refusal, or a failure to connect. */
  #blockingError: FanfareError | undefined;

  constructor(runEventLoop: () => Promise<void>, onIdle: () => void) {
    this.#runEventLoop = runEventLoop;
    this.#onIdle = onIdle;
  }

  /**
   * Waits for the caller's turn. If the signal is aborted first, rejects with the error that held up
   * the earlier attempts, or else with CANCELLED.
   */
  wait(signal: AbortSignal): Promise<Turn> | Turn {
    if (this.#waiting.size === 0 && this.#hasRoom()) {
      return this.#start(signal);
    }
    return new Promise((resolve, reject) => {
      const start = () => {
        unregister();
        resolve(this.#start(signal));
      };
      this.#waiting.add(start);
      const unregister = onAbort(signal, () => {
        this.#waiting.delete(start);
        reject(this.#blockingError ?? new FanfareError('CANCELLED', 'the call was canceled or timed out while it waited to be sent'));
        this.#checkIdle();
      });
      this.#admit();
    });
  }

  #start(signal: AbortSignal): Turn {
    const turn: Turn = {
      sent: () => {
        this.#connecting.delete(turn);
        this.#recent.add(turn);
        if (this.#limit === Infinity) {
          this.#blockingError = undefined;
        }
        this.#admit();
      },
      end: (thrown) => {
        this.#inFlight--;
        const unsent = this.#connecting.delete(turn);
        if (thrown instanceof FanfareError) {
          this.#recordFailure(thrown, unsent);
        }
        // The calls of a burst time out together. If the next one started now, it would be sent just
        // before its own timeout, and have an unknown outcome.
        if (signal.aborted) {
          this.#recent.add(turn);
        } else {
          this.#recent.delete(turn);
        }
        this.#admit();
        this.#checkIdle();
      },
    };
    this.#inFlight++;
    this.#connecting.add(turn);
    return turn;
  }

  #recordFailure(error: FanfareError, unsent: boolean): void {
    if (error.reason === 'LIMIT_REACHED' && error.retryIn) {
      this.#blockingError = error;
      this.#startingLimit = Math.max(minStarting, this.#startingLimit - 1);
      this.#limit = this.#inFlight;
      this.#limitTimer ??= setTimeout(() => {
        this.#limit = Infinity;
        this.#limitTimer = undefined;
        this.#admit();
      }, error.retryIn);
    } else if (unsent && error.code === 'UNAVAILABLE') {
      this.#blockingError = error;
    }
  }

  #hasRoom(): boolean {
    return this.#connecting.size + this.#recent.size < this.#startingLimit && this.#inFlight < this.#limit;
  }

  /** Starts the waiting attempts that fit. It waits for the event loop only if some remain, which keeps single calls cheap. */
  #admit(): void {
    while (this.#waiting.size > 0 && this.#hasRoom()) {
      const [start] = this.#waiting;
      this.#waiting.delete(start!);
      start!();
    }
    if (this.#waiting.size > 0 && this.#recent.size > 0 && !this.#awaitsEventLoop) {
      this.#awaitsEventLoop = true;
      void this.#runEventLoop().then(() => {
        this.#awaitsEventLoop = false;
        this.#recent.clear();
        if (this.#limit === Infinity) {
          this.#startingLimit = Math.min(maxStarting, this.#startingLimit + growthStep);
        }
        this.#admit();
      });
    }
  }

  #checkIdle(): void {
    if (this.#inFlight + this.#waiting.size === 0) {
      clearTimeout(this.#limitTimer);
      this.#onIdle();
    }
  }
}
