// The application code that the routes in docs/guides/ai-sdk.md import.
import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs';
import { createInterface } from 'node:readline';

import type { ResumableStreamContext } from '@fanfare/client/resumable-stream';
import { jsonSchema, tool, type UIMessage } from 'ai';
import { MockLanguageModelV4 } from 'ai/test';
import type { ResumableStreamContext as Original } from 'resumable-stream';

/** Compiles only if a context can replace that of the original package. */
export const asOriginal = (context: ResumableStreamContext): Original => context;

interface SavedChat {
  messages: UIMessage[];
  answerId?: string;
}

const read = (chatId: string): SavedChat =>
  existsSync(`${chatId}.chat`) ? JSON.parse(readFileSync(`${chatId}.chat`, 'utf8')) : { messages: [] };

export function saveChat(chatId: string, chat: SavedChat) {
  writeFileSync(`${chatId}.new`, JSON.stringify(chat));
  renameSync(`${chatId}.new`, `${chatId}.chat`);
}

export const loadChat = async (chatId: string) => read(chatId);
export const startAnswer = async (chatId: string, answerId: string, messages: UIMessage[]) => saveChat(chatId, { messages, answerId });

export async function finishAnswer(chatId: string, answerId: string, messages: UIMessage[]) {
  if (read(chatId).answerId === answerId) saveChat(chatId, { messages });
}

const inputSchema = jsonSchema({ type: 'object' });
export const tools = {
  locate: tool({ inputSchema, outputSchema: jsonSchema({ type: 'string' }) }), // the page runs it
  pay: tool({ inputSchema, needsApproval: true, execute: () => 'paid' }),
};

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/**
 * Follows the script in the user's last message, which has words, the tools' names and "count", for
 * 1,000 chunks. At each "...", it waits for a line of input. After a tool, the next call continues.
 */
export const model = new MockLanguageModelV4({
  doStream: async ({ prompt, abortSignal }) => {
    abortSignal?.addEventListener('abort', () => console.log('model aborted'));
    const asked = prompt.map(({ role }) => role).lastIndexOf('user');
    const { text: script } = prompt[asked].content[0] as { text: string };
    const step = prompt.slice(asked).filter(({ role }) => role === 'tool').length;
    const words = script.split(/(?<=locate|pay) /)[step].split(' ');
    const toolName = words.at(-1)! in tools ? words.pop() : undefined;
    let n = 0;
    return {
      stream: new ReadableStream({
        async start(controller) {
          const write = (delta: string) => controller.enqueue({ type: 'text-delta', id: 't', delta });
          controller.enqueue({ type: 'text-start', id: 't' });
          for (const word of words) {
            if (word === '...') await lines.next();
            else if (word === 'count') Array.from({ length: 1000 }, () => write(`${n++} é😀\n`));
            else write(word);
          }
          controller.enqueue({ type: 'text-end', id: 't' });
          if (toolName) controller.enqueue({ type: 'tool-call', toolCallId: crypto.randomUUID(), toolName, input: '{}' });
          const tokens = { total: n, noCache: n, cacheRead: 0, cacheWrite: 0, text: n, reasoning: 0 };
          const finishReason = { unified: toolName ? 'tool-calls' : 'stop', raw: undefined } as const;
          controller.enqueue({ type: 'finish', finishReason, usage: { inputTokens: tokens, outputTokens: tokens } });
          controller.close();
        },
      }),
    };
  },
});
