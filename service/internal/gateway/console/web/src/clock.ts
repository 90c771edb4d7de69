import { signal } from '@preact/signals';

/** This machine's time, updated every second. Components read it to keep an age current. */
export const now = signal(Date.now());

const tick = () => (now.value = Date.now());
setInterval(tick, 1000);
document.addEventListener('visibilitychange', tick); // timers are throttled while the page is hidden

/** How far the server's clock is ahead of this machine's, in milliseconds. Undefined until it has responded. */
export const clockOffset = signal<number | undefined>(undefined);

export function serverNow(): number {
  return Date.now() + (clockOffset.peek() ?? 0);
}
