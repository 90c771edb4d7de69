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
  response.send(readFileSync('tickets.html', 'utf8').replaceAll('acme', tenant));
});

// The same page in an application that uses Turbo.
app.get('/turbo', (request, response) => {
  const head = '<!doctype html><head><meta name="turbo-refresh-method" content="morph"><script src="/turbo.js"></script></head>';
  response.send(`${head}<body data-visit="${Number(request.query.visit)}">${readFileSync('tickets.html', 'utf8')}`);
});

const scripts = {
  'fanfare.js': 'fanfare.js',
  'client.js': 'client.js',
  'tickets.js': 'tickets.js',
  'source.js': 'source.js',
  'turbo.js': 'node_modules/@hotwired/turbo/dist/turbo.es2017-umd.js',
};
for (const [name, file] of Object.entries(scripts)) {
  app.get(`/${name}`, (request, response) => response.type('js').send(readFileSync(file)));
}

app.get('/favicon.ico', (request, response) => response.sendStatus(204));

app.listen(process.argv[2], '127.0.0.1', () => console.log('listening'));
