// The page for one stream: its statistics, live frames, charts, members and a publish form.
import { useMemo, useState } from 'preact/hooks';
import { ApiError, errorMessage } from './api';
import { Chart } from './chart';
import { EndStreamDialog, type EndAction } from './dialogs';
import { formatAgo, formatCount, formatDate, formatRate } from './format';
import { Stat, Notice } from './components';
import { Members } from './members';
import { usePoll } from './poll';
import { backlogSize, epochOf, getStream, sequenceOf, streamKey, type Stream, type StreamName } from './protocol';
import { PublishForm } from './publish';
import { chartWindow, Counter } from './rates';
import { serverNow, connectionError } from './replica';
import { link } from './route';
import { TailView } from './tail-view';
import { StreamText, Text } from './text';

interface StreamState {
  stream: Stream | undefined;
  error: string;
}

export function StreamView({ name }: { name: StreamName }) {
  const [state, setState] = useState<StreamState>();
  const [action, setAction] = useState<EndAction>();
  const counter = useMemo(() => new Counter(), [name.channel, name.scope]);
  const unsentHistory = useMemo<{ at: number; value: number }[]>(() => [], [name.channel, name.scope]);

  usePoll(
    async (abortSignal) => {
      let nextState: StreamState;
      try {
        const stream = await getStream(name, abortSignal);
        const at = performance.now();
        counter.record(sequenceOf(stream.head), at);
        unsentHistory.push({ at, value: Number(stream.behind ?? 0) });
        while (unsentHistory[0] && unsentHistory[0].at < at - chartWindow) {
          unsentHistory.shift();
        }
        nextState = { stream, error: '' };
      } catch (err) {
        const missing = err instanceof ApiError && err.status === 404;
        nextState = { stream: missing ? undefined : state?.stream, error: missing ? '' : errorMessage(err) };
      }
      if (!abortSignal.aborted) {
        setState(nextState);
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
            {stream?.sealed && <span class="badge">sealed</span>}
          </h2>
          <div class="actions">
            <a class="button" href={link('streams', { channel: name.channel })}>
              Streams in this channel
            </a>
            {/* These buttons use aria-disabled, because the disabled attribute would remove keyboard focus. */}
            <button
              type="button"
              name="seal"
              aria-disabled={!stream || stream.sealed === true}
              onClick={() => stream && !stream.sealed && setAction('seal')}
            >
              Seal stream…
            </button>
            <button
              type="button"
              class="danger"
              aria-disabled={!stream || stream.closed === true}
              onClick={() => stream && !stream.closed && setAction('close')}
            >
              Close stream…
            </button>
          </div>
        </div>
        {state && state.error !== '' && connectionError.value === '' && (
          <Notice kind="bad">
            Could not load the stream: <Text value={state.error} />
          </Notice>
        )}
        {state && !stream && state.error === '' && (
          <Notice kind="warn">This stream does not exist yet. Publishing a frame creates it.</Notice>
        )}
        {stream?.closed && <Notice kind="warn">The stream is closed. The next publish opens it again.</Notice>}
        {stream?.sealed && (
          <Notice kind="warn">The stream is sealed. It can be replayed, but it accepts no more frames.</Notice>
        )}
        <StreamStats stream={stream} counter={counter} />
      </section>
      <div class="columns">
        <TailView name={name} epoch={stream ? epochOf(stream.head) : undefined} />
        <div class="column">
          <section class="panel" aria-label="Charts">
            <Chart
              title="Frames"
              unit="/s"
              series={[{ label: 'published', color: '--series-1', points: counter.rates() }]}
            />
            <Chart
              title="Unsent"
              unit="frames"
              series={[{ label: 'slowest subscriber', color: '--series-3', points: unsentHistory }]}
            />
          </section>
          {/* Reserved streams have no members. */}
          {!name.channel.startsWith('fanfare.') && <Members key={streamKey(name)} name={name} />}
          <section class="panel" aria-labelledby="publish-title">
            <h3 id="publish-title">Publish to this stream</h3>
            <PublishForm stream={name} fixedStream collapsed />
          </section>
        </div>
      </div>
      {action && stream && <EndStreamDialog action={action} stream={stream} onDone={() => setAction(undefined)} />}
    </>
  );
}

function StreamStats({ stream, counter }: { stream: Stream | undefined; counter: Counter }) {
  const now = serverNow();
  return (
    <dl class="stats">
      <Stat name="Frames/s">{formatRate(counter.rate())}</Stat>
      <Stat name="Subscribers on this replica">{stream ? formatCount(stream.subscribers ?? 0) : '–'}</Stat>
      <Stat name="Unsent">{stream ? formatCount(BigInt(stream.behind ?? 0)) : '–'}</Stat>
      <Stat name="Backlog">{stream ? formatCount(backlogSize(stream)) : '–'}</Stat>
      <Stat name="Head" wide>
        {stream ? <code class="position">{stream.head}</code> : '–'}
      </Stat>
      <Stat name="Updated">
        {stream ? <span title={formatDate(stream.updated)}>{formatAgo(stream.updated, now)}</span> : '–'}
      </Stat>
      <Stat name="Created">{stream ? formatDate(stream.created) : '–'}</Stat>
    </dl>
  );
}
