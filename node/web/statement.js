// The printable statement of a user's records, and the sheet that it shares with the statement of an account.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { fetchText } from "./api.js";
import { readSelected, selectionOf } from "./history.js";
import { QueryResult, ErrorNote, Freshness, Timestamp, Logo, Title } from "./components.js";
import { useQuery } from "./query.js";
import { periodProblem, periodText } from "./period.js";
import { AccountNotice, RecordDate, StatementCells, Totals } from "./user.js";
import { count, number, zonedMoment } from "./format.js";

export const MAX_PRINTED_ROWS = 5000;

export function StatementView({ subject: user, filters, clusterState }) {
  const selection = selectionOf(filters);
  const problem = periodProblem(selection);
  const loaded = useQuery(`statement ${user} ${JSON.stringify(selection)}`, async () => {
    if (problem) throw problem;
    return withHead(await readSelected(user, selection, MAX_PRINTED_ROWS));
  });
  if (problem) return html`<${ErrorNote} problem=${problem} />`;
  return html`
    <div class="heading screen-only"><a href=${addressOf("user", user, filters)}>Back to transactions</a>
      <button type="button" class="main" onClick=${() => print()}>Print</button></div>
    <${QueryResult} of=${loaded}>${(data) => html`
      <${Sheet} name=${user} period=${selection} data=${data} cluster=${clusterState.cluster}>
        <${AccountNotice} user=${user} />
        <p>${count(data.rows.length, "transaction")}${selection.kind && html` of kind “<bdi>${selection.kind}</bdi>”`}, newest first.</p>
        ${!data.isWhole && html`<p class="note warn">Only the newest ${number(MAX_PRINTED_ROWS)} transactions are shown. Choose a date range to print older ones.</p>`}
        <${Totals} user=${user} selection=${selection} rows=${data.selected} />
        <table class="statement">
          <thead><tr><th scope="col">Date</th><th scope="col">Kind</th><th scope="col" class="n">Amount</th>
            <th scope="col">Memo</th><th scope="col">Reference</th></tr></thead>
          <tbody>${data.rows.map((row) => html`<tr key=${row.id}>
            <td class="when"><${RecordDate} row=${row} zone=${selection.tz} /></td><${StatementCells} row=${row} /></tr>`)}</tbody>
        </table>
      <//>`}<//>`;
}

/** Add the current time, and the signed head of the blocks up to `read_index`, with which the chain can be verified later. */
export async function withHead(data) {
  const head = await fetchText("api/v1/ledger/head", { query: { size: data.read_index + 1 } });
  return { ...data, head, made: new Date().toISOString() };
}

/** A sheet of paper with a letterhead and the signed head. `data` comes from `withHead`. */
export const Sheet = ({ name, period, data, cluster, children }) => html`
  <article class="paper">
    <header><div><${Title} kind="Statement"><bdi>${name}</bdi><//><p>${periodText(period)}${data.locked && " The period is locked."}</p></div>
      <p class="letterhead"><${Logo} />${cluster?.name}</p></header>
    <${Freshness} data=${data} />
    ${children}
    <footer>
      <p>Generated on <${Timestamp} at=${data.made} show=${zonedMoment} zone=${period.tz} /> from cluster <code>${cluster?.cluster_id}</code>,
        ${" "}blocks 0 to ${number(data.read_index)}. Signed head for these blocks:</p>
      <pre>${data.head.trim()}</pre>
      <p>Save the head to a file and run <code>bitnexus head verify FILE</code> to verify that these blocks have not changed.</p>
    </footer>
  </article>`;
