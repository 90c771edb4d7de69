// The entry point from which build.js makes fanfare.js. See fanfare.d.ts for the API.

export { Client } from './client.js';
export { FanfareError } from './errors.js';
export { Frame, Position } from './frame.js';
export { parseJSON } from './json.js';
export { EventStreamParser } from './parser.js';
