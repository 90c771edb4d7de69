// Builds src/ into ../dist. With --check, only verifies that ../dist is up to date.
import { build } from 'esbuild';
import { mkdir, readdir, readFile, rm, writeFile } from 'node:fs/promises';

const web = new URL('./', import.meta.url);
const dist = new URL('../dist/', import.meta.url);

const built = await build({
  absWorkingDir: web.pathname,
  entryPoints: { console: 'src/main.tsx', theme: 'src/theme-init.ts', 'console-style': 'src/style.css' },
  outdir: 'out',
  bundle: true,
  write: false,
  minify: true,
  format: 'esm',
  target: 'es2022',
  charset: 'utf8',
  legalComments: 'none',
  logLevel: 'warning',
});

const files = new Map(built.outputFiles.map((f) => [f.path.split(/[\\/]/).pop(), Buffer.from(f.contents)]));
for (const name of ['index.html', 'icon.svg']) {
  files.set(name, await readFile(new URL(`src/${name}`, web)));
}
files.set('licenses.txt', await collectLicenses(['preact', '@preact/signals', '@preact/signals-core', 'uplot']));

if (process.argv.includes('--check')) {
  await checkUpToDate();
} else {
  await rm(dist, { recursive: true, force: true });
  await mkdir(dist);
  for (const [name, content] of files) {
    await writeFile(new URL(name, dist), content);
  }
}

async function checkUpToDate() {
  const existing = new Set(await readdir(dist));
  const differing = [];
  for (const [name, content] of files) {
    if (!existing.delete(name) || !content.equals(await readFile(new URL(name, dist)))) {
      differing.push(name);
    }
  }
  differing.push(...existing);
  if (differing.length > 0) {
    console.error(`service/gateway/console/dist is out of date: ${differing.join(', ')}; run make console`);
    process.exit(1);
  }
}

// The bundled packages' licenses must be distributed with the bundle.
async function collectLicenses(names) {
  const texts = await Promise.all(
    names.map(async (name) => {
      const { version } = JSON.parse(await readFile(new URL(`node_modules/${name}/package.json`, web)));
      const text = await readFile(new URL(`node_modules/${name}/LICENSE`, web), 'utf8');
      return `${name} ${version}\n\n${text.trim()}\n`;
    }),
  );
  return Buffer.from(texts.join('\n----\n\n'));
}
