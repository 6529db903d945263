// The user view: totals, filters and a paginated list of transactions with expandable payloads.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { writeJson } from "./api.js";
import { Payload } from "./fields.js";
import { fetchFresh, filterQuery, hasDate, historyPath, readSelected, selectionOf } from "./history.js";
import { amountOf, byCurrency, exactAmount, groupBy, showAmount, sumOf } from "./money.js";
import { QueryResult, BlockLink, Code, Day, Facts, Freshness, Timestamp, PageLink, Title, TransactionLink, ErrorNote, asSentence, saveFile, useAction } from "./components.js";
import { useQuery } from "./query.js";
import { recordsCsv } from "./csv.js";
import { PeriodForm, periodProblem } from "./period.js";
import { count, fileName, label, number, zonedMoment } from "./format.js";

const PAGE_ROWS = 50;
const MAX_CSV_ROWS = 100_000;
const KINDS = ["deposit", "fee", "payment", "reversal", "transfer", "withdrawal"];

export function UserView({ subject: user, filters }) {
  const selection = selectionOf(filters);
  const problem = periodProblem(selection);
  return html`
    <${Title} kind="User"><bdi>${user}</bdi><//>
    <${AccountNotice} user=${user} />
    <${PeriodForm} period=${selection} onChoose=${(chosen) => go(addressOf("user", user, chosen))}>
      <label>Kind<input type="text" name="kind" list="kinds" defaultValue=${selection.kind} placeholder="all" autocomplete="off" /></label>
      <datalist id="kinds">${KINDS.map((one) => html`<option value=${one} />`)}</datalist>
    <//>
    ${problem ? html`<${ErrorNote} problem=${problem} />` : html`<${History} key=${selection.by} user=${user} selection=${selection} filters=${filters} />`}`;
}

/** A link to the account with the user's name, if there is such an account in the token's scope. */
export function AccountNotice({ user }) {
  const { data } = useQuery(`account of ${user}`, () => fetchFresh("api/v1/ledger/accounts", { prefix: user, limit: 1 }));
  return data?.accounts[0]?.account === user && html`
    <div class="note"><div>This page lists only plain records, which move no money.
      ${" "}See <a href=${addressOf("account", user)}>the transfers of the account <bdi>${user}</bdi></a>.</div></div>`;
}

function History({ user, selection, filters: { after, ...filters } }) {
  const { from, to, kind, by, tz } = selection;
  const name = `user ${user} ${JSON.stringify(selection)}`;
  // By booking date, one read serves all pages, and `after` counts rows.
  const found = useQuery(by === "date" ? name : `${name} ${after}`, () => (by === "date"
    ? readSelected(user, selection, 0)
    : fetchFresh(historyPath(user), { ...filterQuery(selection), after, limit: PAGE_ROWS })));
  return html`
    <${Totals} user=${user} selection=${selection} rows=${found.data?.selected} />
    <${QueryResult} of=${found}>${(data) => {
      const end = (Number(after) || 0) + PAGE_ROWS;
      const rows = data.transactions ?? data.selected.slice(end - PAGE_ROWS, end);
      const next = data.transactions ? data.next : end < data.selected.length && end;
      const nothing = `No transactions match these filters.${by === "time" ? " To select imported rows by their own dates, choose “Booking date”." : ""}`;
      return html`
        <${Freshness} data=${data} />
        ${rows.length > 0 ? html`<${Statement} rows=${rows} zone=${tz} />` : html`<p class="empty">${from || to || kind ? nothing : "This user has no plain records."}</p>`}
        <nav class="pages" aria-label="Pages">
          <${PageLink} to=${after && addressOf("user", user, filters)}>Newest<//>
          <${PageLink} to=${next && addressOf("user", user, { ...filters, after: next })}>Older<//>
        </nav>`;
    }}<//>
    <${ExportButtons} user=${user} selection=${selection} filters=${filters} />`;
}

