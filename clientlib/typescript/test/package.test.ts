import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { test, type TestContext } from 'node:test';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';

import { newClient, Server } from './server.js';

const run = promisify(execFile);
const root = fileURLToPath(new URL('../../..', import.meta.url));

function tempDir(t: TestContext): string {
  const path = mkdtempSync(join(tmpdir(), 'fanfare-client-'));
  t.after(() => rmSync(path, { recursive: true, force: true }));
  return path;
}

for (const [kind, name, importCode] of [
  ['an ES module', 'user.mjs', "import * as client from '@fanfare/client'; import * as protocol from '@fanfare/client/protocol';"],
  ['a CommonJS module', 'user.cjs', "const client = require('@fanfare/client'); const protocol = require('@fanfare/client/protocol');"],
] as const) {
  test(`${kind} can load the package, and the process exits once the client is closed`, async (t) => {
    const server = await Server.start(t);
    const project = tempDir(t);
    mkdirSync(join(project, 'node_modules/@fanfare'), { recursive: true });
    symlinkSync(root, join(project, 'node_modules/@fanfare/client'));
    writeFileSync(join(project, name), `${importCode}
      (async () => {
        const c = new client.Client({ targets: ${JSON.stringify(server.address)}, channelOptions: { 'grpc.enable_http_proxy': 0 } });
        const stream = { channel: 'c', scope: 's' };
        const subscription = c.subscribe(stream);
        await subscription.next();
        const { position } = await c.publish(stream);
        c.close();
        console.log(position instanceof client.Position, position.sequence, protocol.fanfareServiceDefinition.publish.path);
      })();
    `);
    const { stdout } = await run(process.execPath, [join(project, name)], { timeout: 20_000 });
    assert.equal(stdout, 'true 1n /fanfare.v1.FanfareService/Publish\n');
  });
}

test('the examples publish and resume', async (t) => {
  const server = await Server.start(t);
  const positionFile = join(tempDir(t), 'position.txt');
  const startExample = (name: string, ...args: string[]) =>
    spawn(process.execPath, [join(root, 'build/js/example', name), server.address, 'lobby', ...args], { stdio: ['pipe', 'pipe', 'inherit'] });

  const answer = await run(process.execPath, [join(root, 'build/js/example/answer.js'), server.address]);
  assert.equal(answer.stdout, 'One word at a time.\n');

  // The subscriber must tolerate payloads that are not UTF-8.
  await newClient(t, server.address).publish({ channel: 'chat/messages', scope: 'lobby', payload: new Uint8Array([0x7b, 0xff]) });
  const earlierPayloads = ['{\ufffd'];
  for (const messages of [['hello', 'how are you?'], ['fine'], ['bye']]) {
    const publisher = startExample('publish.js');
    publisher.stdin.end(messages.map((message) => `${message}\n`).join(''));
    const [code] = await once(publisher, 'exit');
    assert.equal(code, 0);

    const subscriber = startExample('subscribe.js', positionFile);
    const lines = createInterface({ input: subscriber.stdout });
    const got: string[] = [];
    for await (const line of lines) {
      got.push(line);
      if (got.length === earlierPayloads.length + messages.length) {
        break;
      }
    }
    // Only the first run receives the non-UTF-8 frame, because later runs resume from the saved
    // position. splice(0) therefore empties the array.
    assert.deepEqual(got, [...earlierPayloads.splice(0), ...messages]);
    subscriber.kill('SIGTERM');
    assert.deepEqual(await once(subscriber, 'exit'), [0, null]);
  }
});

test('README snippets match the examples', () => {
  const examples = readdirSync(join(root, 'example')).map((name) => readFileSync(join(root, 'example', name), 'utf8'));
  const blocks = [...readFileSync(join(root, 'README.md'), 'utf8').matchAll(/```ts\n(.*?)```/gs)];
  assert.ok(blocks.length > 0);
  for (const [, code] of blocks) {
    assert.ok(examples.some((example) => example.includes(code!)), code);
  }
});

test('the lock file references only the public registry', () => {
  const lock = readFileSync(join(root, 'package-lock.json'), 'utf8');
  for (const [, address] of lock.matchAll(/"resolved": "([^"]*)"/g)) {
    assert.match(address!, /^https:\/\/registry\.npmjs\.org\//);
  }
});
