// Renders a stream's most recent frames (the live tail) as expandable rows, newest first.
import { useEffect, useMemo, useRef, useState } from 'preact/hooks';
import { formatBytes, formatTime, pluralize } from './format';
import { formatFull, formatPreview } from './payload';
import type { StreamName } from './protocol';
import { Tail, type Item, type Note, type FrameItem } from './tail';
import type { Frame, SubscriptionStatus } from './fanfare-module';
import { escapeText, Text } from './text';

/** The minimum time between screen reader announcements, in milliseconds. */
const announceInterval = 3000;

export function TailView({ name, epoch }: { name: StreamName; epoch: string | undefined }) {
  const tail = useMemo(() => new Tail(name), [name.channel, name.scope]);
  useEffect(() => tail.watch(), [tail]);
  useEffect(() => tail.resubscribeIfRecreated(epoch), [tail, epoch]);
  const paused = tail.paused.value;
  return (
    <section class="panel tail" aria-labelledby="tail-title">
      <div class="panel-head">
        <h3 id="tail-title">Live tail</h3>
        <div class="actions">
          <button type="button" class="small" onClick={() => tail.clear()}>
            Clear
          </button>
          <button
            type="button"
            class={`small ${paused ? 'primary' : ''}`}
            aria-pressed={paused}
            onClick={() => (paused ? tail.resume() : tail.pause())}
          >
            Pause{paused && tail.pendingCount.value > 0 && ` (${tail.pendingCount.value} new)`}
          </button>
        </div>
      </div>
      <p class="tail-state">
        <StatusText status={tail.status.value} /> {paused ? 'Paused; new frames are buffered.' : 'Newest first.'}
      </p>
      <Announcer tail={tail} />
      {tail.renderedItems.value.length === 0 ? (
        <p class="empty">No frames yet. New frames appear here as they are published.</p>
      ) : (
        <ol class="tail-list" tabIndex={0} aria-label="Frames, newest first" reversed>
          {tail.renderedItems.value.map((item) => (
            <Row key={item.key} item={item} />
          ))}
        </ol>
      )}
    </section>
  );
}

function StatusText({ status }: { status: SubscriptionStatus }) {
  switch (status.state) {
    case 'open':
      return <>Live.</>;
    case 'waiting':
      return (
        <>
          Reconnecting: <Text value={status.error?.message ?? 'no response'} />.
        </>
      );
    case 'paused':
      return <>Disconnected while the page is hidden.</>;
    case 'ended':
      return <>Ended.</>;
    default:
      return <>Connecting…</>;
  }
}

/** Periodically announces new frames to screen readers, except while paused. */
function Announcer({ tail }: { tail: Tail }) {
  const [message, setMessage] = useState('');
  const announcedCount = useRef(0);
  useEffect(() => {
    const id = window.setInterval(() => {
      const newCount = tail.renderedCount.value - announcedCount.current;
      const newest = tail.renderedItems.value.find((item) => item.kind === 'frame');
      if (newCount > 0 && newest) {
        announcedCount.current = tail.renderedCount.value;
        const { text, binary } = formatPreview(newest.payload);
        setMessage(
          `${pluralize(newCount, 'new frame')}, the newest: ${binary ? formatBytes(newest.payload.length) : escapeText(text.slice(0, 120))}`,
        );
      }
    }, announceInterval);
    return () => window.clearInterval(id);
  }, [tail]);
  return (
    <p class="sr-only" role="log" aria-live="polite" aria-label="New frames">
      {message}
    </p>
  );
}

function Row({ item }: { item: Item }) {
  return <li class="tail-new">{item.kind === 'frame' ? <FrameRow item={item} /> : <NoteRow note={item} />}</li>;
}

function NoteRow({ note }: { note: Note }) {
  return (
    <p class={`tail-note ${note.kind}`}>
      {formatTime(note.at)} <Text value={note.text} />
    </p>
  );
}

function FrameRow({ item }: { item: FrameItem }) {
  const [open, setOpen] = useState(false);
  const { frame, payload } = item;
  const formatted = formatPreview(payload);
  return (
    <details onToggle={(e) => setOpen(e.currentTarget.open)}>
      <summary>
        <span class="tail-meta">
          <b>{frame.position ? `#${frame.position.split('-')[1]}` : <span class="badge">ephemeral</span>}</b>
          <time dateTime={frame.created.toJSON() ?? ''}>{formatTime(frame.created)}</time>
          {frame.eventType !== '' && <Text value={frame.eventType} />}
          <span>{formatBytes(payload.length)}</span>
        </span>
        <span class="tail-preview">
          {payload.length === 0 ? <i>empty</i> : <Text value={formatted.text} />}
          {formatted.truncated && '…'}
        </span>
      </summary>
      {open && <FrameDetails item={item} />}
    </details>
  );
}

function FrameDetails({ item: { frame, payload } }: { item: FrameItem }) {
  const formatted = formatFull(payload, frame.contentType);
  const headers = Object.entries(frame.headers);
  return (
    <div class="tail-details">
      <dl class="stats">
        <div class="stat wide">
          <dt>Position</dt>
          <dd>{frame.position ? <code class="position">{frame.position}</code> : 'none (ephemeral)'}</dd>
        </div>
        <div class="stat">
          <dt>Content type</dt>
          <dd>{frame.contentType === '' ? '–' : <Text value={frame.contentType} />}</dd>
        </div>
        <div class="stat">
          <dt>Event type</dt>
          <dd>{frame.eventType === '' ? '–' : <Text value={frame.eventType} />}</dd>
        </div>
        {headers.map(([name, value]) => (
          <div class="stat" key={name}>
            <dt>
              <Text value={name} />
            </dt>
            <dd>
              <Text value={value} />
            </dd>
          </div>
        ))}
      </dl>
      <pre tabIndex={0} role="group" aria-label={formatted.binary ? 'Payload in hexadecimal' : 'Payload'}>
        <Text value={formatted.text} unescapedChars={'\n\t'} />
      </pre>
      <p class="tail-state">
        {formatted.binary && 'The payload is not UTF-8: its bytes are shown in hexadecimal. '}
        {formatted.truncated && `Truncated; the full payload is ${formatBytes(payload.length)}. `}
        <button type="button" class="small" onClick={() => downloadPayload(frame, payload)}>
          Download payload
        </button>
      </p>
    </div>
  );
}

function downloadPayload(frame: Frame, payload: Uint8Array) {
  const url = URL.createObjectURL(new Blob([payload as BlobPart]));
  const link = document.createElement('a');
  link.href = url;
  link.download = `frame-${frame.position ?? 'ephemeral'}`;
  link.click();
  URL.revokeObjectURL(url);
}
