// The table of blocks, the list of the latest blocks, and the search for a block.

import { html } from "./html.js";
import { fetchJson } from "./api.js";
import { nameOf } from "./cluster.js";
import { BlockLink, Loading, Timestamp } from "./components.js";
import { useLiveQuery } from "./query.js";
import { LiveList } from "./live_list.js";
import { count, number, size } from "./format.js";

const HASH_DIGITS = 8;

export const fetchBlocks = (query) => fetchJson("api/v1/ledger/blocks", { query });

/** The newest `limit` blocks. `show` formats their times, and the other properties are those of `LiveList`. */
export function LatestBlocks({ cluster, limit, show, ...list }) {
  const load = async () => (await fetchBlocks({ limit })).blocks.toReversed();
  const found = useLiveQuery(`latest ${limit} blocks`, cluster?.applied_index, load);
  const news = ([latest], [shown]) => latest.index > shown.index && count(latest.index - shown.index, "new block");
  return html`<${LiveList} title="Latest blocks" latest=${found.data} problem=${found.problem} news=${news} ...${list}>${(blocks) => (blocks.length === 0
    ? !found.problem && html`<${Loading} />`
    : html`<${BlockTable} blocks=${blocks} cluster=${cluster} show=${show} />`)}<//>`;
}

/** A table of consecutive blocks, newest first, with a row between the blocks of different terms. */
export function BlockTable({ blocks, cluster, show }) {
  const sealerOf = (block) => nameOf(cluster, block.sealer) ?? "a former member";
  return html`
    <table class="blocks">
      <thead><tr><th scope="col" class="n">Block</th><th scope="col">Hash</th><th scope="col" class="wide-only">Previous hash</th>
        <th scope="col" class="n">Term</th><th scope="col" class="wide-only">Sealed by</th><th scope="col">Time</th>
        <th scope="col" class="n" aria-label="Transactions"><span class="not-phone">Transactions</span><span class="phone-only">Txns</span></th>
        <th scope="col" class="n wide-only">Size</th></tr></thead>
      <tbody>${blocks.flatMap((block, place) => [html`
        <tr key=${block.index}>
          <td class="n"><${BlockLink} index=${block.index} /></td>
          <td><${ShortHash} hash=${block.hash} /></td>
          <td class="wide-only soft">${block.index === 0 ? "–" : html`<${ShortHash} hash=${block.previous_hash} />`}</td>
          <td class="n">${number(block.term)}</td>
          <td class="wide-only">${block.index === 0 ? "–" : sealerOf(block)}</td>
          <td><${Timestamp} at=${block.timestamp} show=${show} /></td>
          <td class="n">${number(block.transaction_count)}</td>
          <td class="n wide-only">${size(block.size_bytes)}</td></tr>`,
      block.term > blocks[place + 1]?.term && html`
        <tr key=${`term ${block.term}`} class="new-term"><td colspan="8">Term ${number(block.term)} began with ${sealerOf(block)} as the leader</td></tr>`,
      ])}</tbody>
    </table>`;
}

const ShortHash = ({ hash }) => html`<code title=${hash}>${hash.slice(0, HASH_DIGITS)}</code>`;

/** Binary-search for the first block that passes `test`, or else return the last block. All later blocks must pass too. */
export async function firstBlock(test) {
  const blockAt = async (first) => (await fetchBlocks({ first, limit: 1 })).blocks[0];
  let found = await blockAt(null);
  if (!test(found)) return found;
  for (let low = 0; low < found.index;) {
    const middle = await blockAt(Math.floor((low + found.index) / 2));
    if (test(middle)) found = middle;
    else low = middle.index + 1;
  }
  return found;
}
