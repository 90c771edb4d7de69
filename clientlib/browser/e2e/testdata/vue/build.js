import vue from '@vitejs/plugin-vue';
import { build } from 'vite';

// Only Vue's development build logs warnings, which fail the tests.
process.env.NODE_ENV = 'development';
await build({ mode: 'development', logLevel: 'warn', plugins: [vue()], build: { minify: false } });
