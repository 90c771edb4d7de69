// The application shell: header, notices and the current view.
import { Fragment } from 'preact';
import { useEffect, useRef, useState } from 'preact/hooks';
import { dropRepeatedClicks } from './clicks';
import { TokenDialog } from './dialogs';
import { HealthView, WarningNotices } from './health';
import { Notice } from './components';
import { PublishForm } from './publish';
import { connectionError } from './query';
import { health, healthQuery, watchReplica } from './replica';
import { link, route, type Route } from './route';
import { tokenDialogOpen, setToken, token, tokenPrompt } from './session';
import { StreamView } from './stream';
import { StreamsView } from './streams';
import { TasksView } from './tasks';
import { setTheme, theme, type Theme } from './theme';
import { escapeText } from './text';

const titles: Record<Route['view'], string> = {
  streams: 'Streams',
  stream: 'Stream',
  tasks: 'Tasks',
  publish: 'Publish',
  health: 'Health',
};

export function App() {
  const { view, query, warning } = route.value;
  const main = useRef<HTMLElement>(null);
  const channel = query.get('channel') ?? '';
  const scope = query.get('scope') ?? '';
  const viewKey = view === 'stream' ? `${view} ${channel}\0${scope}` : view;
  const previousKey = useRef(viewKey);
  const [signOuts, setSignOuts] = useState(0);
  const signOut = () => {
    setToken('');
    setSignOuts(signOuts + 1);
  };

  useEffect(watchReplica, []);
  useEffect(dropRepeatedClicks, []);
  useEffect(() => {
    const title = view === 'stream' ? `${escapeText(channel)} ${escapeText(scope)}` : titles[view];
    document.title = `${title} – Fanfare console`;
    if (previousKey.current !== viewKey) {
      // Reset focus and scroll position as a page load would.
      previousKey.current = viewKey;
      main.current?.focus({ preventScroll: true });
      scrollTo(0, 0);
    }
  }, [viewKey]);

  return (
    <>
      <a class="skip-link" href="#main" onClick={(e) => (e.preventDefault(), main.current?.focus())}>
        Skip to content
      </a>
      <Header view={view} onSignOut={signOut} />
      <main id="main" ref={main} tabIndex={-1} aria-label={titles[view]}>
        {tokenPrompt.value !== '' && (
          <Notice kind="warn">
            {tokenPrompt.value} Only the health view is available until you sign in.{' '}
            <button type="button" class="small" onClick={() => (tokenDialogOpen.value = true)}>
              Sign in
            </button>
          </Notice>
        )}
        {connectionError.value !== '' && (
          <Notice kind="bad">Connection lost: {connectionError.value}. Retrying.</Notice>
        )}
        {warning !== '' && <Notice kind="warn">{warning}</Notice>}
        {view === 'streams' && <WarningNotices />}
        {/* The key discards what a token has fetched when that token goes. A draft survives until the user signs out. */}
        <Fragment key={token.value}>
          {view === 'streams' && <StreamsView />}
          {view === 'stream' && tokenPrompt.value === '' && <StreamView key={viewKey} name={{ channel, scope }} />}
          {view === 'tasks' && <TasksView />}
          {view === 'health' && <HealthView />}
        </Fragment>
        {view === 'publish' && (
          <section class="panel narrow" aria-labelledby="publish-title">
            <h2 id="publish-title">Publish a frame</h2>
            <PublishForm key={signOuts} stream={{ channel, scope }} />
          </section>
        )}
      </main>
      {tokenDialogOpen.value && <TokenDialog />}
    </>
  );
}

function Header({ view, onSignOut }: { view: Route['view']; onSignOut: () => void }) {
  const navLink = (to: Route['view'], name: string) => (
    <a href={link(to)} aria-current={view === to ? 'page' : view === 'stream' && to === 'streams' ? 'true' : undefined}>
      {name}
    </a>
  );
  return (
    <header class={`page-header ${token.value === '' ? '' : 'with-token'}`}>
      <h1>
        <a href={link('streams')} aria-label="Fanfare console">
          <svg viewBox="0 0 32 32" width="26" height="26" aria-hidden="true">
            <g fill="none" stroke="currentColor" stroke-width="2.8" stroke-linecap="round">
              <path d="M4 16h8" />
              <path d="M12 16c5 0 5-9 14-9M12 16h14M12 16c5 0 5 9 14 9" />
            </g>
            <circle cx="5" cy="16" r="3.4" fill="currentColor" />
          </svg>
          <span class="wordmark">Fanfare</span>
        </a>
      </h1>
      <nav aria-label="Views">
        {navLink('streams', 'Streams')}
        {navLink('tasks', 'Tasks')}
        {navLink('publish', 'Publish')}
        {navLink('health', 'Health')}
      </nav>
      <div class="page-header-end">
        <ReplicaState />
        {token.value !== '' && (
          <button type="button" class="quiet small" onClick={onSignOut}>
            Sign out
          </button>
        )}
        <ThemeSelect />
      </div>
    </header>
  );
}

function ReplicaState() {
  const h = health.value;
  const [kind, text] =
    connectionError.value !== ''
      ? ['bad', 'offline']
      : !h || healthQuery.staleFor !== undefined
        ? ['warn', 'loading']
        : h.status === 'ready'
          ? h.channel.listening && h.store.available && h.warnings.length === 0
            ? ['good', 'ready']
            : ['warn', 'degraded']
          : h.draining
            ? ['warn', 'draining']
            : ['bad', 'not ready'];
  return (
    <span role="status">
      <a class={`state ${kind}`} href={link('health')}>
        <span class="dot" aria-hidden="true" />
        <span class="sr-only">The replica is </span>
        {text}
      </a>
    </span>
  );
}

function ThemeSelect() {
  return (
    <label class="theme">
      <span class="sr-only">Theme</span>
      <select value={theme.value} onChange={(e) => setTheme(e.currentTarget.value as Theme)}>
        <option value="system">System</option>
        <option value="light">Light</option>
        <option value="dark">Dark</option>
      </select>
    </label>
  );
}
