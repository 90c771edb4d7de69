import { useState } from 'preact/hooks';
import { tokenDialogOpen, errorMessage, setToken, tokenPrompt } from './api';
import { Dialog, Notice } from './components';
import { closeStream, formatPosition, type Stream } from './protocol';
import { StreamText, Text } from './text';

function dismiss() {
  tokenDialogOpen.value = false;
}

export function TokenDialog() {
  const submit = (event: Event) => {
    event.preventDefault();
    const value = String(new FormData(event.currentTarget as HTMLFormElement).get('token') ?? '');
    const token = value.trim().replace(/^bearer\s+/i, '');
    if (token !== '') {
      setToken(token);
    }
  };
  return (
    <Dialog title="Sign in with a token" onClose={dismiss}>
      <form onSubmit={submit}>
        <p role="alert">{tokenPrompt.value}</p>
        <p>
          The token needs <i>subscribe</i> permission to view streams, <i>publish</i> to publish and <i>admin</i> to
          close streams. It is stored only until you close this tab.
        </p>
        <div class="field">
          <label for="token">Token</label>
          <input id="token" name="token" type="password" autocomplete="off" required autofocus spellcheck={false} />
        </div>
        <div class="dialog-buttons">
          <button type="button" onClick={dismiss}>
            Not now
          </button>
          <button type="submit" class="primary">
            Sign in
          </button>
        </div>
      </form>
    </Dialog>
  );
}

export function CloseDialog({ stream, onDone }: { stream: Stream; onDone: (closed: boolean) => void }) {
  const [error, setError] = useState('');
  const [busy, setBusy] = useState(false);
  const close = async () => {
    setBusy(true);
    setError('');
    try {
      await closeStream({ channel: stream.channel, scope: stream.scope ?? '' }, stream.head?.epoch ?? '0');
      onDone(true);
    } catch (err) {
      setError(errorMessage(err));
      setBusy(false);
    }
  };
  return (
    <Dialog title="Close this stream?" onClose={() => onDone(false)}>
      <p class="named">
        <StreamText channel={stream.channel} scope={stream.scope ?? ''} />
      </p>
      <p>
        All subscriptions will end after receiving the remaining frames, and the backlog can no longer be replayed. The
        next publish reopens the stream at sequence 1. The newest position is{' '}
        <code class="position">{formatPosition(stream.head)}</code>.
      </p>
      {error !== '' && (
        <Notice kind="bad">
          Could not close the stream: <Text value={error} />
        </Notice>
      )}
      <div class="dialog-buttons">
        <button type="button" autofocus onClick={() => onDone(false)}>
          Cancel
        </button>
        <button type="button" class="danger" aria-disabled={busy} onClick={() => !busy && void close()}>
          {busy ? 'Closing…' : 'Close stream'}
        </button>
      </div>
    </Dialog>
  );
}
