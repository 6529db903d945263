// The chain view: the block list, the signed head and the membership history.

import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { HeadCheck } from "./head_check.js";
import { BlockTable, LatestBlocks, fetchBlocks, firstBlock } from "./latest_blocks.js";
import { fetchFresh, historyPath } from "./history.js";
import { QueryResult, BlockLink, Timestamp, PageLink, Title, ErrorNote, useAction } from "./components.js";
import { useLiveQuery, useQuery } from "./query.js";
import { mayReadAll } from "./rights.js";
import { count, day } from "./format.js";

const PAGE_BLOCKS = 50;
const MAX_CHANGES = 100;
const CHANGES = new Map([
  ["add", "joined as a learner"], ["promote", "was promoted to voter"], ["remove", "was removed"],
  ["move", "changed its address"], ["recover", "became the only member in a forced recovery"],
  ["recover-with-key", "became the only member in a forced recovery with the recovery key"],
]);

export function ChainView({ filters, clusterState, access }) {
  if (!mayReadAll(access)) return html`<${Title}>Chain<//><p>Viewing blocks and verifying a saved head require a token without a scope.</p><${HeadCheck} />`;
  const top = /^\d+$/.test(filters.from ?? "") ? Number(filters.from) : null;
  const { cluster } = clusterState;
  const footer = (blocks) => html`<nav class="pages" aria-label="Pages"><${OlderLink} than=${blocks.at(-1)} /></nav>`;
  return html`
    <${Title}>Chain<//>
    <p class="lead">Each block contains the hash of the previous block. Changing one block invalidates all later blocks.</p>
    <div class="side-by-side"><${HeadCheck} mayVerify /><${MemberHistory} cluster=${cluster} /></div>
    ${top === null
      ? html`<${LatestBlocks} cluster=${cluster} limit=${PAGE_BLOCKS} more=${html`<${Jump} />`} footer=${footer} />`
      : html`<${OlderBlocks} cluster=${cluster} top=${top} />`}`;
}

const OlderLink = ({ than }) => html`<${PageLink} to=${than?.index > 0 && addressOf("chain", null, { from: than.index - 1 })}>Older<//>`;

/** The page of blocks that ends at the index `top`. */
function OlderBlocks({ cluster, top }) {
  const first = Math.max(0, top - PAGE_BLOCKS + 1);
  const found = useQuery(`chain ${top}`, () => fetchBlocks({ first, limit: top - first + 1 }));
  return html`
    <section aria-labelledby="blocks-title">
      <div class="heading"><h2 id="blocks-title">Blocks</h2><${Jump} /></div>
      <${QueryResult} of=${found}>${({ blocks, last_index: last }) => html`
        ${blocks.length === 0 && html`<p class="empty">The chain has ${count(last + 1, "block")}.</p>`}
        <div class="panel"><${BlockTable} blocks=${blocks.toReversed()} cluster=${cluster} /></div>
        <nav class="pages" aria-label="Pages">
          <${PageLink} to=${addressOf("chain")}>Newest<//>
          <${OlderLink} than=${blocks[0]} />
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

function MemberHistory({ cluster }) {
  const members = cluster?.members.map(({ name, role, http }) => [name, role === "learner", http]);
  const found = useLiveQuery("members", JSON.stringify(members), fetchChanges);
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
    const isSince = ({ timestamp }) => Date.parse(timestamp) >= Date.parse(date);
    if (number || date) go(addressOf("chain", null, { from: number || (await firstBlock(isSince)).index }));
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
