// Replica-wide statistics and charts.
import { Chart } from './chart';
import { abbreviate, formatBytes, formatRate } from './format';
import { Age } from './query';
import { health, healthQuery, receivedFrames, published, subscribers } from './replica';

function Tile({ label, value, unit, hint }: { label: string; value: string; unit?: string; hint: string }) {
  return (
    <div class="tile">
      <dt>{label}</dt>
      <dd>
        <b>{value}</b> {unit && <span>{unit}</span>}
        <small>{hint}</small>
      </dd>
    </div>
  );
}

/** If `compact` is set, some details are hidden on narrow screens. */
export function Overview({ compact }: { compact?: boolean }) {
  const status = health.value;
  return (
    <section class={`overview ${compact ? 'compact' : ''}`} aria-label="This replica">
      <Age query={healthQuery} />
      <dl class="tiles">
        <Tile
          label="Published"
          value={formatRate(published.rate())}
          unit="/s"
          hint={status?.channel.kind === 'postgresql' ? 'by all replicas and SQL' : 'through this replica'}
        />
        <Tile label="Live" value={formatRate(receivedFrames.rate())} unit="/s" hint="frames received for fan-out" />
        <Tile label="Subscribers" value={status ? abbreviate(status.hub.subscribers) : '–'} hint="on this replica" />
        <Tile
          label="Streams in memory"
          value={status ? abbreviate(status.hub.streams) : '–'}
          hint="recently used, including internal"
        />
        <Tile
          label="Frame cache"
          value={status ? formatBytes(status.hub.tail_bytes) : '–'}
          hint="newest frames, in memory"
        />
      </dl>
      <div class="charts">
        <Chart
          title="Frames"
          unit="/s"
          series={[
            { label: 'published', color: '--series-1', points: published.rates() },
            { label: 'live', color: '--series-2', points: receivedFrames.rates() },
          ]}
        />
        <Chart
          title="Subscribers on this replica"
          unit=""
          series={[{ label: 'now', color: '--series-2', points: subscribers }]}
        />
      </div>
    </section>
  );
}
