// Polls the replica's health and records its history for the charts.
import { batch, computed, effect, untracked } from '@preact/signals';
import { getHealth, errorMessage } from './api';
import { clockOffset } from './clock';
import type { Health } from './protocol';
import { connectionError, Query, recoveries } from './query';
import { chartWindow, Counter } from './rates';

/** With this timeout and the interval of two seconds, a frozen server shows as offline within ten. */
export const healthQuery = new Query(getHealth<Health>, { timeout: 6000, isHealth: true });
export const health = computed(() => healthQuery.data);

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

export function watchReplica(): () => void {
  let previous: Health | undefined;
  const dispose = effect(() => {
    const { data, error } = healthQuery;
    untracked(() => {
      if (error) {
        connectionError.value = errorMessage(error);
      } else if (data) {
        batch(() => record(data, previous));
        previous = data;
      }
    });
  });
  const stop = healthQuery.start();
  return () => {
    stop();
    dispose();
  };
}

function record(latest: Health, previous: Health | undefined) {
  if (previous && previous.started !== latest.started) {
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
  if (connectionError.value !== '' || (latest.store.available && previous?.store.available === false)) {
    recoveries.value++;
  }
  connectionError.value = '';
  clockOffset.value = Date.parse(latest.now) - Date.now();
}
