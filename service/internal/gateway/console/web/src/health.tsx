import { serverNow } from './clock';
import { Age, connectionError } from './query';
import { health, healthQuery, publishedFrames } from './replica';
import { formatBytes, formatCount, formatDate, formatDuration } from './format';
import { Stat, Notice } from './components';
import type { Health } from './protocol';
import { OutboxPanel } from './outbox';
import { Overview } from './overview';
import { Text } from './text';

type Severity = 'good' | 'warn' | 'bad';

interface Check {
  kind: Severity;
  title: string;
  /** Explains what the result means and what to do about it. */
  advice: string;
}

const frameSources: Record<string, string> = {
  postgresql: 'a LISTEN connection to PostgreSQL',
  'in-process': 'the SQLite store',
  poll: 'polling',
};

const warningTitles: Record<string, string> = {
  NOTIFICATION_QUEUE_FILLING: 'Publishing: at risk',
  LOOP_STALLED: 'Background work: stalled',
  STREAMED_TABLE_BROKEN: 'Streamed tables: broken',
};

function warningCheck({ reason, message }: Health['warnings'][number]): Check {
  return {
    kind: reason === 'NOTIFICATION_QUEUE_FILLING' ? 'warn' : 'bad',
    title: warningTitles[reason] ?? 'Publishing: failing',
    advice: `${message.charAt(0).toUpperCase()}${message.slice(1)}.`,
  };
}

/** Shows the replica's warnings outside the health view. */
export function WarningNotices() {
  const warnings = connectionError.value === '' ? (health.value?.warnings ?? []) : [];
  return (
    <>
      {warnings.map(warningCheck).map((check) => (
        <Notice kind="warn">
          <b>{check.title}.</b> {check.advice}
        </Notice>
      ))}
    </>
  );
}

export function healthChecks(h: Health): Check[] {
  const checks: Check[] = [];
  const now = Date.parse(h.now);
  const timeSince = (time: string) => formatDuration(now - Date.parse(time));
  const justStarted = now - Date.parse(h.started) < 5000;
  if (h.draining) {
    checks.push({
      kind: 'warn',
      title: 'Server: draining',
      advice: 'This replica is shutting down. Subscribers resume on other replicas; no action is needed.',
    });
  }
  checks.push(...h.warnings.map(warningCheck));
  if (h.store.available) {
    checks.push({
      kind: 'good',
      title: `Database: connected for ${timeSince(h.store.since)}`,
      advice: h.warnings.length > 0 ? 'Replay is available.' : 'Publishing and replay are available.',
    });
  } else if (justStarted) {
    checks.push({
      kind: 'warn',
      title: 'Database: connecting',
      advice: 'The server has just started.',
    });
  } else {
    checks.push({
      kind: 'bad',
      title: `Database: unavailable for ${timeSince(h.store.since)}`,
      advice:
        'Publishing and replay fail on this replica. Check that the database is running, is reachable from this host ' +
        'and has free connections. See the server log for the error.',
    });
  }
  // h.channel describes the listener, through which the replica learns of new frames.
  if (h.channel.listening) {
    checks.push({
      kind: 'good',
      title: `Listener: connected for ${timeSince(h.channel.since)}`,
      advice: `New frames arrive through ${frameSources[h.channel.kind] ?? h.channel.kind}.`,
    });
  } else {
    checks.push({
      kind: justStarted ? 'warn' : 'bad',
      title: `Listener: disconnected for ${timeSince(h.channel.since)}`,
      advice:
        'Delivery is paused and new subscriptions cannot start, but no durable frames are lost. The listener needs a direct ' +
        'connection to PostgreSQL, not a transaction pooler. The server retries automatically; see its log for the error.',
    });
  }
  if (h.channel.kind === 'poll') {
    checks.push({
      kind: 'warn',
      title: 'Polling mode',
      advice:
        'Frames are delayed by up to one poll interval, and ephemeral frames are rejected. Connect directly to PostgreSQL to use LISTEN.',
    });
  }
  if (h.hub.slow_subscribers > 0) {
    checks.push({
      kind: 'warn',
      title: `Slow subscribers: ${formatCount(h.hub.slow_subscribers)} disconnected since startup`,
      advice:
        'They could not keep up with ephemeral frames. Clients reconnect automatically; investigate if this number keeps growing.',
    });
  }
  return checks;
}

