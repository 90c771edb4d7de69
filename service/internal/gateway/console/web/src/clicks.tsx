// Keeps a click from causing an action that the user did not mean.
import type { ComponentChildren } from 'preact';
import { useLayoutEffect, useRef, useState } from 'preact/hooks';

/** How long a user needs to react to a change on the screen, in milliseconds. */
const reactionTime = 600;
/** How far apart the two clicks of a double click or tap may be, in pixels. */
const doubleClickDistance = 12;

/**
 * Drops a click that repeats one on a button with the attribute data-action. By then the action has
 * often finished, and the click would start it again, or hit whatever has replaced the button.
 * Returns a function that stops this.
 */
export function dropRepeatedClicks(): () => void {
  let last: MouseEvent | undefined;
  const onClick = (click: MouseEvent) => {
    if (last && repeats(click, last)) {
      click.preventDefault();
      click.stopPropagation();
      last = click;
    } else {
      last = (click.target as Element).closest('[data-action]') ? click : undefined;
    }
  };
  const listeners = new AbortController();
  addEventListener('click', onClick, { capture: true, signal: listeners.signal });
  addEventListener('input', () => (last = undefined), { capture: true, signal: listeners.signal });
  return () => listeners.abort();
}

function repeats(click: MouseEvent, last: MouseEvent): boolean {
  const byKeyboard = click.detail === 0;
  const samePlace = byKeyboard
    ? last.detail === 0 && click.target === last.target
    : Math.hypot(click.clientX - last.clientX, click.clientY - last.clientY) <= doubleClickDistance;
  return samePlace && click.timeStamp - last.timeStamp < reactionTime;
}

/**
 * A button that acts on a row of a list without asking. It refuses a click just after a refresh
 * has moved it, because the user was aiming at what had been there before.
 */
export function RowButton(props: {
  label: string;
  disabled: boolean;
  onClick: () => void;
  children: ComponentChildren;
}) {
  const element = useRef<HTMLButtonElement>(null);
  const place = useRef({ top: NaN, pageTop: NaN, pageHeight: NaN, movedAt: -Infinity });
  const [refused, setRefused] = useState(false);
  const measure = () => {
    const before = place.current;
    const { top } = element.current!.getBoundingClientRect();
    const [pageTop, pageHeight] = [top + scrollY, document.documentElement.scrollHeight];
    // Scrolling changes only `top`.
    const moved =
      Math.abs(top - before.top) > 1 && (Math.abs(pageTop - before.pageTop) > 1 || pageHeight !== before.pageHeight);
    place.current = { top, pageTop, pageHeight, movedAt: moved ? performance.now() : before.movedAt };
  };
  useLayoutEffect(() => {
    measure();
    const timer = setInterval(measure, 100);
    return () => clearInterval(timer);
  }, []);
  const click = (event: MouseEvent) => {
    measure();
    const justMoved = event.detail > 0 && event.timeStamp - place.current.movedAt < reactionTime;
    setRefused(justMoved && !props.disabled);
    if (!justMoved && !props.disabled) {
      props.onClick();
    }
  };
  return (
    <div class="row-action">
      <small role="status">{refused && 'Moved; click again.'}</small>
      <button
        ref={element}
        type="button"
        class="small"
        data-action
        aria-label={props.label}
        aria-disabled={props.disabled}
        onClick={click}
      >
        {props.children}
      </button>
    </div>
  );
}
