// The route is kept in the URL fragment, so the console works under any path prefix. Never
// put an access token in the fragment, because URLs are shared and saved in the history.
import { signal } from '@preact/signals';
import type { StreamName } from './protocol';

export interface Route {
  view: 'streams' | 'stream' | 'tasks' | 'publish' | 'health';
  query: URLSearchParams;
  /** The message to show with the stream list if the URL is invalid. Empty for a valid URL. */
  warning: string;
}

export function parseRoute(hash: string): Route {
  const [path = '', query = ''] = hash.replace(/^#\/?/, '').split('?', 2);
  const params = new URLSearchParams(query);
  const fallback = (warning: string): Route => ({ view: 'streams', query: new URLSearchParams(), warning });
  switch (path) {
    case 'stream':
      if (!params.get('channel')) {
        return fallback('The URL is missing a channel. Showing all streams.');
      }
      break;
    case '':
    case 'streams':
      return { view: 'streams', query: params, warning: '' };
    case 'tasks':
    case 'publish':
    case 'health':
      break;
    default:
      return fallback('Page not found. Showing all streams.');
  }
  return { view: path, query: params, warning: '' };
}

export const route = signal(parseRoute(location.hash));

addEventListener('hashchange', () => (route.value = parseRoute(location.hash)));

export function link(view: Route['view'], query: Record<string, string> = {}): string {
  const q = new URLSearchParams(query).toString();
  return `#/${view}${q === '' ? '' : `?${q}`}`;
}

export function streamLink(name: StreamName): string {
  return link('stream', { channel: name.channel, scope: name.scope });
}

export function navigate(to: string) {
  location.hash = to;
}

/** Navigates without adding a history entry. */
export function replaceRoute(to: string) {
  history.replaceState(null, '', to);
  route.value = parseRoute(to);
}