/** Sum records like the node's totals route, which selects only by recording time. */
function totalsOf(rows) {
  const counted = rows.flatMap(({ kind, payload }) => {
    const amount = exactAmount(payload)?.decimal;
    return amount ? [{ kind, amount, currency: payload.currency ?? "" }] : [];
  });
  const totals = groupBy(counted, ({ kind }) => kind).flatMap(([kind, ofKind]) => byCurrency(ofKind).map(([currency, items]) => (
    { kind, currency, amount: sumOf(items.map(({ amount }) => amount)), transactions: items.length })));
  return { totals, without_amount: rows.length - counted.length };
}

/** The totals of a selection. By booking date, `rows` are the selected records once they are loaded. */
export function Totals({ user, selection, rows }) {
  const path = `api/v1/ledger/totals/${encodeURIComponent(user)}`;
  const load = async () => (selection.by === "date" ? totalsOf(rows ?? []) : fetchFresh(path, filterQuery(selection)));
  const { data, problem } = useQuery(`totals ${user} ${JSON.stringify(selection)} ${rows?.length}`, load);
  const overLimit = problem?.faults?.find((fault) => fault.path === "query.limit");
  if (overLimit) {
    // The first sentence names the limit. The second is advice for API clients.
    const [limit] = overLimit.detail.split(". ");
    return html`<p class="soft">No totals. ${limit}. Choose a shorter period, or run <code>bitnexus totals USER</code>.</p>`;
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

const Statement = ({ rows, zone }) => html`
  <div class="panel"><table class="statement">
    <thead><tr><th scope="col">Date</th><th scope="col">Kind</th><th scope="col" class="n">Amount</th>
      <th scope="col">Memo</th><th scope="col">Reference</th></tr></thead>
    ${rows.map((row) => html`<${StatementRow} key=${row.id} row=${row} zone=${zone} />`)}
  </table></div>`;

function StatementRow({ row, zone }) {
  const [isOpen, setOpen] = useState(false);
  return html`
    <tbody class=${isOpen ? "open" : ""}>
      <tr><td class="when"><button type="button" class="opener" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
          <svg viewBox="0 0 16 16" aria-hidden="true"><path d="M6 4l4 4-4 4" /></svg><${RecordDate} row=${row} zone=${zone} /></button></td>
        <${StatementCells} row=${row} /></tr>
      ${isOpen && html`<tr class="details"><td colspan="5">
        <${Facts} rows=${[
          ["Transaction", html`<${TransactionLink} id=${row.id}>View details and proof<//>`],
          ["Id", html`<${Code} text=${row.id} what="the id" isWhole />`],
          ["Recorded", html`<${Timestamp} at=${row.timestamp} show=${zonedMoment} zone=${zone} />`],
          ["Block", html`<${BlockLink} index=${row.index} />`],
        ]} />
        <${Payload} payload=${row.payload} isRecord /></td></tr>`}
    </tbody>`;
}

/** The date of an imported row, or else the time at which the transaction was recorded. */
export const RecordDate = ({ row, zone }) => (hasDate(row) ? html`<${Day} date=${row.payload.date} />` : html`<${Timestamp} at=${row.timestamp} zone=${zone} />`);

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
function ExportButtons({ user, selection, filters }) {
  const [read, setRead] = useState(0);
  const [save, isBusy, problem] = useAction(async () => {
    const { rows, isWhole } = await readSelected(user, selection, MAX_CSV_ROWS, setRead);
    saveFile(`statement-${fileName(user)}.csv`, recordsCsv(rows, selection.tz), "text/csv;charset=utf-8");
    if (!isWhole) throw new Error(`The file contains only the newest ${number(rows.length)} transactions. Choose a date range to export older ones`);
  });
  return html`
    <p class="take-away">
      <a class="button" href=${addressOf("statement", user, filters)}>Print</a>
      <button type="button" disabled=${isBusy} onClick=${save}>${isBusy ? `${number(read)} rows…` : "Download CSV"}</button>
    </p>
    ${problem && html`<${ErrorNote} problem=${problem} />`}`;
}
