// Every Fanfare server serves the browser client, fanfare.js, so the console loads that file
// at run time instead of bundling a copy.
import type * as fanfare from '../../../../../../clientlib/browser/fanfare.js';
import { apiRoot } from './api';

export type {
  Client,
  Frame,
  SubscribeOptions,
  SubscriptionStatus,
} from '../../../../../../clientlib/browser/fanfare.js';

let modulePromise: Promise<typeof fanfare> | undefined;
let failures = 0;

/** Loads fanfare.js once. After a failure, the next call retries. */
export function loadFanfare(): Promise<typeof fanfare> {
  // Browsers remember that a module failed to load, so each attempt needs its own URL.
  const url = new URL(`fanfare.js#${failures}`, apiRoot).href;
  modulePromise ??= (import(url) as Promise<typeof fanfare>).catch((err: unknown) => {
    modulePromise = undefined;
    failures++;
    throw err;
  });
  return modulePromise;
}