const symbols: Record<Severity, string> = { good: '✓', warn: '!', bad: '✕' };
const labels: Record<Severity, string> = { good: 'OK', warn: 'warning', bad: 'error' };

/** Shown while the replica is unreachable, because its last health report is out of date. */
const unreachableChecks: Check[] = [
  {
    kind: 'bad',
    title: 'Server: unreachable',
    advice:
      'Check that the process is running and reachable from this browser. Subscribers resume on other replicas, if any.',
  },
];

export function HealthView() {
  const h = health.value;
  const offline = connectionError.value !== '';
  if (!h) {
    return offline ? null : <p class="empty">Loading…</p>;
  }
  return (
    <>
      <section class="panel" aria-labelledby="health-title">
        <h2 id="health-title">
          {offline
            ? 'This replica is unreachable'
            : h.status === 'ready'
              ? 'This replica is ready'
              : 'This replica is not ready'}
          {!offline && <small> for {formatDuration(serverNow() - Date.parse(h.since))}</small>}
        </h2>
        {!offline && <Age query={healthQuery} />}
        {!offline && h.reasons.length > 0 && (
          <Notice kind={h.draining ? 'warn' : 'bad'}>
            Reason: <Text value={h.reasons.join('; ')} />
          </Notice>
        )}
        <ul class="checks">
          {(offline ? unreachableChecks : healthChecks(h)).map((check) => (
            <li class={check.kind}>
              <span class="symbol" role="img" aria-label={labels[check.kind]}>
                {symbols[check.kind]}
              </span>
              <div>
                <b>{check.title}</b> <p>{check.advice}</p>
              </div>
            </li>
          ))}
        </ul>
      </section>
      <Overview />
      {h.channel.kind !== 'in-process' && <OutboxPanel />}
      <section class="panel" aria-labelledby="stats-title">
        <h2 id="stats-title">Statistics</h2>
        <Age query={healthQuery} />
        <dl class="stats replica-stats">
          <Stat name="Subscriptions">{formatCount(h.hub.subscribers)}</Stat>
          <Stat name="Streams in memory">{formatCount(h.hub.streams)}</Stat>
          <Stat name="Frame cache">{formatBytes(h.hub.tail_bytes)}</Stat>
          <Stat name="Replay buffers">{formatBytes(h.hub.page_bytes)}</Stat>
          <Stat name="Published frames">{formatCount(publishedFrames(h))}</Stat>
          <Stat name="Received for fan-out">{formatCount(h.hub.frames)}</Stat>
          <Stat name="Ephemeral frames">{formatCount(h.hub.ephemeral)}</Stat>
          <Stat name="Started">{formatDate(h.started)}</Stat>
          <Stat name="Version">{h.version ? <Text value={h.version} /> : 'unknown'}</Stat>
          <Stat name="Instance">{h.instance ? <Text value={h.instance} /> : 'unnamed'}</Stat>
        </dl>
        <details class="about">
          <summary>About these numbers</summary>
          <p>
            Stream positions, backlog sizes and the outbox come from the database. With a LISTEN connection,{' '}
            <i>Published</i> covers all replicas and SQL, and also counts closes and seals. All other numbers cover only
            this replica since it started. Each browser counts as a subscriber, but an edge counts as one per stream.
            The console refreshes every 2 seconds while visible, and less often if requests are slow. Data older than 10
            seconds shows its age. Tables show rates averaged over 10 seconds, and charts show one point per refresh.
            Per-stream rates exclude ephemeral frames. <i>Unsent</i> is the number of durable frames not yet sent to a
            stream’s slowest subscriber. It excludes frames in gRPC’s, the network’s and the client’s buffers, so a
            subscriber can be thousands of frames behind while it shows 0.
          </p>
        </details>
      </section>
    </>
  );
}
