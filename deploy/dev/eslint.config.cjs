// The rules of "make lint-js". Patterns are relative to the repository's root.
// This file is CommonJS because only require() finds the packages in .tools, through NODE_PATH.
const path = require('node:path');
const js = require('@eslint/js');
const { defineConfig, includeIgnoreFile } = require('eslint/config');
const globals = require('globals');
const typescript = require('typescript-eslint');

module.exports = defineConfig(
  includeIgnoreFile(path.join(__dirname, 'eslint-ignore.txt')),
  {
    files: ['**/*.{js,jsx,mjs,cjs,ts,tsx,mts,cts}'],
    extends: [js.configs.recommended],
    languageOptions: {
      globals: { ...globals.browser, ...globals.node },
      parserOptions: { ecmaFeatures: { jsx: true } },
    },
  },
  { files: ['**/*.{ts,tsx,mts,cts}'], extends: [typescript.configs.recommended] },
);
