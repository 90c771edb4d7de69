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

/** The history of publishedFrames. */
export const published = new Counter();
/** Frames that this replica received for fan-out to its subscribers. */
export const receivedFrames = new Counter();
/** Recent subscriber counts. `at` is a `performance.now()` timestamp. */
export const subscribers: { at: number; value: number }[] = [];

/** Frames published by any means. In polling mode, a replica knows only of those published through itself. */
export function publishedFrames(h: Health): number {
  return h.channel.announcements ?? h.published;
}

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
        // The replica restarted or a different one responded, so the recorded history no
        // longer applies.
        published.readings.length = receivedFrames.readings.length = subscribers.length = 0;
      }
      const now = performance.now();
      published.record(BigInt(publishedFrames(latest)), now);
      receivedFrames.record(BigInt(latest.hub.frames), now);
      subscribers.push({ at: now, value: latest.hub.subscribers });
      while (subscribers[0] && subscribers[0].at < now - chartWindow) {
        subscribers.shift();
      }
      connectionError.value = '';
      clockOffset.value = Date.parse(latest.now) - Date.now();
      health.value = latest;
    },
    pollInterval,
    /* isPublic */ true,
  );
}
