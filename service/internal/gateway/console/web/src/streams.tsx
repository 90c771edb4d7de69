// The view of all streams.
import { useState, useEffect, useMemo } from 'preact/hooks';
import { token, tokenPrompt } from './api';
import { AwaitedStreams } from './awaited';
import { TokenCommand } from './dialogs';
import { abbreviate, formatAgo, formatCount, formatRate, pluralize } from './format';
import { listing, listingDenied, listingError, searchLoader, pageLoader, type Row } from './listing';
import { Notice, Pagination } from './components';
import { usePoll } from './poll';
import { backlogSize, sequenceOf, streamKey, streamName } from './protocol';
import { serverNow, connectionError } from './replica';
import { link, replaceRoute, route, streamLink } from './route';
import { Overview } from './overview';
import { Sparkline } from './chart';
import { StreamText, Text } from './text';
import { Welcome } from './welcome';

type SortOrder = 'name' | 'rate' | 'subscribers' | 'behind';

export function StreamsView() {
  const query = route.value.query.get('q') ?? '';
  const channel = route.value.query.get('channel') ?? '';
  const [pageTokens, setPageTokens] = useState<string[]>([]);
  const [order, setOrder] = useState<SortOrder>('name');
  const pageToken = pageTokens.at(-1) ?? '';

  useEffect(() => setPageTokens([]), [query, channel]);
  useEffect(() => {
    listing.value = undefined;
  }, [query, channel, pageToken]);
  const load = useMemo(
    () => (query === '' ? pageLoader(channel, pageToken) : searchLoader(query)),
    [query, channel, pageToken],
  );
  const pollIntervalMs = query === '' ? 2000 : 3000;
  usePoll(load, [load], pollIntervalMs);

  const list = listing.value;
  // The key discards an administrator's data when the token changes.
  const awaited = <AwaitedStreams key={token.value} search={query || channel} />;
  if (list && list.rows.length === 0 && query === '' && channel === '' && pageToken === '') {
    return (
      <>
        <Welcome />
        {awaited}
      </>
    );
  }
  return (
    <>
      <Overview compact />
      <section class="panel" aria-labelledby="streams-title">
        <div class="panel-head">
          <h2 id="streams-title">Streams</h2>
          <Search query={query} channel={channel} />
        </div>
        {listingError.value !== '' && connectionError.value === '' && (
          <Notice kind="bad">
            Could not list streams: <Text value={listingError.value} />
          </Notice>
        )}
        {listingError.value !== '' && listingDenied.value && <TokenCommand />}
        <FilterSummary query={query} channel={channel} />
        {list && list.rows.length > 0 && <Table rows={sortRows(list.rows, order)} order={order} onSort={setOrder} />}
        {!list && listingError.value === '' && (
          <p class="empty">{tokenPrompt.value === '' ? 'Loading streams…' : 'Sign in to see the streams.'}</p>
        )}
        {list && <Pagination tokens={pageTokens} next={list.next} onChange={setPageTokens} />}
      </section>
      {awaited}
    </>
  );
}

function Search({ query, channel }: { query: string; channel: string }) {
  const submit = (event: Event) => {
    event.preventDefault();
    const text = String(new FormData(event.currentTarget as HTMLFormElement).get('q') ?? '').trim();
    replaceRoute(link('streams', text === '' ? {} : { q: text }));
  };
  return (
    <form class="search" role="search" onSubmit={submit}>
      <label for="search">Search</label>
      <input
        id="search"
        name="q"
        type="search"
        key={query + channel}
        defaultValue={query || channel}
        placeholder="channel or scope"
        spellcheck={false}
      />
      <button type="submit">Search</button>
      {(query !== '' || channel !== '') && (
        <a class="button" href={link('streams')}>
          Clear
        </a>
      )}
    </form>
  );
}

/** Describes the active search or channel filter. */
function FilterSummary({ query, channel }: { query: string; channel: string }) {
  const list = listing.value;
  if (!list || (query === '' && channel === '')) {
    return null;
  }
  let summary;
  if (channel !== '') {
    summary = (
      <>
        Streams in channel <Text value={channel} />.
      </>
    );
  } else if (list.rows.length === 0) {
    summary = (
      <>
        No match for “<Text value={query} />” in {pluralize(list.searched, 'stream')}.
      </>
    );
  } else {
    summary = (
      <>
        {pluralize(list.rows.length, 'stream')} with “<Text value={query} />” in the channel or scope.
      </>
    );
  }
  return (
    <p class="filter-summary" role="status">
      {summary}
      {list.truncated &&
        ` Results are incomplete (${formatCount(list.searched)} streams scanned). Try a more specific search.`}
    </p>
  );
}

