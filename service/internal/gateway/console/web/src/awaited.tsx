// The streams that have subscribers but do not exist, and the database in which they are missing.
import { useState } from 'preact/hooks';
import { ApiError, errorMessage, get } from './api';
import { formatCount } from './format';
import { usePoll } from './poll';
import { streamKey, streamName } from './protocol';
import { connectionError } from './replica';
import { streamLink } from './route';
import { StreamText, Text } from './text';

interface Replica {
  database: string;
  awaited_stream_count: number;
  awaited_streams: { channel: string; scope: string; subscribers: number }[];
}

/** The delay after a refusal, in milliseconds. A new token causes a request at once. */
const refusedInterval = 3_600_000;

/** Renders nothing unless the user is an administrator. `search` selects streams by part of their channel or scope. */
export function AwaitedStreams({ search }: { search: string }) {
  const [{ replica, error }, setState] = useState<{ replica?: Replica; error?: string }>({});
  usePoll(
    async (signal) => {
      try {
        setState({ replica: await get<Replica>('v1/replica', { search }, signal) });
      } catch (err) {
        if (err instanceof ApiError && (err.status === 401 || err.status === 403)) {
          setState({});
          return refusedInterval;
        }
        if (!signal.aborted) {
          setState({ error: errorMessage(err) });
        }
      }
      return 0;
    },
    [search],
  );
  if (!replica && (!error || connectionError.value !== '')) {
    return null;
  }
  return (
    <section class="panel awaited" aria-labelledby="awaited-title">
      <h2 id="awaited-title">{replica?.awaited_stream_count ? 'Waiting for a first frame' : 'Database'}</h2>
      {replica ? (
        <Details replica={replica} />
      ) : (
        <p class="empty">
          Could not list the subscribers: <Text value={error ?? ''} />
        </p>
      )}
    </section>
  );
}

function Details({ replica }: { replica: Replica }) {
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
          ? 'No subscriber on this replica is waiting for a first frame.'
          : 'If a stream below should have frames, check its name, the database and the table’s trigger.'}
        {count > streams.length && ` Showing ${streams.length} of ${formatCount(count)}; search to find the others.`} To
        trace subscribers on every replica, run each with <code>--log-subscriptions</code>.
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
