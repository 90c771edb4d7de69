import { effect, untracked } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { token, tokenPrompt } from './api';

/** Milliseconds between a response and the next request. */
export const pollInterval = 2000;

/**
 * Calls `load` repeatedly and returns a function that stops the polling. Polling pauses
 * while the page is hidden. Unless `isPublic` is true, it also pauses while the console is
 * asking the user for a token. To postpone the next call, `load` may return a delay in
 * milliseconds that is longer than `interval`.
 */
export function poll(
  load: (signal: AbortSignal) => Promise<number | void>,
  interval = pollInterval,
  isPublic = false,
): () => void {
  let activeController: AbortController | undefined;
  let timer = 0;

  const tick = async () => {
    const controller = new AbortController();
    activeController = controller;
    let delay = interval;
    try {
      delay = Math.max(interval, (await load(controller.signal)) ?? 0);
    } catch {
      // `load` reports its own errors.
    }
    if (!controller.signal.aborted) {
      timer = window.setTimeout(tick, delay);
    }
  };
  const stop = () => {
    window.clearTimeout(timer);
    activeController?.abort();
    activeController = undefined;
  };
  const restart = () => {
    stop();
    if (!document.hidden && (isPublic || tokenPrompt.value === '')) {
      void tick();
    }
  };
  document.addEventListener('visibilitychange', restart);
  // Runs immediately, and again whenever token or tokenPrompt changes.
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
  const latestLoad = useRef(load);
  latestLoad.current = load;
  useEffect(() => poll((signal) => latestLoad.current(signal), interval), [...deps, interval]);
}
