// Components shared by several views.
import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useRef, useState } from 'preact/hooks';

/** A persistent message that screen readers announce. */
export function Notice({ kind, children }: { kind: 'bad' | 'warn' | 'good'; children: ComponentChildren }) {
  return (
    <div class={`notice ${kind}`} role={kind === 'bad' ? 'alert' : 'status'}>
      {children}
    </div>
  );
}

/** Shows a command and a button that copies it to the clipboard. */
export function Command({ label, text }: { label: string; text: string }) {
  const [feedback, setFeedback] = useState('');
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setFeedback('Copied');
    } catch {
      setFeedback('Copy failed');
    }
  };
  return (
    <div class="command">
      <div class="command-head">
        <span>{label}</span>
        <button type="button" class="quiet small" onClick={copy} aria-label={`Copy: ${label}`}>
          <span aria-live="polite">{feedback || 'Copy'}</span>
        </button>
      </div>
      <pre tabIndex={0} role="group" aria-label={label}>
        {text}
      </pre>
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

/** Previous and Next buttons. `tokens` holds one page token per page after the first, up to the current page. */
export function Pagination(props: { tokens: string[]; next: string; onChange: (tokens: string[]) => void }) {
  const { tokens, next, onChange } = props;
  if (tokens.length === 0 && next === '') {
    return null;
  }
  return (
    <nav class="pages" aria-label="Pagination">
      <button type="button" disabled={tokens.length === 0} onClick={() => onChange(tokens.slice(0, -1))}>
        ← Previous
      </button>
      <span>Page {tokens.length + 1}</span>
      <button type="button" disabled={next === ''} onClick={() => onChange([...tokens, next])}>
        Next →
      </button>
    </nav>
  );
}
