// Every server provides fanfare.js, so it is loaded at run time instead of bundled.
import type * as fanfare from '../../../../../clientlib/browser/fanfare.js';
import { base } from './api';

export type {
  Frame,
  Subscription,
  SubscribeOptions,
  SubscriptionStatus,
} from '../../../../../clientlib/browser/fanfare.js';

let loading: Promise<typeof fanfare> | undefined;

/** Loads the module once. After a failure, the next call retries. */
export function loadFanfare(): Promise<typeof fanfare> {
  loading ??= (import(new URL('fanfare.js', base).href) as Promise<typeof fanfare>).catch((err: unknown) => {
    loading = undefined;
    throw err;
  });
  return loading;
}
