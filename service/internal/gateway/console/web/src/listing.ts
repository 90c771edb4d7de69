// Loads the stream list: pagination, search and per-stream rates.
import { batch, signal } from '@preact/signals';
import { ApiError, errorMessage } from './api';
import { getStream, streamKey, maxPageSize, listStreams, streamName, sequenceOf, type Stream } from './protocol';
import { Counter } from './rates';

export const pageSize = 50;
/** The maximum number of streams that a search returns. */
const maxMatches = 25;
/** The maximum number of pages that a search scans. */
const maxSearchPages = 20;

export interface Row {
  stream: Stream;
  /** Samples the stream's newest sequence number to compute its publish rate. */
  counter: Counter;
}

export interface Listing {
  rows: Row[];
  /** The next page token; empty on the last page. */
  next: string;
  /** True if a search stopped early because it reached maxMatches or maxSearchPages. */
  truncated: boolean;
  /** The number of streams that a search scanned. */
  searched: number;
}

export const listing = signal<Listing | undefined>(undefined);
export const listingError = signal('');
/** Whether listingError is about the token's permissions. */
export const listingDenied = signal(false);

/** Rate counters for the currently listed streams. */
let counters = new Map<string, Counter>();

function setListing(streams: Stream[], rest: Omit<Listing, 'rows'>) {
  const nextCounters = new Map<string, Counter>();
  const rows = streams.map((stream) => {
    const key = streamKey(stream);
    const counter = counters.get(key) ?? new Counter();
    counter.record(sequenceOf(stream.head));
    nextCounters.set(key, counter);
    return { stream, counter };
  });
  counters = nextCounters;
  batch(() => {
    listing.value = { rows, ...rest };
    listingError.value = '';
  });
}

/** Refreshes the listing once. */
export type Loader = (signal: AbortSignal) => Promise<void>;

function withErrorReporting(load: Loader): Loader {
  return async (abortSignal) => {
    try {
      await load(abortSignal);
    } catch (err) {
      if (!abortSignal.aborted) {
        listingDenied.value = err instanceof ApiError && err.status === 403;
        listingError.value = errorMessage(err);
      }
    }
  };
}

/** Returns a loader for one page of streams, optionally limited to a channel. */
export function pageLoader(channel: string, pageToken: string): Loader {
  return withErrorReporting(async (abortSignal) => {
    const page = await listStreams({ channel, size: pageSize, token: pageToken }, abortSignal);
    if (!abortSignal.aborted) {
      setListing(page.streams, { next: page.next, truncated: false, searched: 0 });
    }
  });
}

/**
 * Returns a loader for streams whose channel or scope contains `text`. Its first call scans
 * the list; later calls refresh only the matches.
 */
export function searchLoader(text: string): Loader {
  const lowerCaseText = text.toLowerCase();
  let matchedStreams: Stream[] | undefined;
  let truncated = false;
  let searched = 0;

  const search = async (abortSignal: AbortSignal) => {
    const matches: Stream[] = [];
    let pageToken = '';
    for (let pages = 0; pages < maxSearchPages; pages++) {
      const page = await listStreams({ size: maxPageSize, token: pageToken }, abortSignal);
      searched += page.streams.length;
      matches.push(...page.streams.filter((s) => matchesText(s, lowerCaseText)));
      pageToken = page.next;
      if (pageToken === '' || matches.length > maxMatches) {
        break;
      }
    }
    truncated = pageToken !== '' || matches.length > maxMatches;
    matchedStreams = matches.slice(0, maxMatches);
  };

  return withErrorReporting(async (abortSignal) => {
    if (!matchedStreams) {
      searched = 0;
      await search(abortSignal);
    } else {
      matchedStreams = await refetch(matchedStreams, abortSignal);
    }
    if (!abortSignal.aborted) {
      setListing(matchedStreams!, { next: '', truncated, searched });
    }
  });
}

function matchesText(s: Stream, lowerCaseText: string): boolean {
  return s.channel.toLowerCase().includes(lowerCaseText) || (s.scope ?? '').toLowerCase().includes(lowerCaseText);
}

/** Refetches streams, three at a time, and omits streams that no longer exist. */
async function refetch(streams: Stream[], abortSignal: AbortSignal): Promise<Stream[]> {
  const results: (Stream | undefined)[] = new Array(streams.length);
  let nextIndex = 0;
  const fetchRemaining = async () => {
    for (let i = nextIndex++; i < streams.length; i = nextIndex++) {
      results[i] = await getStream(streamName(streams[i]!), abortSignal).catch((err: unknown) => {
        if (err instanceof ApiError && err.status === 404) {
          return undefined;
        }
        throw err;
      });
    }
  };
  await Promise.all([fetchRemaining(), fetchRemaining(), fetchRemaining()]);
  return results.filter((s) => s !== undefined);
}
