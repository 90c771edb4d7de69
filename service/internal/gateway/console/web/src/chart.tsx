// Time series charts (uPlot) and table sparklines.
import uPlot from 'uplot';
import { useEffect, useRef } from 'preact/hooks';
import { abbreviate } from './format';
import { chartWindow } from './rates';
import { activeTheme } from './theme';

export interface Series {
  label: string;
  /** The name of a CSS custom property. */
  color: string;
  points: { at: number; value: number }[];
}

export interface ChartProps {
  title: string;
  unit: string;
  series: Series[];
}

function readCssColor(name: string): string {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

/** Converts series to uPlot's format. All series must have the same timestamps. */
function toPlotData(series: Series[]): uPlot.AlignedData {
  const times = series[0]!.points.map((p) => p.at / 1000);
  return [times, ...series.map((s) => s.points.map((p) => p.value))] as uPlot.AlignedData;
}

const height = 120;
// The allowed distances between y-axis ticks: 1, 2, 5, 10, 20, 50 and so on.
const integerSteps = [1, 2, 5].flatMap((n) => Array.from({ length: 12 }, (_, i) => n * 10 ** i)).sort((a, b) => a - b);

function plotOptions(width: number, series: Series[]): uPlot.Options {
  const axis: uPlot.Axis = {
    stroke: readCssColor('--muted'),
    font: '11px system-ui, sans-serif',
    grid: { stroke: readCssColor('--line'), width: 1 },
    ticks: { show: false },
  };
  return {
    width,
    height,
    padding: [6, 18, 0, 0],
    cursor: { show: false },
    legend: { show: false },
    scales: {
      x: { time: false, range: () => [(performance.now() - chartWindow) / 1000, performance.now() / 1000] },
      y: { range: (_, __, max) => [0, Math.max(1, max * 1.15)] },
    },
    axes: [
      {
        ...axis,
        // Leave room for the y-axis "0" label, which overhangs this axis.
        size: 27,
        gap: 9,
        space: 62,
        incrs: [60, 120, 300],
        // Place ticks backward from the right edge, so that the last tick is always at "now".
        splits: (_, __, min, max, step) => {
          const ticks = [];
          for (let at = max; at > min - 1; at -= step) {
            ticks.unshift(at);
          }
          return ticks;
        },
        values: (u, splits) => splits.map((s) => formatMinutesAgo((u.scales['x']!.max ?? 0) - s)),
      },
      { ...axis, size: 46, space: 30, incrs: integerSteps, values: (_, splits) => splits.map(abbreviate) },
    ],
    series: [
      {},
      ...series.map((s, i): uPlot.Series => ({
        label: s.label,
        stroke: readCssColor(s.color),
        width: 2,
        points: { show: false },
        // Every series after the first is dashed, so that overlapping lines stay distinguishable.
        ...(i === 0 ? { fill: readCssColor(`${s.color}-fill`) } : { dash: [6, 4] }),
      })),
    ],
  };
}

function formatMinutesAgo(seconds: number): string {
  return seconds < 1 ? 'now' : `−${Math.round(seconds / 60)} min`;
}

/** Describes the chart for screen readers. */
function describeChart({ title, unit, series }: ChartProps): string {
  const lines = series.map((s) => {
    const values = s.points.map((p) => p.value);
    return values.length === 0
      ? `${s.label}: no values yet`
      : `${s.label}: now ${abbreviate(values.at(-1)!)} ${unit}, peak ${abbreviate(Math.max(...values))}`;
  });
  return `${title}, last 5 minutes. ${lines.join('. ')}.`;
}

export function Chart(props: ChartProps) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(undefined);
  const theme = activeTheme.value;
  const { series } = props;

  useEffect(() => {
    const element = container.current!;
    const chart = new uPlot(plotOptions(element.clientWidth, series), toPlotData(series), element);
    plot.current = chart;
    const observer = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      chart.destroy();
    };
  }, [theme, series.map((s) => s.label).join()]);
  useEffect(() => plot.current?.setData(toPlotData(series)));

  return (
    <figure class="chart">
      <figcaption>
        <b>{props.title}</b>
        <span class="legend">
          {series.map((s) => (
            <span class={`key key${s.color}`} key={s.label}>
              {s.label} <b>{s.points.length > 0 ? abbreviate(s.points.at(-1)!.value) : '–'}</b> {props.unit}
            </span>
          ))}
        </span>
      </figcaption>
      <div class="plot" ref={container} role="img" aria-label={describeChart(props)} />
    </figure>
  );
}

/** A small rate chart for a table row. */
export function Sparkline({ points }: { points: { value: number }[] }) {
  const recent = points.slice(-30);
  const max = Math.max(1, ...recent.map((p) => p.value));
  // Points are 2.5 px apart and right-aligned. A value of zero is drawn at y = 17, and the
  // largest value at y = 2.
  const path = recent
    .map((p, i) => `${i === 0 ? 'M' : 'L'}${(i + 30 - recent.length) * 2.5} ${(17 - (p.value / max) * 15).toFixed(1)}`)
    .join('');
  return (
    <svg class="sparkline" viewBox="0 0 73 18" width="73" height="18" aria-hidden="true">
      <path d={path} />
    </svg>
  );
}
