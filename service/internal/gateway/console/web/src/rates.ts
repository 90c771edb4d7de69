// Derives rates from polled counters, such as a stream's newest sequence number.

/** A counter value with its performance.now() timestamp. */
export interface Reading {
  at: number;
  value: bigint;
}

/** The averaging window for rates, in milliseconds. */
const rateWindow = 10_000;
/** The time span of charts, in milliseconds. */
export const chartWindow = 5 * 60_000;

/** The readings of one counter, for charts and rates. */
export class Counter {
  readonly readings: Reading[] = [];

  /** Records a value. A decrease means that the counter was reset, so earlier readings are discarded. */
  record(value: bigint, at = performance.now()) {
    const last = this.readings.at(-1);
    if (last && value < last.value) {
      this.readings.length = 0;
    }
    this.readings.push({ at, value });
    while (this.readings[0] && this.readings[0].at < at - chartWindow) {
      this.readings.shift();
    }
  }

  /** The per-second rate over the last rateWindow, or else over the last two readings. Undefined with fewer. */
  rate(): number | undefined {
    const [previous, last] = [this.readings.at(-2), this.readings.at(-1)];
    if (!previous || !last) {
      return undefined;
    }
    return perSecond(
      this.readings.find((r) => r === previous || r.at >= last.at - rateWindow)!,
      last,
    );
  }

  /** The rates between consecutive readings. */
  rates(): { at: number; value: number }[] {
    return this.readings.slice(1).map((r, i) => ({ at: r.at, value: perSecond(this.readings[i]!, r) }));
  }
}

function perSecond(from: Reading, to: Reading): number {
  return (Number(to.value - from.value) * 1000) / (to.at - from.at);
}