function sortRows(rows: Row[], order: SortOrder): Row[] {
  const sortValues: Record<Exclude<SortOrder, 'name'>, (r: Row) => number> = {
    rate: (r) => r.counter.rate() ?? 0,
    subscribers: (r) => r.stream.subscribers ?? 0,
    behind: (r) => Number(r.stream.behind ?? 0),
  };
  if (order === 'name') {
    return rows;
  }
  return [...rows].sort((a, b) => sortValues[order](b) - sortValues[order](a));
}

function SortHeader(props: {
  order: SortOrder;
  column: SortOrder;
  onSort: (order: SortOrder) => void;
  children: string;
  numeric?: boolean;
}) {
  const active = props.order === props.column;
  return (
    <th
      scope="col"
      class={props.numeric ? 'number' : ''}
      aria-sort={active ? (props.column === 'name' ? 'ascending' : 'descending') : 'none'}
    >
      <button type="button" class="sort" onClick={() => props.onSort(props.column)}>
        {props.children}
        {active && <span aria-hidden="true">{props.column === 'name' ? '▲' : '▼'}</span>}
      </button>
    </th>
  );
}

/** Moves the keyboard focus to the previous or next stream link on ArrowUp or ArrowDown. */
function moveFocus(event: KeyboardEvent) {
  const step = event.key === 'ArrowDown' ? 1 : event.key === 'ArrowUp' ? -1 : 0;
  if (step === 0 || !(event.target instanceof HTMLAnchorElement)) {
    return;
  }
  const links = [...(event.currentTarget as HTMLElement).querySelectorAll('a')];
  links[links.indexOf(event.target) + step]?.focus();
  event.preventDefault();
}

function Table({ rows, order, onSort }: { rows: Row[]; order: SortOrder; onSort: (order: SortOrder) => void }) {
  const now = serverNow();
  return (
    <table class="streams" onKeyDown={moveFocus}>
      <caption class="sr-only">Streams; the arrow keys move between their links</caption>
      <thead>
        <tr>
          <SortHeader order={order} column="name" onSort={onSort}>
            Stream
          </SortHeader>
          <SortHeader order={order} column="rate" onSort={onSort} numeric>
            Frames/s
          </SortHeader>
          <th scope="col" class="number">
            Head
          </th>
          <th scope="col" class="number">
            Backlog
          </th>
          <SortHeader order={order} column="subscribers" onSort={onSort} numeric>
            Subscribers on this replica
          </SortHeader>
          <SortHeader order={order} column="behind" onSort={onSort} numeric>
            Unsent
          </SortHeader>
          <th scope="col" class="number">
            Updated
          </th>
        </tr>
      </thead>
      <tbody>
        {rows.map((row) => (
          <StreamRow key={streamKey(row.stream)} row={row} now={now} />
        ))}
      </tbody>
    </table>
  );
}

function StreamRow({ row, now }: { row: Row; now: number }) {
  const { stream, counter } = row;
  const unsent = Number(stream.behind ?? 0);
  return (
    <tr>
      <th scope="row">
        <a href={streamLink(streamName(stream))}>
          <StreamText channel={stream.channel} scope={stream.scope ?? ''} />
        </a>
        {stream.closed && <span class="badge">closed</span>}
        {stream.sealed && <span class="badge">sealed</span>}
      </th>
      <td class="number rate" data-label="Frames/s">
        <Sparkline points={counter.rates()} />
        <span>{formatRate(counter.rate())}</span>
      </td>
      <td class="number" data-label="Head">
        {formatCount(sequenceOf(stream.head))}
      </td>
      <td class="number" data-label="Backlog">
        {formatCount(backlogSize(stream))}
      </td>
      <td class="number" data-label="Subscribers">
        {formatCount(stream.subscribers ?? 0)}
      </td>
      <td class={`number ${unsent > 0 ? 'lagging' : ''}`} data-label="Unsent">
        {abbreviate(unsent)}
      </td>
      <td class="number" data-label="Updated">
        {formatAgo(stream.updated, now)}
      </td>
    </tr>
  );
}
