// The view of one stream.
import { useMemo, useState } from 'preact/hooks';
import { ApiError, errorMessage } from './api';
import { Chart } from './chart';
import { CloseDialog } from './dialogs';
import { ago, count, date, rate } from './format';
import { Stat, Notice } from './components';
import { usePoll } from './poll';
import { backlogOf, getStream, positionText, sequenceOf, type Stream, type StreamName } from './protocol';
import { PublishForm } from './publish';
import { chartWindow, Counter } from './rates';
import { serverNow, unreachable } from './replica';
import { link } from './route';
import { TailView } from './tail-view';
import { StreamText, Text } from './text';

interface StreamState {
  stream: Stream | undefined;
  error: string;
}

export function StreamView({ name }: { name: StreamName }) {
  const [state, setState] = useState<StreamState>();
  const [closing, setClosing] = useState(false);
  const counter = useMemo(() => new Counter(), [name.channel, name.scope]);
  const behind = useMemo<{ at: number; value: number }[]>(() => [], [name.channel, name.scope]);

  usePoll(
    async (abortSignal) => {
      let next: StreamState;
      try {
        const stream = await getStream(name, abortSignal);
        const at = performance.now();
        counter.record(sequenceOf(stream.head), at);
        behind.push({ at, value: Number(stream.behind ?? 0) });
        while (behind[0] && behind[0].at < at - chartWindow) {
          behind.shift();
        }
        next = { stream, error: '' };
      } catch (err) {
        const missing = err instanceof ApiError && err.status === 404;
        next = { stream: missing ? undefined : state?.stream, error: missing ? '' : errorMessage(err) };
      }
      if (!abortSignal.aborted) {
        setState(next);
      }
    },
    [name.channel, name.scope],
  );

  const stream = state?.stream;
  return (
    <>
      <section class="panel stream-head" aria-labelledby="stream-title">
        <div class="panel-head">
          <h2 id="stream-title">
            <StreamText channel={name.channel} scope={name.scope} />
            {stream?.closed && <span class="badge">closed</span>}
          </h2>
          <div class="actions">
            <a class="button" href={link('streams', { channel: name.channel })}>
              Streams in this channel
            </a>
            {/* aria-disabled instead of disabled, which would drop keyboard focus. */}
            <button
              type="button"
              class="danger"
              aria-disabled={!stream || stream.closed === true}
              onClick={() => setClosing(stream !== undefined && !stream.closed)}
            >
              Close stream…
            </button>
          </div>
        </div>
        {state && state.error !== '' && unreachable.value === '' && (
          <Notice kind="bad">
            Could not load the stream: <Text value={state.error} />
          </Notice>
        )}
        {state && !stream && state.error === '' && (
          <Notice kind="warn">This stream does not exist yet. Publishing a frame creates it.</Notice>
        )}
        {stream?.closed && <Notice kind="warn">The stream is closed. The next publish opens it again.</Notice>}
        <StreamStats stream={stream} counter={counter} />
      </section>
      <div class="columns">
        <TailView name={name} />
        <div class="column">
          <section class="panel" aria-label="Charts">
            <Chart
              title="Frames"
              unit="/s"
              series={[{ label: 'published', color: '--series-1', points: counter.rates() }]}
            />
            <Chart
              title="Lag"
              unit="frames"
              series={[{ label: 'slowest subscriber', color: '--series-3', points: behind }]}
            />
          </section>
          <section class="panel" aria-labelledby="publish-title">
            <h3 id="publish-title">Publish to this stream</h3>
            <PublishForm stream={name} fixed collapsed />
          </section>
        </div>
      </div>
      {closing && stream && <CloseDialog stream={stream} onDone={() => setClosing(false)} />}
    </>
  );
}

function StreamStats({ stream, counter }: { stream: Stream | undefined; counter: Counter }) {
  const now = serverNow();
  return (
    <dl class="stats">
      <Stat name="Frames/s">{rate(counter.rate())}</Stat>
      <Stat name="Subscribers">{stream ? count(stream.subscribers ?? 0) : '–'}</Stat>
      <Stat name="Lag">{stream ? count(BigInt(stream.behind ?? 0)) : '–'}</Stat>
      <Stat name="Backlog">{stream ? count(backlogOf(stream)) : '–'}</Stat>
      <Stat name="Head" wide>
        {stream ? <code class="position">{positionText(stream.head)}</code> : '–'}
      </Stat>
      <Stat name="Updated">{stream ? <span title={date(stream.updated)}>{ago(stream.updated, now)}</span> : '–'}</Stat>
      <Stat name="Created">{stream ? date(stream.created) : '–'}</Stat>
    </dl>
  );
}
