// The streams that have subscribers but do not exist, and the database in which they are missing.
import { get } from './api';
import { formatCount } from './format';
import { streamKey, streamName } from './protocol';
import { connectionError, QueryStatus, useQuery } from './query';
import { streamLink } from './route';
import { tokenPrompt } from './session';
import { StreamText, Text } from './text';

interface Replica {
  database: string;
  awaited_stream_count: number;
  awaited_streams: { channel: string; scope: string; subscribers: number }[];
}

/** Renders nothing unless the user is an administrator. `search` selects streams by part of their name. */
export function AwaitedStreams({ search }: { search: string }) {
  const query = useQuery((signal) => get<Replica>('v1/replica', { search }, signal), [search]);
  const replica = query.data;
  const failed = query.error !== undefined && !query.denied && connectionError.value === '';
  if (tokenPrompt.value !== '' || (!replica && !failed)) {
    return null;
  }
  return (
    <section class="panel awaited" aria-labelledby="awaited-title">
      <h2 id="awaited-title">{replica?.awaited_stream_count ? 'Waiting for a first frame' : 'Database'}</h2>
      <QueryStatus query={query} subject="the waiting subscribers" />
      {replica && <Details replica={replica} searched={search !== ''} />}
    </section>
  );
}

function Details({ replica, searched }: { replica: Replica; searched: boolean }) {
  const { database, awaited_streams: streams, awaited_stream_count: count } = replica;
  return (
    <>
      <p>
        This replica’s data is in{' '}
        <code>
          <Text value={database || 'an unnamed database'} />
        </code>
        .{' '}
        {count === 0
          ? `No subscriber on this replica is waiting for a first frame${searched ? ' of a matching stream' : ''}.`
          : 'If a stream below should have frames, check its name, the database and the table’s trigger.'}
        {count > streams.length && ` Showing ${streams.length} of ${formatCount(count)}; search to find the others.`} To
        trace a subscriber, search the logs: they have problems by default, and every subscription with{' '}
        <code>--log-subscriptions</code>.
      </p>
      {count > 0 && (
        <table class="streams" aria-labelledby="awaited-title">
          <thead>
            <tr>
              <th scope="col">Stream</th>
              <th scope="col" class="number">
                Subscribers on this replica
              </th>
            </tr>
          </thead>
          <tbody>
            {streams.map((stream) => (
              <tr key={streamKey(stream)}>
                <th scope="row">
                  <a href={streamLink(streamName(stream))}>
                    <StreamText channel={stream.channel} scope={stream.scope} />
                  </a>
                </th>
                <td class="number" data-label="Subscribers">
                  {formatCount(stream.subscribers)}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </>
  );
}
