// The printable statement: the matching transactions, their totals, and a signed head with which
// the chain can be verified later.

import { html } from "./vendor/preact.js";
import { addressOf } from "./router.js";
import { fetchText } from "./api.js";
import { filterQuery, readAll } from "./history.js";
import { QueryResult, Freshness, Timestamp, Logo, Title, useQuery } from "./components.js";
import { StatementCells, Totals } from "./user.js";
import { count, day, number, timeZone } from "./format.js";

const MAX_ROWS = 5000;

export function StatementView({ subject: user, filters, clusterState }) {
  const query = filterQuery(filters);
  const loaded = useQuery(`statement ${user} ${JSON.stringify(filters)}`, async () => {
    const history = await readAll(user, query, MAX_ROWS);
    const head = await fetchText("api/v1/ledger/head", { query: { size: history.readIndex + 1 } });
    return { ...history, head, made: new Date().toISOString() };
  });
  return html`
    <p class="screen-only"><a href=${addressOf("user", user, filters)}>Back to transactions</a></p>
    <${QueryResult} of=${loaded}>${(data) => html`
      <article class="paper">
        <header><div><${Title} kind="Statement"><bdi>${user}</bdi><//>
          <p>${periodOf(filters)}: ${count(data.rows.length, "transaction")}, newest first. Time zone: ${timeZone()}.</p></div>
          <p class="letterhead"><${Logo} />${clusterState.cluster?.name}</p></header>
        <${Freshness} data=${{ isStale: data.isStale, read_index: data.readIndex }} />
        ${!data.isWhole && html`<p class="note warn">Only the newest ${number(MAX_ROWS)} transactions are shown. Choose a date range to print older ones.</p>`}
        <button type="button" class="main screen-only" onClick=${() => print()}>Print</button>
        <${Totals} user=${user} query=${query} />
        <table class="statement">
          <thead><tr><th scope="col">Date</th><th scope="col">Kind</th><th scope="col" class="n">Amount</th>
            <th scope="col">Memo</th><th scope="col">Reference</th></tr></thead>
          <tbody>${data.rows.map((row) => html`<tr key=${row.id}>
            <td class="when"><${Timestamp} at=${row.timestamp} /></td><${StatementCells} row=${row} /></tr>`)}</tbody>
        </table>
        <footer>
          <p>Generated on <${Timestamp} at=${data.made} /> from cluster <code>${clusterState.cluster?.cluster_id}</code>,
            blocks 0 to ${number(data.readIndex)}. Signed head for these blocks:</p>
          <pre>${data.head.trim()}</pre>
          <p>Save the head to a file and run <code>bitnexus head verify FILE</code> to verify that these blocks have not changed.</p>
        </footer>
      </article>`}<//>`;
}

function periodOf({ from, to, kind }) {
  const what = kind ? `Transactions of kind “${kind}”` : "All transactions";
  const since = from ? ` from ${day(from)}` : "";
  const until = to ? ` to ${day(to)}` : "";
  return what + since + until;
}
