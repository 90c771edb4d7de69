// Formatting of numbers, sizes and times.
const integerFormat = new Intl.NumberFormat('en');
const oneDecimalFormat = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });
const compactFormat = new Intl.NumberFormat('en', { notation: 'compact', maximumFractionDigits: 1 });

export function formatCount(n: number | bigint): string {
  return integerFormat.format(n);
}

/** Formats a number compactly, such as 12.3K. */
export function abbreviate(n: number): string {
  if (n < 100) {
    return oneDecimalFormat.format(n);
  }
  return n < 10_000 ? integerFormat.format(Math.round(n)) : compactFormat.format(n);
}

export function formatRate(perSecond: number | undefined): string {
  if (perSecond === undefined) {
    return '–';
  }
  return perSecond < 100 ? perSecond.toFixed(1) : abbreviate(perSecond);
}

export function formatBytes(n: number): string {
  for (const [unit, size] of [
    ['GiB', 2 ** 30],
    ['MiB', 2 ** 20],
    ['KiB', 2 ** 10],
  ] as const) {
    if (n >= size) {
      return `${oneDecimalFormat.format(n / size)} ${unit}`;
    }
  }
  return n === 1 ? '1 byte' : `${n} bytes`;
}

/** Formats a duration in its largest unit, such as "3 min". */
export function formatDuration(milliseconds: number): string {
  const seconds = Math.max(0, Math.round(milliseconds / 1000));
  for (const [unit, size] of [
    ['d', 86_400],
    ['h', 3600],
    ['min', 60],
  ] as const) {
    if (seconds >= size) {
      return `${Math.floor(seconds / size)} ${unit}`;
    }
  }
  return `${seconds} s`;
}

/** Formats a time relative to `now`, which should come from the server's clock. */
export function formatAgo(time: string | undefined, now: number): string {
  const timestamp = Date.parse(time ?? '');
  if (Number.isNaN(timestamp)) {
    return '–';
  }
  return now - timestamp < 1500 ? 'now' : `${formatDuration(now - timestamp)} ago`;
}

const clockFormat = new Intl.DateTimeFormat('en-GB', {
  day: 'numeric',
  month: 'short',
  year: 'numeric',
  hour: '2-digit',
  minute: '2-digit',
  second: '2-digit',
  fractionalSecondDigits: 3,
});
const dateFormat = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium', timeStyle: 'short' });

/** Formats a date and time to the millisecond. */
export function formatTime(time: Date): string {
  return Number.isNaN(time.getTime()) ? '–' : clockFormat.format(time);
}

export function formatDate(time: string | undefined): string {
  const date = new Date(time ?? '');
  return Number.isNaN(date.getTime()) ? '–' : dateFormat.format(date);
}

export function pluralize(n: number | bigint, singular: string, plural = `${singular}s`): string {
  return `${formatCount(n)} ${n === 1 || n === 1n ? singular : plural}`;
}
