// Components shared by several views.
import { signal } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useMemo, useRef } from 'preact/hooks';

/**
 * A persistent message that screen readers announce. Set `reveal` for the outcome of an action, to
 * scroll it into view.
 */
export function Notice(props: { kind: 'bad' | 'warn' | 'good'; reveal?: boolean; children: ComponentChildren }) {
  const { kind, reveal, children } = props;
  const element = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    if (reveal) {
      element.current!.scrollIntoView({ block: 'nearest' });
    }
  }, []);
  return (
    <div ref={element} class={`notice ${kind}`} role={kind === 'bad' ? 'alert' : 'status'}>
      {children}
    </div>
  );
}

/** A modal dialog that is open while mounted. */
export function Dialog(props: { title: string; onClose: () => void; children: ComponentChildren }) {
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current!;
    const opener = document.activeElement;
    dialog.showModal();
    return () => {
      dialog.close();
      // Restore focus to the element that opened the dialog. If that element was removed, focus the main content.
      const canRestore = opener instanceof HTMLElement && opener !== document.body && opener.isConnected;
      (canRestore ? opener : document.getElementById('main'))?.focus({ preventScroll: true });
    };
  }, []);
  return (
    <dialog
      ref={element}
      aria-labelledby="dialog-title"
      onCancel={(e) => {
        e.preventDefault();
        props.onClose();
      }}
    >
      <h2 id="dialog-title">{props.title}</h2>
      {props.children}
    </dialog>
  );
}

export function Stat({ name, wide, children }: { name: string; wide?: boolean; children: ComponentChildren }) {
  return (
    <div class={`stat ${wide ? 'wide' : ''}`}>
      <dt>{name}</dt>
      <dd>{children}</dd>
    </div>
  );
}

/** The user's place in a list that has several pages. */
export interface Pages {
  /** One token per page after the first, up to the current page. */
  tokens: string[];
  /** The current page's token; empty for the first page. */
  token: string;
  set: (tokens: string[]) => void;
}

/** Returns to the first page whenever `deps` change. */
export function usePages(deps: unknown[]): Pages {
  const state = useMemo(() => signal<string[]>([]), deps);
  return { tokens: state.value, token: state.value.at(-1) ?? '', set: (tokens) => (state.value = tokens) };
}

/** Previous and Next buttons. `next` is the next page's token, or empty. */
export function Pagination({ pages: { tokens, set }, next }: { pages: Pages; next: string }) {
  if (tokens.length === 0 && next === '') {
    return null;
  }
  return (
    <nav class="pages" aria-label="Pagination">
      <button type="button" disabled={tokens.length === 0} onClick={() => set(tokens.slice(0, -1))}>
        ← Previous
      </button>
      <span>Page {tokens.length + 1}</span>
      <button type="button" disabled={next === ''} onClick={() => set([...tokens, next])}>
        Next →
      </button>
    </nav>
  );
}

/** Stands in for an empty page. `children` applies only to the first, which shows that the whole list is empty. */
export function EmptyPage({ pages, children }: { pages: Pages; children: ComponentChildren }) {
  return <p class="empty">{pages.token === '' ? children : 'Nothing is left on this page.'}</p>;
}
