// Prints the newest frame of each of a tenant's couriers, and then changes:
//
//   node build/js/example/watch.js 127.0.0.1:7420
import { Client } from '@fanfare/client';

const client = new Client({ targets: process.argv[2] ?? '127.0.0.1:7420' });
for await (const { entries, changed, removed, live } of client.watch({ channel: 'couriers', prefix: 'acme/' })) {
  for (const scope of changed) console.log(scope, entries.get(scope)?.json()); // at first, every scope
  console.log('removed:', removed, 'current:', live);
}
