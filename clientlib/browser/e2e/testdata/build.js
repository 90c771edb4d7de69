import { build } from 'vite';

// StrictMode has an effect only in React's development build.
process.env.NODE_ENV = 'development';
const common = { mode: 'development', logLevel: 'warn' };
await build({ ...common, build: { minify: false, rolldownOptions: { input: ['index.html', 'readme.html', 'maps.html'] } } });
await build({ ...common, build: { ssr: 'src/server.tsx', outDir: 'server' } });
