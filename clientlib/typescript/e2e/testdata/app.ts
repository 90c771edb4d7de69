// The application code that the routes in docs/guides/ai-sdk.md import.
import { readFile, writeFile } from 'node:fs/promises';
import { createInterface } from 'node:readline';

import type { ResumableStreamContext } from '@fanfare/client/resumable-stream';
import { MockLanguageModelV4 } from 'ai/test';
import type { ResumableStreamContext as Original } from 'resumable-stream';

/** Compiles only if a context can replace that of the original package. */
export const asOriginal = (context: ResumableStreamContext): Original => context;

export const saveAnswerId = (chatId: string, answerId: string) => writeFile(`${chatId}.chat`, answerId);
export const loadAnswerId = (chatId: string) => readFile(`${chatId}.chat`, 'utf8').catch(() => undefined);

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Produces 5,000 chunks. It waits for a line of input before each 1,000. */
export const model = new MockLanguageModelV4({
  doStream: async ({ abortSignal }) => {
    abortSignal?.addEventListener('abort', () => console.log('model aborted'));
    let n = 0;
    return {
      stream: new ReadableStream({
        start: (controller) => controller.enqueue({ type: 'text-start', id: 't' }),
        async pull(controller) {
          if (n % 1000 === 0) await lines.next();
          controller.enqueue({ type: 'text-delta', id: 't', delta: `${n++} é😀\n` });
          if (n === 5000) {
            const tokens = { total: n, noCache: n, cacheRead: 0, cacheWrite: 0, text: n, reasoning: 0 };
            controller.enqueue({ type: 'text-end', id: 't' });
            controller.enqueue({ type: 'finish', finishReason: { unified: 'stop', raw: undefined }, usage: { inputTokens: tokens, outputTokens: tokens } });
            controller.close();
          }
        },
      }),
    };
  },
});
