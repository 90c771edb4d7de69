// Every Fanfare server serves the browser client, fanfare.js, so the console loads that file
// at run time instead of bundling a copy.
import type * as fanfare from '../../../../../../clientlib/browser/fanfare.js';
import { apiRoot } from './api';

export type {
  Client,
  Frame,
  Subscription,
  SubscribeOptions,
  SubscriptionStatus,
} from '../../../../../../clientlib/browser/fanfare.js';

let modulePromise: Promise<typeof fanfare> | undefined;

/** Loads fanfare.js once. After a failure, the next call retries. */
export function loadFanfare(): Promise<typeof fanfare> {
  modulePromise ??= (import(new URL('fanfare.js', apiRoot).href) as Promise<typeof fanfare>).catch((err: unknown) => {
    modulePromise = undefined;
    throw err;
  });
  return modulePromise;
}
