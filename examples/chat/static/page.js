// Page settings and helpers shared by all modules.

/** The room that this page shows. */
export const { room } = document.body.dataset;

/** True if the `chat demo` command serves the page. The demo lets the user kill replicas. */
export const isDemo = 'demo' in document.body.dataset;

export const byId = (id) => document.getElementById(id);

/** Creates an element. String children become text nodes and are never parsed as HTML. */
export function createElement(tag, properties = {}, ...children) {
  const node = document.createElement(tag);
  Object.assign(node, properties);
  node.append(...children);
  return node;
}

/** Fetches JSON. A thrown error has `permanent` set if retrying cannot help. */
export async function fetchJSON(url, options) {
  const response = await fetch(url, options);
  const body = await response.json().catch(() => ({}));
  if (!response.ok) {
    throw Object.assign(new Error(body.error || `HTTP ${response.status}`), { permanent: response.status < 500 });
  }
  return body;
}

/** Returns the fetch options for posting a value as JSON. */
export const postOptions = (value) => ({
  method: 'POST',
  headers: { 'Content-Type': 'application/json' },
  body: JSON.stringify(value),
});
