// Commands that the user can copy. They reach this server at the address that the browser uses.
import { useEffect, useRef, useState } from 'preact/hooks';
import { apiRoot, apiUrl } from './api';
import { token } from './session';

/** Shows a command and a button that copies it to the clipboard. */
export function Command({ label, text }: { label: string; text: string }) {
  const code = useRef<HTMLPreElement>(null);
  const [feedback, setFeedback] = useState('');
  useEffect(() => setFeedback(''), [text]);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setFeedback('Copied');
    } catch {
      // A page without TLS has no clipboard, except on localhost.
      getSelection()?.selectAllChildren(code.current!);
      setFeedback('Press Ctrl+C or ⌘+C');
    }
  };
  return (
    <div class="command">
      <div class="command-head">
        <span>{label}</span>
        <button
          type="button"
          class="quiet small"
          onClick={copy}
          onBlur={() => setFeedback('')}
          aria-label={`Copy: ${label}`}
        >
          <span aria-live="polite">{feedback || 'Copy'}</span>
        </button>
      </div>
      <pre ref={code} tabIndex={0} role="group" aria-label={label}>
        {text}
      </pre>
    </div>
  );
}

function withTokenHint(label: string): string {
  return token.value === '' ? label : `${label} (set FANFARE_TOKEN first)`;
}

/** A command of the CLI, which the HTTP port also serves. It is omitted under a path prefix, which gRPC cannot have. */
export function CliCommand({ label, args }: { label: string; args: string }) {
  if (apiRoot.pathname !== '/') {
    return null;
  }
  const tls = apiRoot.protocol === 'https:';
  const server = `${apiRoot.hostname}:${apiRoot.port || (tls ? 443 : 80)}`;
  return <Command label={withTokenHint(label)} text={`fanfare ${args} --server '${server}'${tls ? ' --tls' : ''}`} />;
}

export function CurlCommand(props: { label: string; path: string; query: Record<string, string>; args: string }) {
  const authorization = token.value === '' ? '' : ' -H "authorization: Bearer $FANFARE_TOKEN"';
  const text = `curl '${apiUrl(props.path, props.query)}' ${props.args}${authorization}`;
  return <Command label={withTokenHint(props.label)} text={text} />;
}

/** The command that signs a token with which the console can show everything. */
export function TokenCommand() {
  return (
    <Command
      label="Create a token with the server's secret file"
      text="fanfare token --jwt-secret-file secret --admin --subscribe '*' --subscribe fanfare.feed --presence '*'"
    />
  );
}
