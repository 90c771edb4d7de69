// Helpers for the tests that read a page.
export const texts = (selector: string) => [...document.querySelectorAll(selector)].map((element) => element.textContent);

/** Resolves after the first change of the document that makes the condition true. */
export function until(condition: () => boolean) {
  return new Promise<void>((resolve) => {
    const observer = new MutationObserver(check);
    function check() {
      if (!condition()) return;
      observer.disconnect();
      resolve();
    }
    observer.observe(document.body, { subtree: true, childList: true, characterData: true });
    check();
  });
}

Object.assign(window, { texts, until });
