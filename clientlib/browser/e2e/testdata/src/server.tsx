// Renders the guide's components in Node.js. The process exits only if they started nothing.
import { FanfareProvider } from '@fanfare/browser/react';
import { renderToString } from 'react-dom/server';

import { App } from './App';
import { client } from './client';
import { Comments } from './Comments';
import { Typing, Viewers } from './People';

globalThis.fetch = async (url) => {
  console.log(`unexpected request for ${url}`);
  return Response.error();
};

console.log(
  renderToString(
    <FanfareProvider client={client}>
      <App tenant="acme" />
      <Viewers scope="acme/1" />
      <Comments scope="acme/1" />
      <Typing scope="acme/1" />
    </FanfareProvider>,
  ),
);
