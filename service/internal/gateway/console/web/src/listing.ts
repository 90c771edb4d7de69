// Loads the stream list, and derives each stream's rate.
import { effect } from '@preact/signals';
import { usePages, type Pages } from './components';
import { listStreams, maxPageSize, sequenceOf, streamKey, type Stream } from './protocol';
import { useQuery, type Query } from './query';
import { Counter } from './rates';
import { token } from './session';

const pageSize = 50;

/**
 * The order in which the server lists streams for each sortable column. It knows no rates, so the
 * console ranks the streams that were updated last.
 */
const serverOrders = {
  name: '',
  rate: 'STREAM_ORDER_UPDATED',
  subscribers: 'STREAM_ORDER_SUBSCRIBERS',
  behind: 'STREAM_ORDER_BEHIND',
};

export type SortOrder = keyof typeof serverOrders;

export interface Row {
  stream: Stream;
  /** Samples the stream's newest sequence number to compute its publish rate. */
  counter: Counter;
}

export interface Listing {
  query: Query<unknown>;
  /** The rows of the current page, once they have loaded. */
  rows: Row[] | undefined;
  pages: Pages;
  /** The next page token; empty on the last page. */
  next: string;
  /** True if a sorted list has reached maxPageSize, so it may omit streams. */
  limited: boolean;
}

export function useListing(channel: string, search: string, order: SortOrder): Listing {
  const pages = usePages([channel, search, order]);
  // A sorted list arrives whole, and its page tokens are offsets into it.
  const sorted = order !== 'name';
  const pageToken = sorted ? '' : pages.token;
  const query = useQuery(
    async (signal) => {
      const size = sorted ? maxPageSize : pageSize;
      const page = await listStreams({ channel, search, order: serverOrders[order], size, token: pageToken }, signal);
      const rows = recordHeads(page.streams);
      if (order === 'rate') {
        rows.sort((a, b) => (b.counter.rate() ?? 0) - (a.counter.rate() ?? 0));
      }
      return { rows, next: page.next };
    },
    [channel, search, order, pageToken],
  );
  const { rows, next = '' } = query.data ?? {};
  if (!sorted || !rows) {
    return { query, rows, pages, next, limited: false };
  }
  const end = Number(pages.token) + pageSize;
  return {
    query,
    rows: rows.slice(end - pageSize, end),
    pages,
    next: end < rows.length ? String(end) : '',
    limited: rows.length === maxPageSize,
  };
}

/** The counters of recently listed streams, least recently listed first. */
const counters = new Map<string, Counter>();
/** A busy stream can be missing from one list, so its counter is kept for the next few. */
const maxCounters = 5 * maxPageSize;

effect(() => {
  void token.value;
  counters.clear();
});

function recordHeads(streams: Stream[]): Row[] {
  const rows = streams.map((stream) => {
    const key = streamKey(stream);
    const counter = counters.get(key) ?? new Counter();
    counter.record(sequenceOf(stream.head));
    counters.delete(key);
    counters.set(key, counter);
    return { stream, counter };
  });
  for (const key of [...counters.keys()].slice(0, -maxCounters)) {
    counters.delete(key);
  }
  return rows;
}
