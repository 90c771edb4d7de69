// Shows the state of each kind of hook in an <output> element, as STATUS SIZE ERROR.
import type { LiveState } from '@fanfare/browser';
import { useLiveMap, useLiveQuery, useLiveRows, useStream } from '@fanfare/browser/react';

const errors = new Set<Error>();
Object.assign(window, { errors });

function State({ state: { status, error }, size = 0 }: { state: LiveState; size?: number }) {
  if (error && status === 'ended') errors.add(error);
  return <output>{`${status} ${size} ${error?.revoked ? 'revoked' : error ? 'error' : 'ok'}`}</output>;
}

export function Hooks() {
  const stream = useStream({ channel: 'comments', scope: 'acme/1' });
  const query = useLiveQuery<unknown[]>({ channel: 'tickets', scope: 'acme' }, ({ signal }) => fetch('/api/list', { signal }));
  const rows = useLiveRows({ channel: 'ticket_rows', scope: 'acme' }, { snapshot: () => fetch('/api/snapshot') });
  const map = useLiveMap({ channel: 'comments', prefix: 'acme/' });
  return (
    <>
      <State state={stream} size={stream.frames.length} />
      <State state={query} size={query.data?.length} />
      <State state={rows} size={rows.rows.length} />
      <State state={map} size={map.data.size} />
    </>
  );
}
