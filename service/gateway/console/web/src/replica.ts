// Polls the replica's health and records its history for the charts.
import { signal } from '@preact/signals';
import { getHealth, errorMessage } from './api';
import { poll, pollInterval } from './poll';
import type { Health } from './protocol';
import { chartWindow, Counter } from './rates';

export const health = signal<Health | undefined>(undefined);
/** The error of the last health request, or empty. */
export const connectionError = signal('');
/** How far the server's clock is ahead of this machine's, in milliseconds. */
export const clockOffset = signal(0);

export const published = new Counter();
export const liveFrames = new Counter();
export const subscribers: { at: number; value: number }[] = [];

export function serverNow(): number {
  return Date.now() + clockOffset.value;
}

export function watchReplica(): () => void {
  return poll(
    async (abortSignal) => {
      let latest: Health;
      try {
        latest = await getHealth<Health>(abortSignal);
      } catch (err) {
        if (!abortSignal.aborted) {
          connectionError.value = errorMessage(err);
        }
        throw err;
      }
      if (health.value && health.value.started !== latest.started) {
        published.readings.length = liveFrames.readings.length = subscribers.length = 0;
      }
      const at = performance.now();
      published.record(BigInt(latest.published), at);
      liveFrames.record(BigInt(latest.hub.frames), at);
      subscribers.push({ at, value: latest.hub.subscribers });
      while (subscribers[0] && subscribers[0].at < at - chartWindow) {
        subscribers.shift();
      }
      connectionError.value = '';
      clockOffset.value = Date.parse(latest.now) - Date.now();
      health.value = latest;
    },
    pollInterval,
    true,
  );
}
