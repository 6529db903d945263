// A list of the latest items. It stops updating while it is hovered or focused, and never updates
// automatically on touch screens, so that a row cannot move just before a click or tap.

import { useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";

/**
 * Render the items in `latest` with `children`. The list keeps its items while `latest` is undefined.
 *
 * `news(latest, shown)` returns the label of the button that updates a paused list, or false.
 */
export function LiveList({ title, latest, news, more, children }) {
  const [isHeld, setHeld] = useState(false);
  const [, render] = useState(null);
  const shown = useRef([]);
  const panel = useRef(null);
  const isPaused = (isHeld || matchMedia("(hover: none)").matches) && shown.current.length > 0;
  if (latest && !isPaused) shown.current = latest;
  const label = latest?.length > 0 && news(latest, shown.current);
  const leave = (event) => {
    if (!event.currentTarget.contains(event.relatedTarget)) setHeld(false);
  };
  const show = () => {
    shown.current = latest;
    render(latest);
    panel.current.focus();
  };
  return html`
    <section aria-label=${title} onPointerEnter=${() => setHeld(true)} onPointerLeave=${() => setHeld(panel.current?.contains(document.activeElement))}
      onFocusIn=${() => setHeld(true)} onFocusOut=${leave}>
      <div class="heading"><h2>${title}</h2>
        ${label && html`<button type="button" class="news" onClick=${show}>${label}</button>`}${more}</div>
      <div class="panel" tabindex="-1" ref=${panel}>${children(shown.current)}</div>
    </section>`;
}
