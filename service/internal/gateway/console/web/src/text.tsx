// Renders untrusted names and payloads. Control, bidirectional and zero-width characters
// are shown as escapes so that they cannot disguise text.

/** A run of ordinary text, or one escaped character. */
export interface Part {
  text: string;
  escaped: boolean;
}

const unsafeCharacters =
  /[\u0000-\u001f\u007f-\u009f\u00ad\u061c\u180e\u200b\u200e\u200f\u2028-\u202e\u2060-\u2064\u2066-\u206f\ufeff\ufff9-\ufffb\u{e0000}-\u{e007f}]|[\ud800-\udfff]/gu;

/** Splits text into ordinary runs and escaped characters. Characters in `unescapedChars` are not escaped. */
export function escapeParts(text: string, unescapedChars = ''): Part[] {
  const out: Part[] = [];
  let runStart = 0;
  for (const match of text.matchAll(unsafeCharacters)) {
    if (unescapedChars.includes(match[0])) {
      continue;
    }
    if (match.index > runStart) {
      out.push({ text: text.slice(runStart, match.index), escaped: false });
    }
    out.push({ text: escape(match[0]), escaped: true });
    runStart = match.index + match[0].length;
  }
  if (runStart < text.length) {
    out.push({ text: text.slice(runStart), escaped: false });
  }
  return out;
}

/** Like escapeParts, but also escapes leading and trailing whitespace. */
export function nameParts(name: string): Part[] {
  const start = name.length - name.trimStart().length;
  const end = Math.max(start, name.trimEnd().length);
  const escapeAll = (text: string) => Array.from(text, (c) => ({ text: escape(c), escaped: true }));
  return [...escapeAll(name.slice(0, start)), ...escapeParts(name.slice(start, end)), ...escapeAll(name.slice(end))];
}

/** Escapes text for titles and screen reader announcements. */
export function escapeText(text: string): string {
  return escapeParts(text)
    .map((p) => p.text)
    .join('');
}

function escape(character: string): string {
  switch (character) {
    case '\n':
      return '\\n';
    case '\r':
      return '\\r';
    case '\t':
      return '\\t';
  }
  const code = character.codePointAt(0)!.toString(16);
  return code.length > 4 ? `\\u{${code}}` : `\\u${code.padStart(4, '0')}`;
}

/** Renders untrusted text with escapes and bidirectional isolation. */
export function Text({ value, unescapedChars }: { value: string; unescapedChars?: string }) {
  return <BidiIsolated parts={escapeParts(value, unescapedChars)} />;
}

function BidiIsolated({ parts }: { parts: Part[] }) {
  return <bdi>{parts.map((p) => (p.escaped ? <span class="escape">{p.text}</span> : p.text))}</bdi>;
}

/** A channel or scope with more characters than this may be clipped, so it gets a tooltip. */
const tooltipThreshold = 100;

/** Renders a stream's name. The scope may be empty. */
export function StreamText({ channel, scope }: { channel: string; scope: string }) {
  return (
    <span
      class="stream-name"
      title={
        channel.length > tooltipThreshold || scope.length > tooltipThreshold
          ? `${escapeText(channel)} › ${escapeText(scope)}`
          : undefined
      }
    >
      <span class="channel">
        <BidiIsolated parts={nameParts(channel)} />
      </span>
      <span class="scope">{scope === '' ? <i>no scope</i> : <BidiIsolated parts={nameParts(scope)} />}</span>
    </span>
  );
}
