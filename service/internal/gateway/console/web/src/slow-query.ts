// Polls an RPC for which the server has to count rows.
import { useState } from 'preact/hooks';
import { errorMessage, get } from './api';
import { usePoll } from './poll';

/**
 * The minimum time between refreshes, in milliseconds. It is longer than in other views, because the server counts the
 * stored rows for each request.
 */
const minRefreshInterval = 5000;
/** The delay before a refresh, as a multiple of the last request's duration, so that slow queries run less often. */
const refreshDelayFactor = 50;
const maxRefreshInterval = 120_000;

/** Returns the latest response, and the latest request's error or ''. A change in `keys` causes a reload. */
export function useSlowQuery<T>(path: string, query: Record<string, string | number | undefined>, keys: unknown[]) {
  const [data, setData] = useState<T>();
  const [error, setError] = useState('');
  /** Fetches the response and returns the delay before the next refresh, in milliseconds. */
  const load = async (signal: AbortSignal) => {
    const start = performance.now();
    try {
      setData(await get<T>(path, query, signal));
      setError('');
    } catch (err) {
      if (!signal.aborted) {
        setError(errorMessage(err));
      }
    }
    return Math.min(refreshDelayFactor * (performance.now() - start), maxRefreshInterval);
  };
  usePoll(load, keys, minRefreshInterval);
  return { data, error, clear: () => setData(undefined) };
}
