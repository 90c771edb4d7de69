// The panel that lists a stream's members.
import { useState } from 'preact/hooks';
import { errorMessage } from './api';
import { formatCount } from './format';
import { usePoll } from './poll';
import { getPresence, type Member, type StreamName } from './protocol';
import { Text } from './text';

export function Members({ name }: { name: StreamName }) {
  const [members, setMembers] = useState<Member[]>();
  const [error, setError] = useState('');

  usePoll(
    async (abortSignal) => {
      try {
        setMembers(await getPresence(name, abortSignal));
        setError('');
      } catch (err) {
        if (!abortSignal.aborted) {
          setMembers(undefined);
          setError(errorMessage(err));
        }
      }
    },
    [name.channel, name.scope],
  );

  return (
    <section class="panel members" aria-labelledby="members-title">
      <h3 id="members-title">Members{members?.length ? ` (${formatCount(members.length)})` : ''}</h3>
      {error !== '' && (
        <p>
          Could not load the members: <Text value={error} />
        </p>
      )}
      {members?.length === 0 && <p>No subscriber has joined this stream.</p>}
      {members !== undefined && members.length > 0 && (
        <ul tabIndex={0} aria-labelledby="members-title">
          {members.map((member) => (
            <li key={member.name}>
              <Text value={member.name} />{' '}
              <code>
                <Text value={member.info ?? ''} />
              </code>
            </li>
          ))}
        </ul>
      )}
    </section>
  );
}
