// The application that docs/guides/existing-application.md assumes. The argument is its port.
import { readFileSync } from 'node:fs';
import express from 'express';
import session from 'express-session';

import { live } from './live.js';

const app = express();
app.use(session({ secret: 'test', resave: false, saveUninitialized: false }));
app.use(live);

app.get('/login', (request, response) => {
  const { user, tenant } = request.query;
  if (!user) return response.send('Sign in');
  request.session.user = { id: Number(user), tenantId: tenant };
  response.redirect('/');
});

// The parameter "tenant" stands for a user who edits the page.
app.get('/', (request, response) => {
  const tenant = request.query.tenant ?? request.session.user.tenantId;
  response.send(readFileSync('tickets.html', 'utf8').replace('"acme"', JSON.stringify(tenant)));
});

app.get('/favicon.ico', (request, response) => response.sendStatus(204));

app.listen(process.argv[2], '127.0.0.1', () => console.log('listening'));
