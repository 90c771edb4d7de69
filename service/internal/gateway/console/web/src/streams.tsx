// The view of all streams.
import { useState } from 'preact/hooks';
import { AwaitedStreams } from './awaited';
import { serverNow } from './clock';
import { TokenCommand } from './commands';
import { abbreviate, formatAgo, formatCount, formatRate } from './format';
import { useListing, type Listing, type Row, type SortOrder } from './listing';
import { EmptyPage, Pagination } from './components';
import { backlogSize, maxPageSize, sequenceOf, streamKey, streamName } from './protocol';
import { QueryStatus } from './query';
import { link, replaceRoute, route, streamLink } from './route';
import { Overview } from './overview';
import { Sparkline } from './chart';
import { StreamText, Text } from './text';
import { Welcome } from './welcome';

export function StreamsView() {
  const search = route.value.query.get('q') ?? '';
  const channel = route.value.query.get('channel') ?? '';
  const [order, setOrder] = useState<SortOrder>('name');
  const listing = useListing(channel, search, order);
  const { query, rows, pages } = listing;

  const awaited = <AwaitedStreams search={search || channel} />;
  const status = <QueryStatus query={query} subject="the streams" />;
  if (rows?.length === 0 && search === '' && channel === '' && pages.token === '') {
    return (
      <>
        {status}
        <Welcome />
        {awaited}
      </>
    );
  }
  // The table stays while another order loads, so that its header keeps the keyboard focus.
  const showsTable = rows ? rows.length > 0 : query.error === undefined;
  return (
    <>
      <Overview compact />
      <section class="panel" aria-labelledby="streams-title">
        <div class="panel-head">
          <h2 id="streams-title">Streams</h2>
          <Search query={search} channel={channel} onRepeat={query.refresh} />
        </div>
        {rows && status}
        <FilterSummary search={search} channel={channel} order={order} listing={listing} />
        {showsTable && <Table rows={rows ?? []} order={order} onSort={setOrder} />}
        {!rows && status}
        {query.denied && <TokenCommand />}
        {rows?.length === 0 && <EmptyPage pages={pages}>No match.</EmptyPage>}
        <Pagination pages={pages} next={listing.next} />
      </section>
      {awaited}
    </>
  );
}

function Search({ query, channel, onRepeat }: { query: string; channel: string; onRepeat: () => void }) {
  const submit = (event: Event) => {
    event.preventDefault();
    const text = String(new FormData(event.currentTarget as HTMLFormElement).get('q') ?? '').trim();
    if (text === query && channel === '') {
      onRepeat();
    }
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
        placeholder="channel/scope, or a part"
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

/** Describes the active search or channel filter, and the limit of a sorted list. */
function FilterSummary(props: { search: string; channel: string; order: SortOrder; listing: Listing }) {
  const { search, channel, order, listing } = props;
  if (!listing.rows || (search === '' && channel === '' && !listing.limited)) {
    return null;
  }
  const limit = formatCount(maxPageSize);
  return (
    <p class="filter-summary" role="status">
      {channel !== '' && (
        <>
          Streams in channel <Text value={channel} />.{' '}
        </>
      )}
      {search !== '' && (
        <>
          Streams with “<Text value={search} />” in their name.{' '}
        </>
      )}
      {listing.limited &&
        (order === 'rate'
          ? `Ranking the ${limit} streams that were updated last.`
          : `Showing the first ${limit} streams in this order.`)}
    </p>
  );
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
