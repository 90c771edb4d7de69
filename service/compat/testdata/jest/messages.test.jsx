// A component test for frameworks_test.go, which adds the jest.config.js of the testing guide.
import {Client} from '@fanfare/browser';
import {FanfareProvider, useLiveQuery, useStream} from '@fanfare/browser/react';
import {render, screen} from '@testing-library/react';

const stream = {channel: 'chat', scope: 'lobby'};
const timeout = 60_000;

function Messages({countMessages}) {
  const {frames} = useStream(stream);
  const {data} = useLiveQuery(stream, countMessages);
  return <>
    <h1>count: {data}</h1>
    {frames.map((frame) => <p key={frame.position}>{frame.text}</p>)}
  </>;
}

test('the hooks receive a frame', async () => {
  const client = new Client({server: process.env.SERVER_URL});
  let count = 0;
  try {
    render(<FanfareProvider client={client}><Messages countMessages={async () => count} /></FanfareProvider>);
    await screen.findByText('count: 0', {}, {timeout});
    count++;
    await client.publish({...stream, payload: new TextEncoder().encode('hello')});
    await screen.findByText('hello', {}, {timeout});
    await screen.findByText('count: 1', {}, {timeout});
  } finally {
    client.close();
  }
}, 3 * timeout);
