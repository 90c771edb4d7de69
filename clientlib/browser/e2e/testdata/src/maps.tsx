// Shows the components of docs/guides/live-maps.md or those of states.tsx, with the React guide's client.
import { Client } from '@fanfare/browser';
import { FanfareProvider } from '@fanfare/browser/react';
import { StrictMode, type ReactNode } from 'react';
import { createRoot } from 'react-dom/client';

import { client } from './client';
import { Couriers } from './Couriers';
import { Inbox } from './Inbox';
import { Hooks } from './states';

const root = createRoot(document.getElementById('root')!);
const show = (children: ReactNode) =>
  root.render(
    <StrictMode>
      <FanfareProvider client={client}>{children}</FanfareProvider>
    </StrictMode>,
  );

Object.assign(window, {
  Client,
  client,
  showCouriers: (tenant: string) => show(<Couriers tenant={tenant} />),
  showHooks: () => show(<Hooks />),
  showInbox: (prefix: string) => show(<Inbox prefix={prefix} />),
});
