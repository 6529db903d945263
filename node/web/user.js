// The user view: totals, filters and a paginated list of transactions with expandable payloads.

import { html, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { addressOf, go } from "./router.js";
import { writeJson } from "./api.js";
import { Payload } from "./fields.js";
import { fetchFresh, filterQuery, historyPath, readAll } from "./history.js";
import { amountOf, exactAmount, showAmount } from "./money.js";
import { QueryResult, BlockLink, Code, Facts, Freshness, Timestamp, PageLink, Title, TransactionLink, ErrorNote, asSentence, saveFile, useQuery, useAction } from "./components.js";
import { csvOf } from "./csv.js";
import { count, label, number, timeZone } from "./format.js";

const PAGE_ROWS = 50;
const MAX_CSV_ROWS = 100_000;
const KINDS = ["deposit", "fee", "payment", "reversal", "transfer", "withdrawal"];

export function UserView({ subject: user, filters }) {
  const { from, to, kind, after } = filters;
  const query = filterQuery(filters);
  const name = `user ${user} ${JSON.stringify(filters)}`;
  const page = useQuery(name, () => fetchFresh(historyPath(user), { ...query, after, limit: PAGE_ROWS }));
  const choose = (change) => go(addressOf("user", user, { from, to, kind, ...change }));
  return html`
    <${Title} kind="User"><bdi>${user}</bdi><//>
    <${Totals} user=${user} query=${query} />
    <${Filters} ...${{ from, to, kind }} onChoose=${choose} />
    <${QueryResult} of=${page}>${(data) => html`
      <${Freshness} data=${data} />
      ${data.transactions.length === 0
        ? html`<p class="empty">${from || to || kind ? "No transactions match these filters." : "This user has no transactions."}</p>`
        : html`<${Statement} rows=${data.transactions} />`}
      <nav class="pages" aria-label="Pages">
        <${PageLink} to=${after && addressOf("user", user, { from, to, kind })}>Newest<//>
        <${PageLink} to=${data.next && addressOf("user", user, { from, to, kind, after: data.next })}>Older<//>
      </nav>`}<//>
    <${ExportButtons} user=${user} filters=${{ from, to, kind }} />`;
}

export function Totals({ user, query }) {
  const path = `api/v1/ledger/totals/${encodeURIComponent(user)}`;
  const { data, problem } = useQuery(`totals ${user} ${JSON.stringify(query)}`, () => fetchFresh(path, query));
  const overLimit = problem?.faults?.find((fault) => fault.path === "query.limit");
  if (overLimit) {
    // The first sentence names the limit. The second is advice for API clients.
    const [limit] = overLimit.detail.split(". ");
    return html`<p class="soft">No totals. ${limit}. Choose a shorter period, or run <code>bitnexus totals</code>.</p>`;
  }
  if (problem?.status === 400) return html`<p class="soft">No totals: ${asSentence(problem.message)}</p>`;
  if (!data || (data.totals.length === 0 && data.without_amount === 0)) return null;
  const leftOut = count(data.without_amount, "transaction");
  if (data.totals.length === 0) return html`<p class="soft">No totals: ${leftOut} without an exact amount.</p>`;
  return html`
    <section class="cards" aria-label="Totals">${data.totals.map((total) => html`
      <div class="card total" key=${`${total.kind} ${total.currency}`}>
        <b>${total.currency && html`<small>${total.currency}</small> `}${showAmount(total.amount, total.currency ?? "")}</b>
        <span><bdi>${label(total.kind)}</bdi> · ${count(total.transactions, "transaction")}</span></div>`)}
      ${data.without_amount > 0 && html`<div class="card total left-out"><b>${leftOut} left out</b>
        <span>The amount is missing, or is not decimal text or an integer</span></div>`}</section>`;
}

function Filters({ from, to, kind, onChoose }) {
  const field = (name) => (event) => onChoose({ [name]: event.target.value });
  return html`
    <form class="filters" aria-label="Filters" onSubmit=${(event) => event.preventDefault()}>
      <label>From <${FilterInput} type="date" value=${from} max=${to} onChange=${field("from")} /></label>
      <label>To <${FilterInput} type="date" value=${to} min=${from} onChange=${field("to")} /></label>
      <label>Kind <${FilterInput} type="text" list="kinds" value=${kind} placeholder="all" autocomplete="off" onChange=${field("kind")} /></label>
      <datalist id="kinds">${KINDS.map((one) => html`<option value=${one} />`)}</datalist>
      ${(from || to || kind) && html`<button type="button" onClick=${() => onChoose({ from: "", to: "", kind: "" })}>Show all</button>`}
      <span class="soft zone">Time zone: ${timeZone()}</span>
    </form>`;
}

/** An input that is set only when `value` changes, so that polling does not erase text while it is typed. */
function FilterInput({ value, ...attributes }) {
  const input = useRef(null);
  useLayoutEffect(() => {
    if (input.current.value !== (value ?? "")) input.current.value = value ?? "";
  }, [value]);
  return html`<input ref=${input} ...${attributes} />`;
}

const Statement = ({ rows }) => html`
  <div class="panel"><table class="statement">
    <thead><tr><th scope="col">Date</th><th scope="col">Kind</th><th scope="col" class="n">Amount</th>
      <th scope="col">Memo</th><th scope="col">Reference</th></tr></thead>
    ${rows.map((row) => html`<${StatementRow} key=${row.id} row=${row} />`)}
  </table></div>`;

function StatementRow({ row }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <tbody class=${isOpen ? "open" : ""}>
      <tr><td class="when"><button type="button" class="opener" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
          <svg viewBox="0 0 16 16" aria-hidden="true"><path d="M6 4l4 4-4 4" /></svg><${Timestamp} at=${row.timestamp} /></button></td>
        <${StatementCells} row=${row} /></tr>
      ${isOpen && html`<tr class="details"><td colspan="5">
        <${Facts} rows=${[
          ["Transaction", html`<${TransactionLink} id=${row.id}>View details and proof<//>`],
          ["Id", html`<${Code} text=${row.id} what="the id" isWhole />`],
          ["Block", html`<${BlockLink} index=${row.index} />`],
        ]} />
        <${Payload} payload=${row.payload} /></td></tr>`}
    </tbody>`;
}

