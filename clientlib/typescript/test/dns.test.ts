// TestDNSName in ../../conformance adds TLS and the other clients.
import assert from 'node:assert/strict';
import dns from 'node:dns';
import { test } from 'node:test';

import { ackPublish, serve } from './grpc-server.js';
import { newClient, waitUntil } from './server.js';

test('publishes through the first address of a name, and follows changes', async (t) => {
  const calls: string[] = [];
  const address = await serve(t, { publish: (call, done) => { calls.push(call.getHost()); ackPublish(call, done); } });
  const target = `name.test:${address.split(':')[1]}`;
  let addresses = ['127.0.0.3', '127.0.0.2']; // nothing listens on these
  const lookup = t.mock.method(dns.promises, 'lookup', async () => addresses.map((address) => ({ address, family: 4 })));
  const client = newClient(t, [target]);
  const published = client.publish({ channel: 'c' });
  await waitUntil('the first lookup', () => lookup.mock.callCount() > 0);
  addresses = ['127.0.0.2', '127.0.0.1'];
  await published;
  assert.deepEqual(calls, [target]);
});

test('leaves a name with one address per IP version to grpc-js', async (t) => {
  const address = await serve(t, { publish: ackPublish });
  t.mock.method(dns.promises, 'lookup', async (host: string) => {
    assert.equal(host, 'localhost');
    return [{ address: '::1', family: 6 }, { address: '127.0.0.1', family: 4 }];
  });
  await newClient(t, [address.replace('127.0.0.1', 'localhost')]).publish({ channel: 'c' });
  await assert.rejects(newClient(t, ['localhost:1'], { timeout: 1_000 }).publish({ channel: 'c' }), /no connection to localhost:1/);
});

test('refuses a URL or a list in one string, but not what gRPC can resolve', (t) => {
  for (const target of ['http://a:1', 'HTTPS://a', 'grpc://a:1', 'a:1,b:1', 'dns:///a:1,b:1']) {
    assert.throws(() => newClient(t, target), { name: 'TypeError', message: /HOST:PORT/ }, target);
  }
  for (const target of ['a', 'grpc:1', '[::1]:1', 'dns://127.0.0.53/a:1', 'ipv4:127.0.0.1:1,127.0.0.2:1', 'unix:a,b', 'static:///a:1,b:1']) {
    newClient(t, target);
  }
});
