// The theme follows the system unless the user selects one.
import { effect, signal } from '@preact/signals';

export type Theme = 'system' | 'light' | 'dark';

const storageKey = 'fanfare.theme';

function loadTheme(): Theme {
  try {
    const value = localStorage.getItem(storageKey);
    return value === 'light' || value === 'dark' ? value : 'system';
  } catch {
    return 'system';
  }
}

export const theme = signal<Theme>(loadTheme());

const system = matchMedia('(prefers-color-scheme: dark)');
const systemIsDark = signal(system.matches);
system.addEventListener('change', () => (systemIsDark.value = system.matches));

/** The theme in effect, with 'system' resolved. */
export const activeTheme = signal<'light' | 'dark'>('light');

effect(() => {
  const shown = theme.value === 'system' ? (systemIsDark.value ? 'dark' : 'light') : theme.value;
  document.documentElement.dataset['theme'] = shown;
  activeTheme.value = shown;
});

export function setTheme(value: Theme) {
  theme.value = value;
  try {
    localStorage.setItem(storageKey, value);
  } catch {
    // Storage is unavailable; keep the choice in memory.
  }
}
