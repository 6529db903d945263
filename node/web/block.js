// The block view: timestamp, sealer, hashes and a paginated list of transactions.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { fetchJson } from "./api.js";
import { nameOf } from "./cluster.js";
import { AccountLink, Author, BlockLink, QueryResult, Code, Day, Facts, Timestamp, PageLink, Title, TransactionLink, UserLink } from "./components.js";
import { useQuery } from "./query.js";
import { StatementCells } from "./user.js";
import { AccountTags, Limit } from "./account_actions.js";
import { TransferTable } from "./transfers.js";
import { count, number, size } from "./format.js";

const PAGE_ROWS = 50;
const LISTS = [
  ["transactions", "Transactions", RecordTable], ["transfers", "Transfers", BlockTransfers], ["accounts", "Opened or changed accounts", AccountTable],
  ["locks", "Period locks", LockTable],
];

export function BlockView({ subject, filters, clusterState }) {
  const found = useQuery(`block ${subject}`, () => fetchJson(`api/v1/ledger/blocks/${encodeURIComponent(subject)}`));
  return html`<${QueryResult} of=${found}>${(block) => html`
    <${Title} kind="Block">${number(block.index)}<//>
    <p class="lead">Sealed ${block.index === 0 ? "when the ledger was created" : html`by <b>${nameOf(clusterState.cluster, block.sealer) ?? "a former member"}</b> in term ${number(block.term)}`}
      ${" "}on <${Timestamp} at=${block.timestamp} />, with ${count(block.transaction_count, "transaction")} in ${size(block.size_bytes)}.</p>
    <div class="card"><${Facts} rows=${[
      ["Block hash", html`<${Code} text=${block.hash} what="block hash" isWhole />`],
      ["Previous block hash", block.index === 0 ? "None. This is the genesis block." : html`
        <${Code} text=${block.previous_hash} what="previous block hash" isWhole />
        <p class="soft">The hash of block <${BlockLink} index=${block.index - 1} />. Any change to that block would break this link.</p>`],
    ]} /></div>
    <nav class="pages" aria-label="Blocks">
      <${PageLink} to=${block.index > 0 && addressOf("block", block.index - 1)}>Previous block<//>
      <${PageLink} to=${block.index < (clusterState.cluster?.applied_index ?? Infinity) && addressOf("block", block.index + 1)}>Next block<//>
    </nav>
    <details class="fold"><summary>Merkle roots and signature</summary><${Facts} rows=${[
      ["Transactions root", html`<${Code} text=${block.transactions_root} what="transactions root" isWhole />`],
      ["History root", html`<${Code} text=${block.history_root} what="history root" isWhole />`],
      ["Sealer's public key", html`<${Code} text=${block.sealer} what="public key" isWhole />`],
      ["Signature", html`<${Code} text=${block.signature} what="the signature" isWhole />`],
    ]} /></details>
    ${LISTS.map(([name, title, Table]) => block[name]?.length > 0 && html`
      <${PagedList} key=${name} block=${block} name=${name} title=${title} Table=${Table} filters=${filters} />`)}`}<//>`;
}

/** One page of the list `name` of a block. Each list has its own page number in the URL. */
function PagedList({ block, name, title, Table, filters }) {
  const all = block[name];
  const parameter = name === "transactions" ? "page" : `${name}_page`;
  const pages = Math.ceil(all.length / PAGE_ROWS);
  const page = Math.min(Math.max(Number(filters[parameter]) || 1, 1), pages);
  const start = (page - 1) * PAGE_ROWS;
  const rows = all.slice(start, start + PAGE_ROWS);
  const to = (wanted) => wanted >= 1 && wanted <= pages && addressOf("block", block.index, { ...filters, [parameter]: wanted });
  return html`
    <section aria-label=${title}>
      <div class="heading"><h2>${title}</h2>
        <span class="soft">${number(start + 1)} to ${number(start + rows.length)} of ${number(all.length)}</span></div>
      <div class="panel"><${Table} rows=${rows} /></div>
      <nav class="pages" aria-label="Pages">
        <${PageLink} to=${to(page - 1)}>Previous page<//><${PageLink} to=${to(page + 1)}>Next page<//>
      </nav>
    </section>`;
}

/** A block has each request as it was sent, so the texts that a follow-up inherits and the amounts that it releases are read separately. */
function BlockTransfers({ rows }) {
  const withTexts = async (row) => {
    if (!row.original) return row;
    const { memo, reference, released } = await fetchJson(`api/v1/ledger/transfers/${row.id}`, { query: { consistency: "local", min_index: row.index } });
    return { ...row, memo, reference, released };
  };
  const found = useQuery(`transfers from ${rows[0].id}`, () => Promise.all(rows.map(withTexts)));
  return html`<${QueryResult} of=${found}>${(shown) => html`<${TransferTable} rows=${shown} />`}<//>`;
}

function AccountTable({ rows }) {
  return html`<table>
    <thead><tr><th scope="col">Account</th><th scope="col">Currency</th><th scope="col" class="n">Floor</th><th scope="col" class="n">Ceiling</th></tr></thead>
    <tbody>${rows.map((row) => html`<tr><td><${AccountLink} account=${row.account} /> <${AccountTags} account=${row} /><${Author} of=${row.author} /></td><td>${row.currency}</td>
      <td class="n"><${Limit} amount=${row.floor} /></td><td class="n"><${Limit} amount=${row.ceiling} /></td></tr>`)}</tbody>
  </table>`;
}

function LockTable({ rows }) {
  return html`<table><tbody>${rows.map(({ id, through, author }) => html`
    <tr key=${id}><td>${through ? html`Locked the booking dates through <${Day} date=${through} />` : "Lifted the lock"}<${Author} of=${author} /></td></tr>`)}</tbody></table>`;
}

function RecordTable({ rows }) {
  return html`<table class="statement in-block">
    <thead><tr><th scope="col">User</th><th scope="col">Kind</th><th scope="col" class="n">Amount</th>
      <th scope="col">Memo</th><th scope="col">Reference</th><th scope="col"><span class="unseen">Link</span></th></tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${row.id}>
      <td class="when"><${UserLink} user=${row.user_id} /></td><${StatementCells} row=${row} />
      <td class="more"><${TransactionLink} id=${row.id}>Open<//></td></tr>`)}</tbody>
  </table>`;
}
