const maxCards = 50; // per column
const dollars = new Intl.NumberFormat('en-US', { style: 'currency', currency: 'USD' });
const cards = new WeakMap();
let pendingDraw;

// An ID or a price arrives as a string if a JavaScript number cannot hold it exactly, so
// all arithmetic uses BigInt.
function toCents(price) {
  const [whole, fraction = ''] = String(price).split('.');
  return BigInt(whole + fraction.padEnd(2, '0'));
}
const formatCents = (cents) => dollars.format(`${cents}e-2`);

// Draws at most once per animation frame, no matter how many changes arrive.
export function render(orders) {
  cancelAnimationFrame(pendingDraw);
  pendingDraw = requestAnimationFrame(() => {
    const newestFirst = [...orders].sort((a, b) => Number(BigInt(b.id) - BigInt(a.id)));
    for (const column of document.querySelectorAll('section')) {
      const columnOrders = newestFirst.filter((order) => order.status === column.id);
      column.querySelector('.count').textContent = columnOrders.length.toLocaleString('en-US');
      column.querySelector('.total').textContent = formatCents(columnOrders.reduce((sum, order) => sum + toCents(order.price), 0n));
      column.querySelector('ul').replaceChildren(...columnOrders.slice(0, maxCards).map(cardFor));
    }
  });
}

// Cards are cached per order object. An update replaces the object, so a changed order
// gets a new card, which is highlighted briefly.
function cardFor(order) {
  if (!cards.has(order)) {
    const card = document.importNode(document.querySelector('#card').content.firstElementChild, true);
    const [item, price, details] = card.children;
    item.textContent = order.item;
    price.textContent = dollars.format(order.price);
    details.textContent = `#${order.id} · ${order.customer}`;
    card.animate([{ borderColor: 'var(--accent)', offset: 0 }], 1500);
    cards.set(order, card);
  }
  return cards.get(order);
}

export function showConnectionStatus(live) {
  const badge = document.querySelector('#connection');
  badge.textContent = live ? 'Live' : 'Connecting';
  badge.classList.toggle('live', live);
}

export function showFrame(frame) {
  document.querySelector('#frame').textContent = frame.text;
}
