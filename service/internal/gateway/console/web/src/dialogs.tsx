import { useState } from 'preact/hooks';
import { failureMessage, withTimeout } from './api';
import { TokenCommand } from './commands';
import { Dialog, Notice } from './components';
import { closeStream, epochOf, getStream, sealStream, streamName, type Stream } from './protocol';
import { setToken, tokenDialogOpen, tokenPrompt } from './session';
import { StreamText, Text } from './text';

function closeTokenDialog() {
  tokenDialogOpen.value = false;
}

export function TokenDialog() {
  const submit = (event: Event) => {
    event.preventDefault();
    const value = String(new FormData(event.currentTarget as HTMLFormElement).get('token') ?? '');
    const token = value.trim().replace(/^bearer\s+/i, '');
    if (/^[!-~]+$/.test(token)) {
      setToken(token);
    } else {
      setToken('', 'This is not a token: a token has no spaces, and only ASCII characters.');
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

/** Fails if the stream has been replaced while the dialog was open. The server checks that only for a close. */
async function checkSameEpoch(stream: Stream) {
  const current = await withTimeout((signal) => getStream(streamName(stream), signal));
  if (!current || epochOf(current.head) !== epochOf(stream.head)) {
    throw new Error('its epoch has changed, so it may have been closed or reopened; cancel, and check it again');
  }
}

/** Asks for confirmation, then closes or seals a stream. `stream` is its state when the user chose the action. */
export function EndStreamDialog({ action, stream, onDone }: { action: EndAction; stream: Stream; onDone: () => void }) {
  const { label, busyLabel, effect, run } = endActions[action];
  const [error, setError] = useState('');
  const [busy, setBusy] = useState(false);
  const confirm = async () => {
    setBusy(true);
    setError('');
    try {
      await checkSameEpoch(stream);
      await run(stream);
      onDone();
    } catch (err) {
      setError(failureMessage(`${action} the stream`, err));
      setBusy(false);
    }
  };
  const cancel = () => !busy && onDone(); // a request that was sent cannot be taken back
  return (
    <Dialog title={`${label} this stream?`} onClose={cancel}>
      <p>
        <StreamText channel={stream.channel} scope={stream.scope ?? ''} />
      </p>
      <p>
        All subscriptions will end after receiving the remaining frames. {effect} The newest position was{' '}
        <code class="position">{stream.head}</code>.
      </p>
      {error !== '' && (
        <Notice kind="bad" reveal>
          <Text value={error} />
        </Notice>
      )}
      <div class="dialog-buttons">
        <button type="button" autofocus aria-disabled={busy} onClick={cancel}>
          Cancel
        </button>
        <button type="button" class="danger" data-action aria-disabled={busy} onClick={() => !busy && void confirm()}>
          {busy ? busyLabel : `${label} stream`}
        </button>
      </div>
    </Dialog>
  );
}
