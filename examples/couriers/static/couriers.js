import { Client } from '/fanfare.js';

const [map, summary] = [document.querySelector('svg'), document.querySelector('[role=status]')];
/** @type {Map<string, SVGElement>} */
const dots = new Map();

new Client().liveMap({ channel: 'couriers', prefix: 'acme/' }, {
  onchange({ data, status, error }) {
    summary.textContent = error?.message ?? (status === 'open' ? `${data.size} couriers` : 'Connecting');
    map.classList.toggle('stale', status !== 'open');
    for (const [scope, dot] of dots) {
      if (!data.has(scope)) {
        dot.remove();
        dots.delete(scope);
      }
    }
    data.forEach(({ value }, scope) => draw(scope, value));
  },
});

/**
 * @param {string} scope
 * @param {{ x: number, y: number, parked: boolean }} courier
 */
function draw(scope, { x, y, parked }) {
  if (!dots.has(scope)) {
    dots.set(scope, map.appendChild(document.createElementNS(map.namespaceURI, 'circle')));
    dots.get(scope).setAttribute('r', '0.8');
  }
  dots.get(scope).style.transform = `translate(${x}px, ${y}px)`;
  dots.get(scope).classList.toggle('parked', parked);
}
