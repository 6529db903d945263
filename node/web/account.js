// The account view: the balance and its chart, the limits, the actions, the open holds, the latest entries and the declines.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, useVisitState } from "./router.js";
import { AccountTags, FREEZES, Limit, accountActions } from "./account_actions.js";
import { Entries, hasFilter } from "./account_entries.js";
import { Actions } from "./actions.js";
import { BalanceChart } from "./balance_chart.js";
import { Day, ErrorNote, Freshness, Keys, LoadedAt, Note, QueryError, QueryResult, Timestamp, Title } from "./components.js";
import { useLiveQuery } from "./query.js";
import { Payload } from "./fields.js";
import { accountPath, fetchFresh } from "./history.js";
import { Money, SignNote, isEqual, negate, signOf, sumOf } from "./money.js";
import { BalanceProof } from "./page_proofs.js";
import { partiesOf } from "./remainders.js";
import { mayPay } from "./rights.js";
import { useScan } from "./scan.js";
import { ACTIVITY_PATH, Names, TransferTable, transferAddress } from "./transfers.js";
import { zonedMoment } from "./format.js";

const SHOWN_HOLDS = 10;
const SHOWN_DECLINES = 5;
const DECLINE_REQUESTS = 4;

export function AccountView({ subject: name, filters, clusterState, access }) {
  const found = useLiveQuery(`account ${name}`, clusterState.cluster?.applied_index, () => fetchFresh(accountPath(name)));
  const [isVerifying, setVerifying] = useState(false);
  const title = html`<${Title} kind="Account"><${AccountName} name=${name} /><//>`;
  if (!found.data) return html`${title}<${QueryResult} of=${found} />`;
  const account = found.data;
  const { currency, balance, held, available, floor, ceiling, frozen, metadata } = account;
  const isDebit = signOf(balance) < 0;
  const headline = html`<div class="headline">${title}<${AccountTags} account=${account} /></div>`;
  const entries = html`<${Entries} access=${access} account=${account} filters=${filters} />`;
  if (hasFilter(filters)) return html`<div class="heading">${headline}<p>Balance <b><${Money} amount=${balance} currency=${currency} /></b></p></div><${QueryError} of=${found} />${entries}`;
  return html`
    <div class="heading">${headline}
      <div class="take-away"><a class="button" href=${addressOf("account-statement", name)}>Statement</a>
        <${Actions} actions=${accountActions(account, access)} access=${access} reload=${found.retry} />
        ${mayPay(access) && !account.closed && !frozen && account.threshold === 0 && html`<a class="button main" href=${addressOf("new-transfer", null, { from: name, currency })}>New transfer</a>`}</div></div>
    <${QueryError} of=${found} /><${Freshness} data=${account} />
    ${frozen && html`<${Note} tone="warn"><b>${FREEZES.get(frozen)[0]}.</b> ${FREEZES.get(frozen)[1]}<//>`}
    ${isDebit && floor === null && html`<${SignNote} />`}
    <section class="card summary" aria-label="Balance">
      <div class="figure"><h2>${isDebit ? "Debit balance" : "Balance"}</h2><b><${Money} amount=${balance} currency=${currency} /></b>
        <dl><dt>On hold</dt><dd><${Money} amount=${held} /></dd><dt>Available</dt><dd><${Money} amount=${available} /></dd>
          <dt>Floor</dt><dd><${Limit} amount=${floor} /></dd><dt>Ceiling</dt><dd><${Limit} amount=${ceiling} /></dd></dl>
        <button type="button" aria-expanded=${isVerifying} onClick=${() => setVerifying(!isVerifying)}>Verify balance</button></div>
      <${BalanceChart} account=${account} />
    </section>
    ${isVerifying && html`<${BalanceProof} account=${account} cluster=${clusterState.cluster} />`}
    ${account.threshold > 0 && html`<section class="card" aria-label="Keys"><h2>Keys</h2>
      <p>A debit, a lower floor or a change of keys must be signed by ${account.keys.length === 1 ? "this key" : html`<b>${account.threshold} of these ${account.keys.length} keys</b>`}.
        The explorer cannot sign, so use the command line or a program.</p>
      <div><${Keys} keys=${account.keys} /></div></section>`}
    ${metadata && Object.keys(metadata).length > 0 && html`<section class="card" aria-label="Metadata"><h2>Metadata</h2><${Payload} payload=${metadata} /></section>`}
    ${signOf(held) > 0 && html`<${Holds} account=${account} />`}
    <${Declines} name=${name} />
    ${entries}`;
}

/** An account's name, in which each group links to its accounts. */
function AccountName({ name }) {
  const parts = name.split(":");
  const groups = parts.slice(0, -1).map((part, place) => html`
    <a href=${addressOf("accounts", null, { search: `${parts.slice(0, place + 1).join(":")}:` })}>${part}:</a>`);
  return html`<bdi class="path">${groups}${parts.at(-1)}</bdi>`;
}

/** Read the first page of an account's open holds, and `extraPages` further pages that are not empty. */
async function readHolds(name, extraPages) {
  const read = (after) => fetchFresh(`${accountPath(name)}/holds`, { after, limit: SHOWN_HOLDS });
  let page = await read(null);
  for (let left = extraPages; left > 0 && page.next;) {
    const older = await read(page.next);
    page = { ...page, transfers: [...page.transfers, ...older.transfers], next: older.next };
    if (older.transfers.length > 0) left -= 1;
  }
  return page;
}

function Holds({ account: { account: name, held, currency, read_index: index } }) {
  const [extraPages, setExtraPages] = useVisitState("holds", 0);
  const found = useLiveQuery(`holds ${name} ${held} ${extraPages}`, index, () => readHolds(name, extraPages));
  const { data: page, isLoading } = found;
  const reserved = (hold) => negate(sumOf(hold.remaining.filter(({ account }) => account === name).map(({ amount }) => amount)));
  const isComplete = () => isEqual(held, sumOf(page.transfers.map(reserved)));
  return html`
    <section aria-label="Open holds"><div class="heading"><h2>Open holds</h2></div>
      <${QueryResult} of=${found}>${() => html`<div class="panel"><table class="entries">
        <thead><tr><th scope="col">Date</th><th scope="col">Description</th><th scope="col">For</th><th scope="col">Expires</th><th scope="col" class="n">Reserved</th></tr></thead>
        <tbody>${page.transfers.map((hold) => html`<tr key=${hold.id}>
          <td class="date"><${Day} date=${hold.date} /></td>
          <td class="what"><a href=${transferAddress(hold.id)} dir="auto">${hold.memo || "Hold"}</a><small><bdi>${hold.reference}</bdi></small></td>
          <td class="party"><${Names} names=${partiesOf(hold, 1)} /></td>
          <td class="party" data-label="Expires"><${Timestamp} at=${hold.expires_at} show=${zonedMoment} /></td>
          <td class="n amount"><${Money} amount=${reserved(hold)} currency=${currency} /></td></tr>`)}</tbody></table>
        ${page.next && !isComplete() && html`<p class="rest"><button type="button" class="link" disabled=${isLoading} onClick=${() => setExtraPages(extraPages + 1)}>${isLoading ? "Searching…" : "Show older holds"}</button></p>`}
      </div>`}<//>
    </section>`;
}

/** While its date index is behind, the node searches the blocks backwards. */
function Declines({ name }) {
  const read = (after) => fetchFresh(ACTIVITY_PATH, { outcome: "declined", account: name, after, limit: SHOWN_DECLINES });
  const { rows, isBusy, isDone, problem, resume } = useScan("transfers", read, { rows: SHOWN_DECLINES, requests: DECLINE_REQUESTS });
  const nothing = isDone ? "No transfer of this account was declined." : "No declines in the newest blocks.";
  return html`
    <section aria-label="Declines"><div class="heading"><h2>Declines</h2><${LoadedAt} /></div>
      <div class="panel">${rows.length > 0 && html`<${TransferTable} rows=${rows} />`}
        <p class="rest">${isBusy ? html`<span class="soft">Searching…</span>` : rows.length === 0 && !problem && html`<span class="soft">${nothing} </span>`}
          ${resume && html`<button type="button" class="link" onClick=${resume}>Search older blocks</button>`}</p></div>
      ${problem && html`<${ErrorNote} problem=${problem} />`}
    </section>`;
}
