// The table of transfers, and the parts of a transfer's row.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { AccountLink, Day, Timestamp } from "./components.js";
import { declineText } from "./declines.js";
import { Money } from "./money.js";
import { padded, partiesOf, refundedOf, sideOf, totalsOf } from "./remainders.js";
import { clock, label, moment, number, shortDay } from "./format.js";

export const ACTIVITY_PATH = "api/v1/ledger/activity";
const SHOWN_NAMES = 2;
const KINDS = new Map([
  ["open", "Account opened"], ["update", "Account changed"], ["lock_period", "Period lock"],
  ["void", "Release"], ["expire", "Expiry"], ["reverse", "Refund"],
]);
const STATUSES = new Map([["voided", "Released"], ["reversed", "Refunded"]]);

export const transferAddress = (id) => addressOf("transfer", id);
export const kindText = (kind) => KINDS.get(kind) ?? label(kind);

/** `otherRow` renders a row that is not a transfer. */
export const TransferTable = ({ rows, otherRow }) => html`
  <table class="entries transfers">
    <thead><tr><th scope="col">Date</th><th scope="col">Description</th><th scope="col">From</th><th scope="col">To</th>
      <th scope="col">Status</th><th scope="col" class="n">Amount</th></tr></thead>
    <tbody>${rows.map((row) => (row.postings ? html`<tr key=${row.id}>
      <td class="date"><${Day} date=${row.date} /><${RecordedAt} transfer=${row} /></td>
      <td class="what"><a href=${transferAddress(row.id)} dir="auto">${row.memo || kindText(row.kind)}</a>
        ${row.memo && row.kind !== "transfer" && (row.original || row.status !== "held") && html` <span class="tag">${kindText(row.kind)}</span>`}<${Forced} of=${row} />
        <small><bdi>${row.reference}</bdi></small></td>
      <td class="party"><${Names} names=${accountsOf(row, -1)} /></td>
      <td class="party to"><${Names} names=${accountsOf(row, 1)} /></td>
      <td class="status"><${Status} transfer=${row} />${row.reason && html`<small>${declineText(row)}</small>`}<${Remainder} transfer=${row} /></td>
      <td class="n amount ${row.reason ? "declined" : ""}"><${TransferAmount} transfer=${row} /></td></tr>` : otherRow(row)))}</tbody>
  </table>`;

/** The time at which a transfer was recorded, with its day if the booking date is another day. */
function RecordedAt({ transfer: { date, timestamp } }) {
  const isSameDay = shortDay(timestamp) === shortDay(date);
  return html` <small>${!isSameDay && "recorded "}<${Timestamp} at=${timestamp} show=${isSameDay ? clock : moment} /></small>`;
}

/** The tag of a `status`, or of a `transfer`, which also shows a partial refund. */
export function Status({ transfer, status = transfer.status }) {
  if (status === "posted" && transfer && refundedOf(transfer).length > 0) return html`<span class="tag refunded">Partly refunded</span>`;
  // An increase keeps the status "held" after its hold has ended.
  if (status === "held" && transfer?.kind === "increase") return html`<span class="tag">Accepted</span>`;
  return html`<span class="tag ${status === "reversed" ? "refunded" : status}">${STATUSES.get(status) ?? label(status)}</span>`;
}

/** The tag of a transfer or an entry whose operation has `force`. */
export const Forced = ({ of: { forced } }) => forced && html` <span class="tag forced">Forced</span>`;

/** What remains of a payment or an open hold, if follow-ups have changed it. */
function Remainder({ transfer: { postings, remaining = [] } }) {
  const totals = totalsOf(remaining);
  return totals.length > 0 && JSON.stringify(totals) !== JSON.stringify(totalsOf(postings)) && html`<small><${Totals} of=${totals} /> remains</small>`;
}

/** Links to the first few accounts of a list. */
export const Names = ({ names }) => html`
  ${names.slice(0, SHOWN_NAMES).map((name) => html`<div><${AccountLink} account=${name} /></div>`)}
  ${names.length > SHOWN_NAMES && html`<small>and ${number(names.length - SHOWN_NAMES)} more</small>`}`;

/** Amounts in several currencies. */
export const Totals = ({ of: totals }) => totals.map(({ amount, currency }, place) => html`${place > 0 && " "}<${Money} amount=${amount} currency=${currency} />`);

/** What a transfer has moved, reserved or released, or what a decline requested. Unless `isBrief` is set, it names an amount that did not move. */
export function TransferAmount({ transfer, isBrief = false }) {
  const { kind, reason, requested } = transfer;
  const totals = amountsOf(transfer);
  if (reason && requested?.up_to) {
    return html`<small>${requested.up_to === "all" ? "all available" : html`up to <${Money} ...${padded(requested.up_to, requested.currency)} />`}</small>`;
  }
  const verb = { hold: "reserved", increase: "reserved", void: "released", expire: "released" }[kind];
  return html`<${Totals} of=${totals} />${verb && totals.length > 0 && !reason && !isBrief && html`<small> ${verb}</small>`}`;
}

/** The totals that stand for a transfer. They never include the bound of a transfer from sources. */
export function amountsOf({ reason, postings, released, requested }) {
  if (postings.length > 0) return totalsOf(postings);
  if (!requested) return totalsOf(released ?? []);
  if (!reason) return [padded("0", requested.currency)];
  return requested.amount ? [padded(requested.amount, requested.currency)] : [];
}

/** The accounts that a transfer has debited (-1) or credited (1), or else those that it names. */
function accountsOf(transfer, sign) {
  const { postings, released = [] } = transfer;
  if (postings.length > 0) return sideOf(postings, sign).map(({ account }) => account);
  return sign < 0 && released.length > 0 ? released.map(({ account }) => account) : partiesOf(transfer, sign);
}
