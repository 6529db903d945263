// The table of latest blocks. It stops updating while it is hovered or focused, and never updates
// automatically on touch screens, so that a row cannot move just before a click or tap.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { fetchJson } from "./api.js";
import { nameOf } from "./cluster.js";
import { BlockLink, Timestamp } from "./components.js";
import { clock, count, number, size } from "./format.js";

const SHOWN = 10;

export function LatestBlocks({ cluster, isUnreachable }) {
  const [shown, setShown] = useState([]);
  const [latest, setLatest] = useState([]);
  const [isHeld, setHeld] = useState(false);
  const isTouch = matchMedia("(hover: none)").matches;
  const table = useRef(null);
  const last = cluster.applied_index;

  useEffect(() => {
    if (isUnreachable) return undefined;
    let isCurrent = true;
    fetchJson("api/v1/ledger/blocks", { query: { limit: SHOWN } }).then(
      (page) => isCurrent && setLatest(page.blocks.toReversed()),
      () => {}, // retried when the next block is applied
    );
    return () => {
      isCurrent = false;
    };
  }, [last, isUnreachable]);

  const isFrozen = (isHeld || isTouch) && shown.length > 0;
  useEffect(() => {
    if (!isFrozen) setShown(latest);
  }, [latest, isFrozen]);

  const news = latest.length && shown.length ? latest[0].index - shown[0].index : 0;
  const leave = (event) => {
    if (!event.currentTarget.contains(event.relatedTarget)) setHeld(false);
  };
  const show = () => {
    setShown(latest);
    table.current.focus();
  };
  return html`
    <section aria-labelledby="blocks-title" onPointerEnter=${() => setHeld(true)} onPointerLeave=${() => setHeld(table.current?.contains(document.activeElement))}
      onFocusIn=${() => setHeld(true)} onFocusOut=${leave}>
      <div class="heading"><h2 id="blocks-title">Latest blocks</h2>
        ${news > 0 && html`<button type="button" class="news" onClick=${show}>${count(news, "new block")}</button>`}</div>
      <div class="panel" tabindex="-1" ref=${table}><${BlockTable} blocks=${shown} cluster=${cluster} show=${clock} /></div>
    </section>`;
}

/** A table of blocks in the given order. */
export const BlockTable = ({ blocks, cluster, show }) => html`
  <table class="blocks">
    <thead><tr><th scope="col" class="n">Block</th><th scope="col">Time</th><th scope="col">Sealed by</th>
      <th scope="col" class="n">Transactions</th><th scope="col" class="n">Size</th></tr></thead>
    <tbody>${blocks.map((block) => html`<tr key=${block.index}>
      <td class="n"><${BlockLink} index=${block.index} /></td>
      <td><${Timestamp} at=${block.timestamp} show=${show} /></td>
      <td>${block.index === 0 ? "–" : (nameOf(cluster, block.sealer) ?? "a former member")}</td>
      <td class="n">${number(block.transaction_count)}</td>
      <td class="n">${size(block.size_bytes)}</td></tr>`)}</tbody>
  </table>`;
