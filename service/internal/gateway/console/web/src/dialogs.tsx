import { useState } from 'preact/hooks';
import { tokenDialogOpen, errorMessage, setToken, tokenPrompt } from './api';
import { Command, Dialog, Notice } from './components';
import { closeStream, epochOf, sealStream, streamName, type Stream } from './protocol';
import { StreamText, Text } from './text';

function closeTokenDialog() {
  tokenDialogOpen.value = false;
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
    <Dialog title="Sign in with a token" onClose={closeTokenDialog}>
      <form onSubmit={submit}>
        <p role="alert">{tokenPrompt.value}</p>
        <TokenCommand />
        <p>
          If the server has only public keys, get a token from your identity provider. The token needs <i>subscribe</i>{' '}
          permission to view streams, <i>presence</i> to view their members, <i>publish</i> to publish, <i>seal</i> to
          seal streams and <i>admin</i> to close them. The token is stored only until you close this tab.
        </p>
        <div class="field">
          <label for="token">Token</label>
          <input id="token" name="token" type="password" autocomplete="off" required autofocus spellcheck={false} />
        </div>
        <div class="dialog-buttons">
          <button type="button" onClick={closeTokenDialog}>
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

/** The two ways to end a stream, each with its dialog text and API call. */
const endActions = {
  close: {
    label: 'Close',
    busyLabel: 'Closing…',
    effect: 'The backlog can no longer be replayed, and the next publish reopens the stream at sequence 1.',
    run: (stream: Stream) => closeStream(streamName(stream), epochOf(stream.head)),
  },
  seal: {
    label: 'Seal',
    busyLabel: 'Sealing…',
    effect: 'The backlog can still be replayed, but publishing will fail. This cannot be undone.',
    run: (stream: Stream) => sealStream(streamName(stream)),
  },
};

export type EndAction = keyof typeof endActions;

/** Asks for confirmation, then closes or seals a stream. */
export function EndStreamDialog({ action, stream, onDone }: { action: EndAction; stream: Stream; onDone: () => void }) {
  const { label, busyLabel, effect, run } = endActions[action];
  const [error, setError] = useState('');
  const [busy, setBusy] = useState(false);
  const confirm = async () => {
    setBusy(true);
    setError('');
    try {
      await run(stream);
      onDone();
    } catch (err) {
      setError(errorMessage(err));
      setBusy(false);
    }
  };
  return (
    <Dialog title={`${label} this stream?`} onClose={onDone}>
      <p>
        <StreamText channel={stream.channel} scope={stream.scope ?? ''} />
      </p>
      <p>
        All subscriptions will end after receiving the remaining frames. {effect} The newest position is{' '}
        <code class="position">{stream.head}</code>.
      </p>
      {error !== '' && (
        <Notice kind="bad">
          Could not {action} the stream: <Text value={error} />
        </Notice>
      )}
      <div class="dialog-buttons">
        <button type="button" autofocus onClick={onDone}>
          Cancel
        </button>
        <button type="button" class="danger" aria-disabled={busy} onClick={() => !busy && void confirm()}>
          {busy ? busyLabel : `${label} stream`}
        </button>
      </div>
    </Dialog>
  );
}
