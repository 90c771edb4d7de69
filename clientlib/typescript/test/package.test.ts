import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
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

test('every entry point of the packed client loads, dials a host name and lets the process exit', async (t) => {
  const target = (await Server.start(t)).address.replace('127.0.0.1', 'localhost');
  const project = tempDir(t);
  await run(join(root, 'install-agent.sh'), [project]);
  const { exports } = JSON.parse(readFileSync(join(root, 'package.json'), 'utf8'));
  const entryPoints = Object.keys(exports).filter((path) => !path.endsWith('.json')).map((path) => `@fanfare/client${path.slice(1)}`);
  const exportedNames = [];
  for (const [file, load] of [['user.mjs', 'await import'], ['user.cjs', 'require']] as const) {
    writeFileSync(join(project, file), `(async () => {
      const api = {};
      for (const name of ${JSON.stringify(entryPoints)}) Object.assign(api, ${load}(name));
      const client = new api.Client({ targets: '${target}', token: 'unused', channelOptions: { 'grpc.enable_http_proxy': 0 } });
      const stream = { channel: 'c', scope: '${file}' };
      await client.subscribe(stream).next();
      const { position } = await client.publish(stream);
      client.close();
      await new api.Client({ targets: '${target}' }).getStream(stream); // its keepalives must not prevent the exit
      console.log(position instanceof api.Position, position.sequence, api.fanfareServiceDefinition.publish.path);
      console.log(Object.keys(api).sort().join());
    })();`);
    const [result, names] = (await run(process.execPath, [join(project, file)], { timeout: 20_000 })).stdout.split('\n');
    assert.equal(result, 'true 1n /fanfare.v1.FanfareService/Publish', file);
    exportedNames.push(names);
  }
  assert.equal(exportedNames[0], exportedNames[1]);
});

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
