// The form that publishes a frame.
import { useEffect, useId, useRef, useState } from 'preact/hooks';
import { ApiError, errorMessage, failureMessage } from './api';
import { formatBytes } from './format';
import { Notice } from './components';
import { toBase64 } from './payload';
import { publish, type FrameInput, type Published, type StreamName } from './protocol';
import { streamLink } from './route';
import { token } from './session';
import { Text } from './text';

interface Failure {
  /** The name of the invalid form control, or empty if the error is not about a control. */
  control: string;
  /** The cause, to show beside that control. */
  message: string;
  /** The outcome and its cause. */
  summary: string;
}

interface Props {
  stream: StreamName;
  /** The initial payload text. */
  text?: string;
  /** Hides the channel and scope inputs. */
  fixedStream?: boolean;
  /** Collapses the advanced options. */
  collapsed?: boolean;
  /** Disables publishing, because the stream is sealed. */
  sealed?: boolean;
  onPublished?: (name: StreamName) => void;
}

/** Maps proto field names to form control names. */
const controlsByField: Record<string, string> = {
  channel: 'channel',
  scope: 'scope',
  payload: 'payload',
  content_type: 'content-type',
  event_type: 'event-type',
  idempotency_key: 'key',
  headers: 'headers',
  ephemeral: 'ephemeral',
};

