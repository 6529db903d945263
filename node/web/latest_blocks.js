// The table of blocks, and the list of the latest blocks.

import { html } from "./html.js";
import { fetchJson } from "./api.js";
import { nameOf } from "./cluster.js";
import { BlockLink, Timestamp, useLiveQuery } from "./components.js";
import { LiveList } from "./live_list.js";
import { clock, count, number, size } from "./format.js";

const SHOWN = 10;

export function LatestBlocks({ cluster }) {
  const load = async () => (await fetchJson("api/v1/ledger/blocks", { query: { limit: SHOWN } })).blocks.toReversed();
  const { data } = useLiveQuery("latest blocks", cluster.applied_index, load);
  const news = ([latest], [shown]) => latest.index > shown.index && count(latest.index - shown.index, "new block");
  return html`<${LiveList} title="Latest blocks" latest=${data} news=${news}>${(blocks) => html`
    <${BlockTable} blocks=${blocks} cluster=${cluster} show=${clock} />`}<//>`;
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
