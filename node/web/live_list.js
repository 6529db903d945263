// A list of the latest items. It stops updating while the reader uses it, so that a row cannot move just before a click.

import { useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { ErrorNote } from "./components.js";

const AFTER_TOUCH_MS = 5000;

/**
 * Render the items in `latest` with `children`, followed by `footer`. The list keeps its items while `latest` is undefined, and
 * shows the `problem` that has stopped its updates.
 *
 * `news(latest, shown)` returns the label of the button that updates a paused list, or false. A pause ends with the
 * next poll of the cluster status, which renders the page. A finger does not hover before a tap, so a list in which
 * the wrong row would mislead sets `isManualOnTouch`.
 */
export function LiveList({ title, latest, problem, news, more, footer, isManualOnTouch = false, children }) {
  const [, render] = useState(null);
  const shown = useRef([]);
  const panel = useRef(null);
  const heldUntil = useRef(0);
  const isInUse = () => performance.now() < heldUntil.current || hasFocusOrSelection(panel.current.parentNode);
  const isPaused = shown.current.length > 0 && (isInUse() || (isManualOnTouch && matchMedia("(hover: none)").matches));
  if (latest && !isPaused) shown.current = latest;
  const label = latest?.length > 0 && news(latest, shown.current);
  const holdFor = (ms) => {
    heldUntil.current = performance.now() + ms;
  };
  const show = () => {
    shown.current = latest;
    render(latest);
    panel.current.focus({ preventScroll: true });
  };
  return html`
    <section aria-label=${title} onPointerEnter=${() => holdFor(Infinity)} onPointerLeave=${({ pointerType }) => holdFor(pointerType === "mouse" ? 0 : AFTER_TOUCH_MS)}>
      <div class="heading"><h2>${title}</h2>
        ${label && html`<button type="button" class="news" onClick=${show}>${label}</button>`}${more}</div>
      ${problem && html`<${ErrorNote} problem=${problem} />`}
      <div class="panel" tabindex="-1" ref=${panel}>${children(shown.current)}</div>
      ${footer?.(shown.current)}
    </section>`;
}

/** Only the keyboard's focus counts, because the focus after a click would pause the list indefinitely. */
function hasFocusOrSelection(element) {
  const selection = getSelection();
  return element.querySelector(":focus-visible") !== null || (!selection.isCollapsed && element.contains(selection.anchorNode));
}
