// The page for one stream: its statistics, live frames, charts, members and a publish form.
import { useMemo, useState } from 'preact/hooks';
import { Chart } from './chart';
import { serverNow } from './clock';
import { EndStreamDialog, type EndAction } from './dialogs';
import { formatAgo, formatCount, formatDate, formatRate } from './format';
import { Stat, Notice } from './components';
import { Members } from './members';
import { backlogSize, getStream, isReserved, sequenceOf, type Stream, type StreamName } from './protocol';
import { PublishForm } from './publish';
import { Age, QueryStatus, useQuery } from './query';
import { chartWindow, Counter } from './rates';
import { link } from './route';
import { TailView } from './tail-view';
import { StreamText } from './text';

/** Give this component a key that changes with `name`. */
export function StreamView({ name }: { name: StreamName }) {
  const [dialog, setDialog] = useState<{ action: EndAction; stream: Stream }>();
  const counter = useMemo(() => new Counter(), []);
  const unsentHistory = useMemo<{ at: number; value: number }[]>(() => [], []);

  const query = useQuery(async (signal) => {
    const stream = await getStream(name, signal);
    const at = performance.now();
    counter.record(stream ? sequenceOf(stream.head) : 0n, at);
    unsentHistory.push({ at, value: Number(stream?.behind ?? 0) });
    while (unsentHistory[0] && unsentHistory[0].at < at - chartWindow) {
      unsentHistory.shift();
    }
    return stream;
  }, []);

  const stream = query.data ?? undefined;
  const reserved = isReserved(name);
  // These buttons use aria-disabled, because the disabled attribute would remove keyboard focus.
  const endButton = (action: EndAction, applies: boolean) => ({
    'data-action': true,
    'aria-disabled': !stream || !applies,
    onClick: () => stream && applies && setDialog({ action, stream }),
  });
  const closeDialog = () => {
    setDialog(undefined);
    query.refresh();
  };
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
            {!reserved && (
              <>
                <button type="button" name="seal" {...endButton('seal', !stream?.sealed && !stream?.closed)}>
                  Seal stream…
                </button>
                <button type="button" class="danger" {...endButton('close', !stream?.closed)}>
                  Close stream…
                </button>
              </>
            )}
          </div>
        </div>
        {(query.data !== undefined || query.error !== undefined) && <QueryStatus query={query} subject="the stream" />}
        {query.data === null && (
          <Notice kind="warn">This stream does not exist yet.{!reserved && ' Publishing a frame creates it.'}</Notice>
        )}
        {stream?.closed && <Notice kind="warn">The stream is closed. The next publish opens it again.</Notice>}
        {stream?.sealed && (
          <Notice kind="warn">The stream is sealed. It can be replayed, but it accepts no more frames.</Notice>
        )}
        <StreamStats stream={stream} counter={counter} />
      </section>
      <div class="columns">
        <TailView name={name} stream={stream} />
        <div class="column">
          <section class="panel" aria-label="Charts">
            <Age query={query} />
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
          {!reserved && (
            <>
              <Members name={name} />
              <section class="panel" aria-labelledby="publish-title">
                <h3 id="publish-title">Publish to this stream</h3>
                <PublishForm stream={name} fixedStream collapsed sealed={stream?.sealed} onPublished={query.refresh} />
              </section>
            </>
          )}
        </div>
      </div>
      {dialog && <EndStreamDialog {...dialog} onDone={closeDialog} />}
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
