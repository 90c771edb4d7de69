// Applies the theme before the first paint, so that the page does not flash in the wrong
// colors. Keep the localStorage key in sync with theme.ts.
let initialTheme: string | null = null;
try {
  initialTheme = localStorage.getItem('fanfare.theme');
} catch {
  // Storage is unavailable.
}
if (initialTheme !== 'light' && initialTheme !== 'dark') {
  initialTheme = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
}
document.documentElement.dataset['theme'] = initialTheme;
