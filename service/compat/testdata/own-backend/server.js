// Serves the guide's handler. The argument is the port. The test appends the guide's signal handler.
import { serve } from '@hono/node-server';

import { GET } from './handler.js';

serve({ fetch: GET, hostname: '127.0.0.1', port: Number(process.argv[2]) }, () => console.log('listening'));
