// Renders a stream's most recent frames (the live tail) as expandable rows, newest first.
import { useEffect, useMemo, useRef, useState } from 'preact/hooks';
import { Notice } from './components';
import { formatBytes, formatCount, formatTime, pluralize } from './format';
import { formatFull, formatPreview } from './payload';
import { backlogSize, sequenceOf, type Stream, type StreamName } from './protocol';
import { connectionError } from './query';
import { Tail, type Item, type Note, type FrameItem } from './tail';
import type { SubscriptionStatus } from './fanfare-module';
import { escapeText, Text } from './text';

/** The minimum time between screen reader announcements, in milliseconds. */
const announceInterval = 3000;

export function TailView({ name, stream }: { name: StreamName; stream: Stream | undefined }) {
  const tail = useMemo(() => new Tail(name), [name.channel, name.scope]);
  useEffect(() => tail.watch(), [tail]);
  useEffect(() => tail.resubscribeIfRecreated(stream?.head), [tail, stream]);
  const paused = tail.paused.value;
  const list = useRef<HTMLOListElement>(null);
  // Older frames are added below the visible part of the list, so scroll to where they begin.
  const loadOlder = async () => {
    const lastRow = list.current?.lastElementChild as HTMLElement | undefined;
    await tail.loadOlder();
    requestAnimationFrame(() => list.current?.scrollTo({ top: lastRow?.offsetTop }));
  };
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
            name="pause"
            onClick={() => (paused ? tail.resume() : tail.pause())}
          >
            {paused ? 'Resume' : 'Pause'}
            {paused && tail.pendingCount.value > 0 && ` (${tail.pendingCount.value} new)`}
          </button>
        </div>
      </div>
      <p class="tail-state">
        <StatusText status={tail.status.value} /> {paused ? 'Paused; new frames are not shown.' : 'Newest first.'}
      </p>
      <Announcer tail={tail} />
      {tail.renderedItems.value.length === 0 ? (
        <p class="empty">New frames appear here as they are published.</p>
      ) : (
        <ol ref={list} class="tail-list" tabIndex={0} aria-label="Frames, newest first" reversed>
          {tail.renderedItems.value.map((item) => (
            <Row key={item.key} item={item} />
          ))}
        </ol>
      )}
      {stream && !stream.closed && <OlderFrames tail={tail} stream={stream} onLoad={loadOlder} />}
    </section>
  );
}

/** Says what precedes the frames in the list, and offers to load it. */
function OlderFrames({ tail, stream, onLoad }: { tail: Tail; stream: Stream; onLoad: () => void }) {
  const { loading, error } = tail.olderFrames.value;
  const position = tail.oldestPosition;
  const oldestStored = BigInt(stream.oldest ?? 1);
  const remaining = position ? sequenceOf(position) - oldestStored : 0n;
  if (remaining > 0n) {
    return (
      <>
        <p class="tail-state tail-older">
          {formatCount(remaining)} older {remaining === 1n ? 'frame is' : 'frames are'} stored.{' '}
          <button type="button" class="small" aria-disabled={loading} onClick={onLoad}>
            {loading ? 'Loading…' : 'Load older frames'}
          </button>
        </p>
        {error !== '' && (
          <Notice kind="bad" reveal>
            <Text value={error} />
          </Notice>
        )}
      </>
    );
  }
  const trimmed = position ? sequenceOf(position) > 1n : oldestStored > 1n && backlogSize(stream) === 0n;
  return trimmed ? (
    <p class="tail-state tail-older">Earlier frames were trimmed and can no longer be replayed.</p>
  ) : null;
}

function StatusText({ status }: { status: SubscriptionStatus }) {
  switch (status.state) {
    case 'open':
      // The health check notices a silent server sooner than the subscription does.
      if (connectionError.value !== '') {
        return <span class="age">Not live: the server does not respond.</span>;
      }
      return status.listening ? <>Live.</> : <span class="age">Not live: the server has lost its database.</span>;
    case 'waiting':
      return (
        <span class="age">
          Reconnecting: <Text value={status.error?.message ?? 'no response'} />.
        </span>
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

function downloadPayload(frame: FrameItem['frame'], payload: Uint8Array) {
  const url = URL.createObjectURL(new Blob([payload as BlobPart]));
  const link = document.createElement('a');
  link.href = url;
  link.download = `frame-${frame.position ?? 'ephemeral'}`;
  link.click();
  URL.revokeObjectURL(url);
}
