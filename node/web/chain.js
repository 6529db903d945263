// The chain view: the block list, the signed head and the membership history.

import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { fetchJson } from "./api.js";
import { HeadCheck } from "./head_check.js";
import { BlockTable } from "./latest_blocks.js";
import { fetchFresh, historyPath } from "./history.js";
import { QueryResult, BlockLink, Timestamp, PageLink, Title, ErrorNote, useQuery, useAction } from "./components.js";
import { count, day } from "./format.js";

const PAGE_BLOCKS = 50;
const PATH = "api/v1/ledger/blocks";
const MAX_CHANGES = 100;
const CHANGES = new Map([
  ["add", "joined as a learner"], ["promote", "was promoted to voter"], ["remove", "was removed"],
  ["move", "changed its address"], ["recover", "became the only member in a forced recovery"],
  ["recover-with-key", "became the only member in a forced recovery with the recovery key"],
]);

export function ChainView({ filters, clusterState, access }) {
  if (access.users.length > 0 || !access.may.includes("read")) {
    return html`<${Title}>Chain<//><p>Viewing blocks requires a token that can read all users.</p><${HeadCheck} />`;
  }
  const top = /^\d+$/.test(filters.from ?? "") ? Number(filters.from) : null;
  const found = useQuery(`chain ${top}`, async () => {
    const first = top === null ? null : Math.max(0, top - PAGE_BLOCKS + 1);
    return fetchJson(PATH, { query: { first, limit: top === null ? PAGE_BLOCKS : top - first + 1 } });
  });
  return html`
    <${Title}>Chain<//>
    <p class="lead">Each block contains the hash of the previous block. Changing one block invalidates all later blocks.</p>
    <div class="side-by-side"><${HeadCheck} /><${MemberHistory} /></div>
    <section aria-labelledby="blocks-title">
      <div class="heading"><h2 id="blocks-title">Blocks</h2><${Jump} /></div>
      <${QueryResult} of=${found}>${({ blocks, last_index: last }) => html`
        ${blocks.length === 0 && html`<p class="empty">The chain has ${count(last + 1, "block")}.</p>`}
        <div class="panel"><${BlockTable} blocks=${blocks.toReversed()} cluster=${clusterState.cluster} /></div>
        <nav class="pages" aria-label="Pages">
          <${PageLink} to=${top !== null && addressOf("chain")}>Newest<//>
          <${PageLink} to=${blocks[0]?.index > 0 && addressOf("chain", null, { from: blocks[0].index - 1 })}>Older<//>
        </nav>`}<//>
    </section>`;
}

/** The newest membership changes and the genesis, without the token records of the same user. */
async function fetchChanges() {
  const path = historyPath("cluster");
  const transactions = [];
  for (let after; after !== null && transactions.length < MAX_CHANGES;) {
    const page = await fetchFresh(path, { kind: "membership", limit: MAX_CHANGES, after });
    transactions.push(...page.transactions);
    after = page.next;
  }
  const first = await fetchFresh(path, { order: "asc", limit: 1 });
  return { transactions: [...transactions, ...first.transactions].slice(0, MAX_CHANGES) };
}

function MemberHistory() {
  const found = useQuery("members", fetchChanges);
  return html`
    <section class="card" aria-labelledby="members-title"><h2 id="members-title">Membership history</h2>
      <${QueryResult} of=${found}>${({ transactions }) => html`
        <ol class="events">${transactions.map((change) => html`<li key=${change.id}>
          <${Timestamp} at=${change.timestamp} show=${day} /><span>${describeChange(change)}</span>
          <small>block <${BlockLink} index=${change.index} /></small></li>`)}</ol>`}<//>
    </section>`;
}

function describeChange({ kind, payload }) {
  if (kind === "genesis") return `The cluster was created with ${payload.members.map((member) => member.name).join(", ")}`;
  if (payload.change === "set-recovery-key") return "A recovery key was registered";
  return `${payload.member?.name} ${CHANGES.get(payload.change) ?? "was changed"}`;
}

/** A form that jumps to a block number or to the first block of a day. */
function Jump() {
  const [jump, isBusy, problem] = useAction(async ({ number, date }) => {
    if (number || date) go(addressOf("chain", null, { from: number || await firstSince(Date.parse(date)) }));
  });
  const submit = (event) => {
    event.preventDefault();
    jump(Object.fromEntries(new FormData(event.target)));
    event.target.reset();
  };
  return html`
    <form class="filters" aria-label="Go to" onSubmit=${submit}>
      <label>Number <input type="text" name="number" inputmode="numeric" pattern="[0-9]*" size="8" /></label>
      <label>Day (UTC) <input type="date" name="date" max="9999-12-31" /></label>
      <button disabled=${isBusy}>Go</button>
    </form>
    ${problem && html`<${ErrorNote} problem=${problem} />`}`;
}

/** Binary-search for the first block sealed at or after `time`, or else the last block. Timestamps never decrease. */
async function firstSince(time) {
  const blockAt = async (first) => (await fetchJson(PATH, { query: { first, limit: 1 } })).blocks[0];
  let [low, high] = [0, (await fetchJson(PATH, { query: { limit: 1 } })).last_index];
  while (low < high) {
    const middle = Math.floor((low + high) / 2);
    if (Date.parse((await blockAt(middle)).timestamp) < time) low = middle + 1;
    else high = middle;
  }
  return low;
}
