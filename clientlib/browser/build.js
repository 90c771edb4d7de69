// Bundles src/ into fanfare.js. With --check, only verifies that fanfare.js is up to date.
import { build } from 'esbuild';
import { readFile, writeFile } from 'node:fs/promises';
import { fileURLToPath } from 'node:url';

// browser.go replaces the value of moduleURL. It is in the banner because esbuild would rewrite it.
const banner = `// Code generated from src/ by build.js. DO NOT EDIT.
//
// Fanfare's browser client. See README.md for usage and fanfare.d.ts for the API.

// A Fanfare server sets this to import.meta.url when it serves the module. It stays
// undefined in a packaged or bundled copy, whose URL does not identify the server.
const moduleURL = undefined;
`;

const { outputFiles } = await build({
  absWorkingDir: fileURLToPath(new URL('.', import.meta.url)),
  entryPoints: ['src/index.js'],
  bundle: true,
  write: false,
  format: 'esm',
  target: 'es2022',
  banner: { js: banner },
  logLevel: 'warning',
});

const [bundle, path] = [outputFiles[0].text, new URL('fanfare.js', import.meta.url)];
if (!process.argv.includes('--check')) {
  await writeFile(path, bundle);
} else if (bundle !== (await readFile(path, 'utf8'))) {
  console.error('clientlib/browser/fanfare.js is out of date: run make browser');
  process.exit(1);
}
