// Lists that tests show beside the guide's page. Each is an <output> element.
import { FanfareProvider, useLiveQuery, useLiveRows } from '@fanfare/browser/react';
import { QueryClient, QueryClientProvider } from '@tanstack/react-query';
import { StrictMode, type ReactNode } from 'react';
import { createRoot } from 'react-dom/client';

import { client } from './client';
import { useSWRTickets, useTanStackTickets } from './recipes';

const { tenant } = document.getElementById('root')!.dataset as { tenant: string };

function show(children: ReactNode) {
  createRoot(document.getElementById('views')!).render(
    <StrictMode>
      <FanfareProvider client={client}>
        <QueryClientProvider client={new QueryClient()}>{children}</QueryClientProvider>
      </FanfareProvider>
    </StrictMode>,
  );
}

const Titles = ({ rows }: { rows?: readonly { title: string }[] }) => <output>{rows?.map((row) => row.title).join()}</output>;

// The hook has no type argument, to check that `data` is not typed as a Response.
function Query({ priority }: { priority: number }) {
  const { data } = useLiveQuery({ channel: 'tickets', scope: tenant }, ({ signal }) => fetch(`/api/view?priority=${priority}`, { signal }), [priority]);
  return <Titles rows={data} />;
}

function Rows() {
  const { rows } = useLiveRows<{ title: string }>({ channel: 'ticket_rows', scope: tenant }, { snapshot: () => fetch('/api/snapshot') });
  return <Titles rows={[...rows].sort((a, b) => a.title.localeCompare(b.title))} />;
}

const TanStack = () => <Titles rows={useTanStackTickets(tenant).data} />;
const SWR = () => <Titles rows={useSWRTickets(tenant).data} />;

export const showQueries = (count: number) => show(Array.from({ length: count }, (_, i) => <Query key={i} priority={i} />));
export const showRows = () => show(<Rows />);
export const showTanStack = () => show(<TanStack />);
export const showSWR = () => show(<SWR />);
