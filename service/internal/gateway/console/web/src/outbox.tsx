// The outbox, in which frames from fanfare.send wait to be published, and its dead letters.
import { token } from './api';
import { Command, Notice, Stat } from './components';
import { formatAgo, formatCount, formatDuration } from './format';
import { connectionError, serverNow } from './replica';
import { useSlowQuery } from './slow-query';
import { StreamText, Text } from './text';

interface Outbox {
  pending: string;
  /** A duration in seconds, such as "1.5s". */
  lag?: string;
  dead_letter_count: string;
  dead_letters: { id: string; channel: string; scope: string; reason: string; rejected: string; resendable: boolean }[];
}

export function OutboxPanel() {
  const { data, error } = useSlowQuery<Outbox>('v1/outbox', {}, [token.value]);
  const resendable = data?.dead_letters.find((letter) => letter.resendable);
  const unresendable = data?.dead_letters.find((letter) => !letter.resendable);
  return (
    <section class="panel" aria-labelledby="outbox-title">
      <h2 id="outbox-title">Outbox</h2>
      {error !== '' && connectionError.value === '' && (
        <p class="empty">
          Could not read the outbox: <Text value={error} />
        </p>
      )}
      {data && error === '' && (
        <>
          <dl class="stats replica-stats">
            <Stat name="Pending frames">{formatCount(BigInt(data.pending))}</Stat>
            <Stat name="Oldest pending">
              {data.pending === '0' ? '–' : formatDuration(parseFloat(data.lag ?? '0') * 1000)}
            </Stat>
            <Stat name="Dead letters">{formatCount(BigInt(data.dead_letter_count))}</Stat>
          </dl>
          {data.dead_letters.length > 0 ? (
            <>
              <Notice kind="warn">These frames could not be published. The newest come first.</Notice>
              <ul class="dead-tasks">
                {data.dead_letters.map((letter) => (
                  <li key={letter.id}>
                    <div>
                      <b>Dead letter {letter.id}</b> in <StreamText channel={letter.channel} scope={letter.scope} />{' '}
                      <small>Rejected {formatAgo(letter.rejected, serverNow())}</small>
                    </div>
                    <pre class="task-error">
                      <Text value={letter.reason} />
                    </pre>
                  </li>
                ))}
              </ul>
              {resendable && (
                <Command label="Fix the cause, then resend in SQL:" text={`select fanfare.resend(${resendable.id});`} />
              )}
              {unresendable && (
                <Command
                  label="Fix the cause and repeat any table change or revocation, then delete in SQL:"
                  text={`delete from fanfare.dead_letters where id = ${unresendable.id};`}
                />
              )}
              <p class="empty">
                If this server runs with <code>--schema</code>, replace <code>fanfare</code> in the SQL with that
                schema.
              </p>
            </>
          ) : (
            <p class="empty">No dead letters.</p>
          )}
        </>
      )}
    </section>
  );
}