/** The table cells for a transaction's kind, amount, memo and reference. */
export function StatementCells({ row }) {
  const money = amountOf(row.payload);
  return html`
    <td class="kind"><bdi class="tag">${row.kind}</bdi></td>
    <td class="n amount">${money && html`<small>${money.currency}</small> ${money.amount}`}
      ${money && !exactAmount(row.payload) && html`<div><small>not in totals</small></div>`}</td>
    <td class="memo"><span dir="auto">${textOf(row.payload, "memo")}</span></td>
    <td class="reference"><bdi>${textOf(row.payload, "reference")}</bdi></td>`;
}

function textOf(payload, name) {
  const value = payload?.[name];
  if (value === undefined || value === null) return "";
  return typeof value === "object" ? writeJson(value, 0) : String(value);
}

/** The buttons that print the statement or download it as CSV. */
function ExportButtons({ user, filters }) {
  const [read, setRead] = useState(0);
  const [save, isBusy, problem] = useAction(async () => {
    const { rows, isWhole } = await readAll(user, filterQuery(filters), MAX_CSV_ROWS, setRead);
    saveFile(`statement-${user.replace(/[^\p{L}\p{N}._-]+/gu, "-")}.csv`, csvOf(rows), "text/csv;charset=utf-8");
    if (!isWhole) throw new Error(`The file contains only the newest ${number(rows.length)} transactions. Choose a date range to export older ones`);
  });
  return html`
    <p class="take-away">
      <a class="button" href=${addressOf("statement", user, filters)}>Print</a>
      <button type="button" disabled=${isBusy} onClick=${save}>${isBusy ? `${number(read)} rows…` : "Download CSV"}</button>
    </p>
    ${problem && html`<${ErrorNote} problem=${problem} />`}`;
}
