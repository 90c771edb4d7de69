// Takes the console's main path from inside the page, for browsers that have no driver. It posts
// each step, and then PASS or FAIL, to /test/log.
const log = (line) => fetch('/test/log', { method: 'POST', body: line });
addEventListener('error', (event) => log(`FAIL ${event.message}`));
addEventListener('unhandledrejection', (event) => log(`FAIL ${event.reason}`));

/** Waits for an element that matches `selector` and contains `text`, and returns it. */
async function find(selector, text = '') {
  await log(`waiting for ${selector} ${text}`);
  for (;;) {
    const found = [...document.querySelectorAll(selector)].find((element) => element.textContent.includes(text));
    if (found) {
      return found;
    }
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

async function click(selector, text) {
  (await find(selector, text)).click();
}

async function submit(selector, value) {
  const control = await find(selector);
  control.value = value;
  control.dispatchEvent(new Event('input', { bubbles: true }));
  control.form.querySelector('[type=submit]').click();
}

await submit('#token', await (await fetch('/test/token')).text());
await find('.state', 'ready');
await find('.plot canvas');
await click('.sort', 'Frames/s');
await find('[aria-sort=descending]', 'Frames/s');
await submit('#search', 'orders/4742');
await find('.filter-summary', 'orders/4742');
await click('.streams tbody a', '4742');

await find('.tail-list', 'frame 60');
await submit('form.publish [name=payload]', 'from the form');
await find('.tail-list > li:first-child', 'from the form');
await click('.tail button', 'Load older frames');
await find('.tail-list > li:last-child', 'frame 01');
await click('.tail button', 'Resume');
await click('.stream-head [aria-disabled=false]', 'Close stream');
await click('dialog .danger');
await find('.tail-list', 'The stream was closed');

await click('nav a', 'Tasks');
await click('.dead-tasks button', 'Requeue');
await find('.dead-tasks button', 'Requeued');
await click('nav a', 'Health');
await find('.checks', 'Database: connected');
await click('nav a', 'Streams');
await find('.streams', '4742');
await click('header button', 'Sign out');
await find('dialog', 'requires a token');
await log(document.querySelector('main').textContent.includes('4742') ? 'FAIL data is left' : 'PASS');