export function PublishForm({
  stream,
  text = '',
  fixedStream = false,
  collapsed = false,
  sealed = false,
  onPublished,
}: Props) {
  const form = useRef<HTMLFormElement>(null);
  const submitButton = useRef<HTMLButtonElement>(null);
  const advancedOptions = useRef<HTMLDetailsElement>(null);
  // Preserves the typed payload when the user switches from Text to File and back.
  const draft = useRef(text);
  const [fromFile, setFromFile] = useState(false);
  const [file, setFile] = useState<File>();
  const [ephemeral, setEphemeral] = useState(false);
  const [busy, setBusy] = useState(false);
  const [failure, setFailure] = useState<Failure>();
  const [result, setResult] = useState<{ frame: FrameInput; response: Published }>();
  useEffect(() => setResult(undefined), [token.value]);

  // The file input is empty whenever it appears.
  const chooseSource = (isFile: boolean) => {
    setFromFile(isFile);
    setFile(undefined);
  };

  const submit = async (event: Event) => {
    event.preventDefault();
    if (busy || sealed) {
      return;
    }
    const fields = new FormData(form.current!);
    const value = (name: string) => String(fields.get(name) ?? '');
    setBusy(true);
    setFailure(undefined);
    setResult(undefined);
    try {
      if (fromFile && !file) {
        throw new ApiError('choose a file first', 0, '', 'payload');
      }
      const headers = parseHeaders(value('headers'));
      const payload = fromFile ? new Uint8Array(await file!.arrayBuffer()) : new TextEncoder().encode(value('payload'));
      const frame: FrameInput = {
        channel: fixedStream ? stream.channel : value('channel'),
        scope: fixedStream ? stream.scope : value('scope'),
        payload_base64: toBase64(payload),
        content_type: value('content-type'),
        event_type: value('event-type'),
        headers,
        idempotency_key: ephemeral ? '' : value('key'),
        ephemeral,
        seal: fields.has('seal-after'),
      };
      const response = await publish(frame);
      setResult({ frame, response });
      onPublished?.({ channel: frame.channel, scope: frame.scope });
    } catch (err) {
      const field = err instanceof ApiError ? err.field.replace(/^frame\./, '').replace(/\[.*/, '') : '';
      const control = controlsByField[field] ?? '';
      if (advancedOptions.current?.querySelector(`[name="${control}"]`)) {
        advancedOptions.current.open = true;
      }
      // Server errors use field paths such as "frame.channel". Remove the "frame." prefix
      // for display.
      const shorten = (message: string) => message.replace(/\bframe\.(?=[a-z])/, '');
      setFailure({ control, message: shorten(errorMessage(err)), summary: shorten(failureMessage('publish', err)) });
    } finally {
      setBusy(false);
    }
  };

  const handleKeyDown = (event: KeyboardEvent) => {
    if (event.key === 'Enter' && (event.ctrlKey || event.metaKey) && !event.isComposing) {
      event.preventDefault();
      submitButton.current!.click(); // so that dropRepeatedClicks applies
    }
  };

  return (
    <form ref={form} class="publish" onSubmit={submit} onKeyDown={handleKeyDown} noValidate>
      {!fixedStream && (
        <div class="field-pair">
          <Field name="channel" label="Channel" hint="For example, chat/messages" failure={failure}>
            {(attrs) => <input {...attrs} defaultValue={stream.channel} autocomplete="off" spellcheck={false} />}
          </Field>
          <Field name="scope" label="Scope" hint="Optional; for example, a room ID" failure={failure}>
            {(attrs) => <input {...attrs} defaultValue={stream.scope} autocomplete="off" spellcheck={false} />}
          </Field>
        </div>
      )}
      <fieldset class="payload">
        <legend>Payload</legend>
        <div class="choices">
          <label>
            <input type="radio" name="source" checked={!fromFile} onChange={() => chooseSource(false)} /> Text
          </label>
          <label>
            <input type="radio" name="source" checked={fromFile} onChange={() => chooseSource(true)} /> File
          </label>
        </div>
        {fromFile ? (
          <Field
            name="payload"
            label="File"
            hint={file ? formatBytes(file.size) : 'Uploaded unchanged'}
            failure={failure}
          >
            {(attrs) => <input {...attrs} type="file" onChange={(e) => setFile(e.currentTarget.files?.[0])} />}
          </Field>
        ) : (
          <Field name="payload" label="Text" hint="Ctrl+Enter or ⌘+Enter to publish" failure={failure}>
            {(attrs) => (
              <textarea
                {...attrs}
                rows={4}
                spellcheck={false}
                defaultValue={draft.current}
                onInput={(e) => (draft.current = e.currentTarget.value)}
              />
            )}
          </Field>
        )}
      </fieldset>
      <details class="advanced" ref={advancedOptions} open={!collapsed}>
        <summary>Advanced options</summary>
        <div class="field-pair">
          <Field name="content-type" label="Content type" failure={failure}>
            {(attrs) => (
              <input
                {...attrs}
                key={`${fromFile} ${file?.type}`}
                defaultValue={fromFile ? (file?.type ?? '') : 'text/plain'}
                list="content-types"
                autocomplete="off"
                spellcheck={false}
              />
            )}
          </Field>
          <datalist id="content-types">
            <option value="text/plain" />
            <option value="application/json" />
            <option value="application/octet-stream" />
          </datalist>
          <Field name="event-type" label="Event type" hint="Used as the SSE event name" failure={failure}>
            {(attrs) => <input {...attrs} autocomplete="off" spellcheck={false} />}
          </Field>
        </div>
        <Field
          name="key"
          label="Idempotency key"
          hint={ephemeral ? 'Not for ephemeral frames' : 'Prevents duplicates when you retry'}
          failure={failure}
        >
          {(attrs) => <input {...attrs} disabled={ephemeral} autocomplete="off" spellcheck={false} />}
        </Field>
        <Field name="headers" label="Headers" hint="One per line, as name: value" failure={failure}>
          {(attrs) => <textarea {...attrs} rows={2} autocomplete="off" spellcheck={false} />}
        </Field>
        <label class="checkbox-field">
          <input
            type="checkbox"
            name="ephemeral"
            checked={ephemeral}
            onChange={(e) => setEphemeral(e.currentTarget.checked)}
          />
          <span>
            Ephemeral
            <small>Deliver to current subscribers without storing</small>
          </span>
        </label>
        <label class="checkbox-field">
          <input type="checkbox" name="seal-after" disabled={ephemeral} />
          <span>
            Seal the stream
            <small>{ephemeral ? 'Not for ephemeral frames' : 'Accept no more frames after this one'}</small>
          </span>
        </label>
      </details>
      <div class="submit">
        <button ref={submitButton} type="submit" class="primary" data-action aria-disabled={busy || sealed}>
          {busy ? 'Publishing…' : sealed ? 'The stream is sealed' : 'Publish'}
        </button>
        <Outcome key={failure ?? result} failure={failure} result={result} fixedStream={fixedStream} />
      </div>
    </form>
  );
}

/** Parses "name: value" lines. */
function parseHeaders(lines: string): Record<string, string> {
  const headers: Record<string, string> = {};
  for (const line of lines.split('\n')) {
    if (line.trim() === '') {
      continue;
    }
    const colon = line.indexOf(':');
    const name = line.slice(0, Math.max(0, colon)).trim();
    if (name === '') {
      throw new ApiError(`invalid header “${line.trim()}”: expected name: value`, 0, '', 'headers');
    }
    if (Object.hasOwn(headers, name)) {
      throw new ApiError(`duplicate header “${name}”`, 0, '', 'headers');
    }
    headers[name] = line.slice(colon + 1).trim();
  }
  return headers;
}

function Outcome(props: {
  failure: Failure | undefined;
  result: { frame: FrameInput; response: Published } | undefined;
  fixedStream: boolean;
}) {
  if (props.failure) {
    return (
      <Notice kind="bad" reveal>
        <Text value={props.failure.summary} />
      </Notice>
    );
  }
  if (!props.result) {
    return null;
  }
  const { frame, response } = props.result;
  return (
    <Notice kind="good" reveal>
      {frame.ephemeral ? (
        'Published, not stored.'
      ) : (
        <>
          {response.duplicate ? 'Already published at ' : 'Published at '}
          <code class="position">{response.position}</code>
          {frame.seal && ' and sealed.'}
        </>
      )}
      {!props.fixedStream && (
        <>
          {' '}
          <a href={streamLink(frame)}>Watch the stream</a>
        </>
      )}
    </Notice>
  );
}

interface FieldProps {
  name: string;
  label: string;
  hint?: string;
  failure: Failure | undefined;
  children: (attributes: ControlAttributes) => preact.JSX.Element;
}

interface ControlAttributes {
  id: string;
  name: string;
  'aria-invalid': boolean;
  'aria-describedby': string;
}

function Field({ name, label, hint, failure, children }: FieldProps) {
  const id = useId();
  const invalid = failure?.control === name;
  return (
    <div class={`field ${invalid ? 'invalid' : ''}`}>
      <label for={id}>{label}</label>
      {children({ id, name, 'aria-invalid': invalid, 'aria-describedby': `${id}-hint` })}
      <small id={`${id}-hint`}>{invalid ? <Text value={failure.message} /> : hint}</small>
    </div>
  );
}
