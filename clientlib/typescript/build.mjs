// Builds the package into dist/ (ES modules and CommonJS). The tests, the examples and the
// client program for the conformance tests are built into build/. The generated code and
// the license are copied into this directory because an npm package cannot include files
// outside its directory.
import { execFileSync } from 'node:child_process';
import { cpSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';

process.chdir(import.meta.dirname);
const tsc = 'node_modules/typescript/bin/tsc';

for (const outputDir of ['dist', 'build/js', 'src/gen']) {
  rmSync(outputDir, { recursive: true, force: true });
}
cpSync('../../gen/ts', 'src/gen', { recursive: true });
cpSync('../../LICENSE', 'LICENSE');
mkdirSync('dist/cjs', { recursive: true });

// Compile the package twice: as ES modules, which package.json declares, and then as
// CommonJS, which requires overriding the module settings. The second run skips type
// checking, because the first run has already checked the same files.
compile('--project', 'tsconfig.json');
compile('--project', 'tsconfig.json', '--noCheck', '--outDir', 'dist/cjs', '--module', 'commonjs', '--moduleResolution', 'bundler', '--verbatimModuleSyntax', 'false');
writeFileSync('dist/cjs/package.json', '{ "type": "commonjs" }\n');
compile('--project', 'tsconfig.test.json');

function compile(...args) {
  try {
    execFileSync(process.execPath, [tsc, ...args], { stdio: 'inherit' });
  } catch {
    process.exit(1); // tsc already printed the errors
  }
}
