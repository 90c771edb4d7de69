import { effect, untracked } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { token, tokenPrompt } from './api';

/** Milliseconds between a response and the next request. */
export const pollInterval = 2000;

/**
 * Calls `load` repeatedly and returns a function that stops it. Polling pauses while the
 * page is hidden and, unless the endpoint is public, while a token is needed. `load` may
 * return a longer interval to use once.
 */
export function poll(
  load: (signal: AbortSignal) => Promise<number | void>,
  interval = pollInterval,
  isPublic = false,
): () => void {
  let running: AbortController | undefined;
  let timer = 0;

  const tick = async () => {
    const controller = new AbortController();
    running = controller;
    let delay = interval;
    try {
      delay = Math.max(interval, (await load(controller.signal)) ?? 0);
    } catch {
      // The callback reports its own errors.
    }
    if (!controller.signal.aborted) {
      timer = window.setTimeout(tick, delay);
    }
  };
  const stop = () => {
    window.clearTimeout(timer);
    running?.abort();
    running = undefined;
  };
  const restart = () => {
    stop();
    if (!document.hidden && (isPublic || tokenPrompt.value === '')) {
      void tick();
    }
  };
  document.addEventListener('visibilitychange', restart);
  // Runs immediately, and again when either signal changes.
  const dispose = effect(() => {
    void token.value;
    void tokenPrompt.value;
    untracked(restart);
  });
  return () => {
    document.removeEventListener('visibilitychange', restart);
    dispose();
    stop();
  };
}

/** Polls while the component is mounted, restarting when deps change. */
export function usePoll(
  load: (signal: AbortSignal) => Promise<number | void>,
  deps: readonly unknown[],
  interval = pollInterval,
) {
  const latest = useRef(load);
  latest.current = load;
  useEffect(() => poll((signal) => latest.current(signal), interval), [...deps, interval]);
}
