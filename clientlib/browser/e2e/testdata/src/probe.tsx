// Helpers for the tests. They run beside the guide's page and share its client.
import type { StreamName } from '@fanfare/browser';
import { FanfareProvider, useLiveRows, usePresence, useStream, type UseStreamOptions } from '@fanfare/browser/react';
import * as React from 'react';
import { flushSync } from 'react-dom';
import { createRoot } from 'react-dom/client';

import { client } from './client';
import { texts, until } from './dom';

/** Selects a ticket, and resolves once the page shows its comments. */
async function visit(ticket: string) {
  document.querySelector<HTMLElement>(`button[value="${ticket}"]`)!.click();
  await until(() => texts('h1')[0] === `Ticket ${ticket}` && texts('li').length > 0);
}

/** The calls that the hooks have made to the client, by method. */
const calls = { subscribe: 0, liveRows: 0, presence: 0 };
/** The frames passed to onframe. `label` identifies the render that created the callback. */
const received: { text: string; ephemeral: boolean; label?: string }[] = [];
/** The results of the hooks in every render. */
const renders: object[] = [];

type Props = { stream: StreamName | null; options?: UseStreamOptions; join?: string; label?: string; hidden?: boolean };

function Hooks({ stream, options, join, label }: Props) {
  const { frames, ...state } = useStream(stream, {
    ...options,
    onframe: ({ text, ephemeral }) => received.push({ text, ephemeral, label }),
  });
  // Only a test that passes `join` uses the other two hooks.
  const room = join === undefined ? null : stream;
  const { members } = usePresence(room, { join });
  const { rows } = useLiveRows(room && { channel: 'typing', scope: room.scope }, {
    key: ['id'],
    snapshot: () => ({ rows: [{ id: room!.scope }], position: '0-0' }),
  });
  renders.push({
    ...state,
    gap: state.gap?.reason,
    error: state.error?.reason,
    scope: stream?.scope,
    frames: frames.map((frame) => frame.text).join(),
    members: members.map(({ name, info }) => `${name}:${info}`).join(),
    rows: rows.map((row) => row.id).join(),
  });
  return null;
}

const countingClient = new Proxy(client, {
  get: (_, method: keyof typeof calls) => (stream: StreamName, options: never) => {
    calls[method]++;
    return client[method](stream, options);
  },
});
const root = createRoot(document.getElementById('probe')!);
// React 18 has no Activity.
const Activity = Reflect.get(React, 'Activity') as React.FC<React.PropsWithChildren<{ mode: string }>> | undefined;

function render(props: Props) {
  const hooks = <Hooks {...props} />;
  flushSync(() =>
    root.render(
      <React.StrictMode>
        <FanfareProvider client={countingClient}>
          {Activity ? <Activity mode={props.hidden ? 'hidden' : 'visible'}>{hooks}</Activity> : hooks}
        </FanfareProvider>
      </React.StrictMode>,
    ),
  );
}

const views = () => import('./views');

Object.assign(window, { client, visit, calls, received, renders, render, Activity, views });
