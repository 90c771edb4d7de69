// Applies the theme before the first paint to avoid a flash. Keep the key in sync with
// theme.ts.
let chosen: string | null = null;
try {
  chosen = localStorage.getItem('fanfare.theme');
} catch {
  // Storage is unavailable.
}
if (chosen !== 'light' && chosen !== 'dark') {
  chosen = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
}
document.documentElement.dataset['theme'] = chosen;
