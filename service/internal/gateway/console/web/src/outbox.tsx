// The outbox, in which frames from fanfare.send wait to be published, and its dead letters.
import { get } from './api';
import { serverNow } from './clock';
import { Command } from './commands';
import { EmptyPage, Notice, Pagination, Stat, usePages } from './components';
import { formatAgo, formatCount, formatDuration } from './format';
import { QueryStatus, slowInterval, useQuery } from './query';
import { StreamText, Text } from './text';

interface DeadLetter {
  id: string;
  channel: string;
  scope: string;
  reason: string;
  rejected: string;
  resendable: boolean;
}

interface Outbox {
  pending: string;
  /** A duration in seconds, such as "1.5s". */
  lag?: string;
  dead_letter_count: string;
  dead_letters: DeadLetter[];
  next_page_token: string;
}

export function OutboxPanel() {
  const pages = usePages([]);
  const query = useQuery(
    (signal) => get<Outbox>('v1/outbox', { page_token: pages.token }, signal),
    [pages.token],
    slowInterval,
  );
  const { data } = query;
  return (
    <section class="panel" aria-labelledby="outbox-title">
      <h2 id="outbox-title">Outbox</h2>
      <QueryStatus query={query} subject="the outbox" />
      {data && (
        <>
          <dl class="stats replica-stats">
            <Stat name="Pending frames">{formatCount(BigInt(data.pending))}</Stat>
            <Stat name="Oldest pending">
              {data.pending === '0' ? '–' : formatDuration(parseFloat(data.lag ?? '0') * 1000)}
            </Stat>
            <Stat name="Dead letters">{formatCount(BigInt(data.dead_letter_count))}</Stat>
          </dl>
          {data.dead_letters.length > 0 ? (
            <DeadLetters letters={data.dead_letters} />
          ) : (
            <EmptyPage pages={pages}>No dead letters.</EmptyPage>
          )}
        </>
      )}
      <Pagination pages={pages} next={data?.next_page_token ?? ''} />
    </section>
  );
}

function DeadLetters({ letters }: { letters: DeadLetter[] }) {
  return (
    <>
      <Notice kind="warn">
        These frames could not be published. The newest come first. If this server runs with <code>--schema</code>,
        replace <code>fanfare</code> in the SQL with that schema.
      </Notice>
      <ul class="dead-tasks">
        {letters.map((letter) => (
          <li key={letter.id}>
            <div>
              <b>Dead letter {letter.id}</b> in <StreamText channel={letter.channel} scope={letter.scope} />{' '}
              <small>Rejected {formatAgo(letter.rejected, serverNow())}</small>
            </div>
            <pre class="task-error">
              <Text value={letter.reason} />
            </pre>
            {letter.resendable ? (
              <Command label="Fix the cause, then resend in SQL:" text={`select fanfare.resend(${letter.id});`} />
            ) : (
              <Command
                label="Fix the cause and repeat any table change, then delete in SQL:"
                text={`delete from fanfare.dead_letters where id = ${letter.id};`}
              />
            )}
          </li>
        ))}
      </ul>
    </>
  );
}
