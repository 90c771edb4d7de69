// The panel that lists a stream's members.
import { formatCount } from './format';
import { getPresence, type StreamName } from './protocol';
import { QueryStatus, useQuery } from './query';
import { Text } from './text';

export function Members({ name }: { name: StreamName }) {
  const query = useQuery((signal) => getPresence(name, signal), [name.channel, name.scope]);
  const members = query.data;
  return (
    <section class="panel members" aria-labelledby="members-title">
      <h3 id="members-title">Members{members?.length ? ` (${formatCount(members.length)})` : ''}</h3>
      <QueryStatus query={query} subject="the members" />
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
