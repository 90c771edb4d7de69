// The theme follows the system's color scheme unless the user selects light or dark.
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

const darkModeQuery = matchMedia('(prefers-color-scheme: dark)');
const systemIsDark = signal(darkModeQuery.matches);
darkModeQuery.addEventListener('change', () => (systemIsDark.value = darkModeQuery.matches));

/** The theme in effect, with 'system' resolved. */
export const activeTheme = signal<'light' | 'dark'>('light');

effect(() => {
  const resolvedTheme = theme.value === 'system' ? (systemIsDark.value ? 'dark' : 'light') : theme.value;
  document.documentElement.dataset['theme'] = resolvedTheme;
  activeTheme.value = resolvedTheme;
});

export function setTheme(value: Theme) {
  theme.value = value;
  try {
    localStorage.setItem(storageKey, value);
  } catch {
    // Storage is unavailable; keep the choice in memory.
  }
}
