// The transfers view, which lists the latest transfers or the transfers with a reference, and the parts of a transfer's row.

import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { NewButtons } from "./accounts.js";
import { AccountLink, Day, Freshness, PageLink, QueryResult, Title, useQuery } from "./components.js";
import { fetchFresh, findTransfers } from "./history.js";
import { Money, byCurrency, netPostings, signOf, sumOf } from "./money.js";
import { label, number } from "./format.js";

export const ACTIVITY_PATH = "api/v1/ledger/activity";
const PAGE_ROWS = 50;
const SHOWN_NAMES = 2;
const OUTCOMES = [["", "All"], ["accepted", "Accepted"], ["declined", "Declined"]];
const KINDS = new Map([
  ["open", "Account opened"], ["update", "Account changed"], ["void", "Hold voided"], ["expire", "Hold expired"], ["reverse", "Reversal"],
]);

export const transferAddress = (id) => addressOf("transfer", id);
export const kindText = (kind) => KINDS.get(kind) ?? label(kind);
export const declineText = ({ reason }) => label(reason);

export function TransfersView({ filters, access }) {
  const { reference, outcome = "", after } = filters;
  const found = useQuery(`transfers ${JSON.stringify(filters)}`, () => (reference
    ? findTransfers({ reference, after, limit: PAGE_ROWS })
    : fetchFresh(ACTIVITY_PATH, { outcome, after, limit: PAGE_ROWS })));
  const search = (event) => {
    event.preventDefault();
    go(addressOf("transfers", null, { reference: new FormData(event.target).get("reference").trim() }));
  };
  const nothing = (data) => {
    if (reference) return after ? "No further transfer has this reference." : "No transfer has this reference. A reference must match exactly.";
    return data.next ? "No matching transfers in these blocks. Older blocks may have some." : "No matching transfers.";
  };
  return html`
    <div class="heading"><${Title} kind=${reference && "Transfers with the reference"}><bdi>${reference ?? "Transfers"}</bdi><//><${NewButtons} access=${access} /></div>
    <div class="heading">
      <nav class="choices" aria-label="Outcome">${OUTCOMES.map(([value, title]) => html`
        <a href=${addressOf("transfers", null, { outcome: value })} aria-current=${!reference && value === outcome ? "true" : null}>${title}</a>`)}</nav>
      <form class="find" key=${reference} onSubmit=${search}>
        <input type="search" name="reference" aria-label="Reference" placeholder="Reference" defaultValue=${reference} /><button>Find</button></form>
    </div>
    <${QueryResult} of=${found}>${(data) => html`
      <${Freshness} data=${data} />
      ${data.transfers.length ? html`<div class="panel"><${TransferTable} rows=${data.transfers} /></div>` : html`<p class="empty">${nothing(data)}</p>`}
      <nav class="pages" aria-label="Pages">
        <${PageLink} to=${after && addressOf("transfers", null, { reference, outcome })}>${reference ? "Oldest" : "Newest"}<//>
        <${PageLink} to=${data.next && addressOf("transfers", null, { reference, outcome, after: data.next })}>${reference ? "Newer" : "Older"}<//>
      </nav>`}<//>`;
}

export const TransferTable = ({ rows }) => html`
  <table class="entries transfers">
    <thead><tr><th scope="col">Date</th><th scope="col">Description</th><th scope="col">From</th><th scope="col">To</th>
      <th scope="col">Status</th><th scope="col" class="n">Amount</th></tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${row.id}>
      <td class="date"><${Day} date=${row.date} /></td>
      <td class="what"><a href=${transferAddress(row.id)} dir="auto">${row.memo || kindText(row.kind)}</a>
        <small><bdi>${row.reference}</bdi></small>${row.memo && row.original && html` <span class="tag">${kindText(row.kind)}</span>`}</td>
      <td class="party"><${Names} names=${accountsOf(row, -1)} /></td>
      <td class="party to"><${Names} names=${accountsOf(row, 1)} /></td>
      <td class="status"><${Status} status=${row.status} />${row.reason && html`<small>${declineText(row)}</small>`}</td>
      <td class="n amount ${row.status}"><${TransferAmount} transfer=${row} /></td></tr>`)}</tbody>
  </table>`;

export const Status = ({ status }) => html`<span class="tag ${status}">${label(status)}</span>`;

/** Links to the first few accounts of a list. */
export const Names = ({ names }) => html`
  ${names.slice(0, SHOWN_NAMES).map((name) => html`<div><${AccountLink} account=${name} /></div>`)}
  ${names.length > SHOWN_NAMES && html`<small>and ${number(names.length - SHOWN_NAMES)} more</small>`}`;

/** The sum of a transfer's net credits in each currency. */
export const TransferAmount = ({ transfer }) => byCurrency(netPostings(transfer.postings).filter(({ amount }) => signOf(amount) > 0)).map(([currency, credits]) => html`
  <${Money} amount=${sumOf(credits.map(({ amount }) => amount))} currency=${currency} />`);

const accountsOf = ({ postings }, sign) => netPostings(postings).filter(({ amount }) => signOf(amount) === sign).map(({ account }) => account);
