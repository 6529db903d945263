// The overview: totals per currency, and the latest transfers and declines. A ledger without accounts shows its health instead.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { NewButtons } from "./new_buttons.js";
import { recordingOf } from "./cluster.js";
import { ErrorNote, Loading, QueryError, StatusIcon, Title } from "./components.js";
import { useLiveQuery } from "./query.js";
import { declineText } from "./declines.js";
import { HealthView } from "./health.js";
import { fetchFresh } from "./history.js";
import { LiveList } from "./live_list.js";
import { Money, signOf } from "./money.js";
import { mayRead } from "./rights.js";
import { StaleNotice } from "./stale_notice.js";
import { ACTIVITY_PATH, TransferAmount, TransferTable, transferAddress } from "./transfers.js";
import { AccountTree, BALANCE_COLUMNS, Progress, accountsIn, useTree } from "./tree.js";
import { count, number } from "./format.js";

const SHOWN_TRANSFERS = 8;
const SHOWN_DECLINES = 4;
const SHOWN_GROUPS = 7;
const news = ([latest], [shown]) => latest.id !== shown.id && "Show newer";

export function Overview(props) {
  return mayRead(props.access) ? html`<${Books} ...${props} />` : html`<${NewButtons} access=${props.access} /><${HealthView} ...${props} />`;
}

function Books({ clusterState, access }) {
  const version = clusterState.cluster?.applied_index;
  const found = useTree({ limit: SHOWN_GROUPS }, version);
  const { data, problem, retry, progress } = found;
  if (!data && !problem) return html`<${Progress} of=${progress} />`;
  if (!data?.sums.length) return html`
    <${HealthView} clusterState=${clusterState} access=${access} />
    ${problem?.status > 0 && html`<${ErrorNote} problem=${problem} retry=${retry} />`}`;
  const isScoped = access.users.length > 0;
  return html`
    <${StaleNotice} clusterState=${clusterState} />
    <div class="heading"><div><${Title}>Overview<//>
      <p class="soft">${count(accountsIn(data.sums), "account")},
        as of block ${number(data.read_index)}. ${recordingOf(clusterState)}</p></div>
      <${NewButtons} access=${access} /></div>
    <${QueryError} of=${found} />
    <section class="figures" aria-label="Totals">${data.sums.map((sum) => html`
      <${CurrencyTotal} key=${sum.currency} sum=${sum} isAll=${!isScoped} />`)}</section>
    <${LatestTransfers} version=${version} />
    <div class="side-by-side even">
      <section aria-label="Balances"><div class="heading"><h2>Balances</h2><a href="#accounts">All accounts</a></div>
        <div class="panel"><${AccountTree} root=${data} columns=${BALANCE_COLUMNS.slice(-1)} isBrief /></div></section>
      <${LatestDeclines} version=${version} />
    </div>`;
}

/** The totals of one currency. All balances of a ledger sum to zero, so the headline is the sum of the positive balances. */
function CurrencyTotal({ sum: { currency, accounts, positive, held, balance: net }, isAll }) {
  return html`
    <div class="card figure"><h2>${currency} in positive balances</h2>
      <b><${Money} amount=${positive} /></b>
      <dl><dt>Accounts</dt><dd>${number(accounts)}</dd>
        <dt>On hold</dt><dd><${Money} amount=${held} /></dd>
        <dt>Sum of balances</dt><dd>${isAll && html`<${StatusIcon} tone=${signOf(net) === 0 ? "good" : "bad"} />`}<${Money} amount=${net} /></dd></dl>
    </div>`;
}

function useLatest(version, query) {
  return useLiveQuery(`latest ${JSON.stringify(query)}`, version, () => fetchFresh(ACTIVITY_PATH, query));
}

/** The text of an empty list. One request searches only the newest blocks. */
function Nothing({ of: { data, problem }, noun }) {
  if (problem) return null;
  return data ? html`<p class="empty">No ${noun} ${data.next ? "in the newest blocks" : "yet"}.</p>` : html`<${Loading} />`;
}

function LatestTransfers({ version }) {
  const found = useLatest(version, { outcome: "accepted", limit: SHOWN_TRANSFERS });
  return html`
    <${LiveList} title="Latest transfers" latest=${found.data?.transfers} problem=${found.problem} news=${news} isManualOnTouch more=${html`<a href="#transfers">All transfers</a>`}>${(rows) => (
      rows.length ? html`<${TransferTable} rows=${rows} />` : html`<${Nothing} of=${found} noun="transfers" />`)}<//>`;
}

function LatestDeclines({ version }) {
  const found = useLatest(version, { outcome: "declined", limit: SHOWN_DECLINES });
  const more = html`<a href=${addressOf("transfers", null, { outcome: "declined" })}>All declines</a>`;
  return html`
    <${LiveList} title="Latest declines" latest=${found.data?.transfers} problem=${found.problem} news=${news} isManualOnTouch more=${more}>${(rows) => (rows.length ? html`
      <ul class="declines">${rows.map((row) => html`<li key=${row.id}>
        <a href=${transferAddress(row.id)}>${declineText(row)}</a><b><${TransferAmount} transfer=${row} /></b>
        <small><bdi>${row.account}</bdi></small><small><bdi>${row.reference}</bdi></small></li>`)}</ul>` : html`<${Nothing} of=${found} noun="declines" />`)}<//>`;
}
