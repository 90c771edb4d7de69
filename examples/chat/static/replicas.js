// The demo's replica list and its Kill buttons.
import { fetchJSON, byId, isDemo, createElement } from './page.js';

let replicas = [];
let connectedReplicaName;

/** Marks the replica that this page is connected to. */
export function markConnected(name) {
  connectedReplicaName = name;
  showReplicas();
}

async function refreshReplicas() {
  replicas = await fetchJSON('/demo/replicas').catch(() => replicas);
  showReplicas();
}

function showReplicas() {
  const list = byId('replicas');
  if (!list) {
    return;
  }
  for (const { name, pid } of replicas) {
    const item = list.querySelector(`[data-name="${name}"]`) ?? list.appendChild(createReplicaItem(name));
    item.toggleAttribute('data-up', pid !== 0);
    item.toggleAttribute('data-connected', name === connectedReplicaName);
    const detail = !pid ? ' (down)' : name === connectedReplicaName ? ' (connected)' : '';
    item.querySelector('.label').replaceChildren(name, createElement('span', { className: 'detail', textContent: detail }));
    item.querySelector('button').disabled = !pid;
  }
}

function createReplicaItem(name) {
  const indicator = createElement('span', { className: 'indicator' });
  indicator.setAttribute('aria-hidden', 'true');
  const killButton = createElement('button', { type: 'button', textContent: 'Kill' });
  killButton.setAttribute('aria-label', `Kill replica ${name}`);
  killButton.addEventListener('click', async () => {
    await fetchJSON(`/demo/replicas/${name}/kill`, { method: 'POST' }).catch(() => {});
    await refreshReplicas();
  });
  const item = createElement('li', { className: 'replica' }, indicator, createElement('span', { className: 'label' }), killButton);
  item.dataset.name = name;
  return item;
}

if (isDemo) {
  refreshReplicas();
  setInterval(() => document.hidden || refreshReplicas(), 2_000);
}
