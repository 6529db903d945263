// The transfer view: status, actions, postings, the history of its order, and the proof.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { Actions } from "./actions.js";
import { AccountLink, BlockLink, Code, Day, Facts, Freshness, Note, QueryResult, Timestamp, Title } from "./components.js";
import { useLiveQuery } from "./query.js";
import { Decline } from "./declines.js";
import { Payload } from "./fields.js";
import { fetchFresh, transferPath } from "./history.js";
import { MarkNotes, Signers, useMarks } from "./marks.js";
import { Money, negate, netPostings, signOf } from "./money.js";
import { TransferProof } from "./page_proofs.js";
import { padded, refundedOf, totalsOf } from "./remainders.js";
import { Story, useStory } from "./story.js";
import { overridesOf, transferActions } from "./transfer_actions.js";
import { Forced, Status, Totals, amountsOf, kindText, transferAddress } from "./transfers.js";
import { zonedMoment } from "./format.js";

const ENDINGS = new Map([
  ["captured", "This hold was captured, and has ended."],
  ["voided", "This hold was released. No money moved."],
  ["expired", "This hold expired. No money moved."],
  ["reversed", "This payment was refunded in full."],
]);

export function TransferView({ subject: id, clusterState: { cluster }, access }) {
  const found = useLiveQuery(`transfer ${id}`, cluster?.applied_index, () => fetchFresh(transferPath(id)));
  return html`<${QueryResult} of=${found}>${(transfer) => html`<${Transfer} transfer=${transfer} cluster=${cluster} access=${access} reload=${found.retry} />`}<//>`;
}

function Transfer({ transfer, cluster, access, reload }) {
  const story = useStory(transfer, cluster?.applied_index);
  const marks = useMarks(transfer, access);
  const isOpenHold = transfer.kind === "hold" && transfer.status === "held" && transfer.remaining.length > 0;
  const amounts = isOpenHold ? totalsOf(transfer.remaining) : amountsOf(transfer);
  const kind = isOpenHold && JSON.stringify(amounts) !== JSON.stringify(amountsOf(transfer)) ? "Still on hold" : kindText(transfer.kind);
  // The page of a hold also offers the refund of its capture, unless there is a choice of captures.
  const captures = transfer.kind === "hold" && story.data?.isWhole ? story.data.steps.filter((step) => step.kind === "capture" && step.remaining.length > 0) : [];
  const subjects = captures.length === 1 ? [transfer, ...captures] : [transfer];
  const actions = subjects.flatMap((subject) => transferActions(subject, access, cluster)).map((action, place) => ({ ...action, isMain: action.isMain && place === 0 }));
  const reloadAll = () => {
    reload();
    story.retry();
  };
  return html`
    <div class="heading"><div class="headline"><${Title} kind=${amounts.length > 0 && kind}>
      ${amounts.length ? html`<${Totals} of=${amounts} />` : kind}<//><${Status} transfer=${transfer} /><${Forced} of=${transfer} /></div>
      <div class="take-away"><${Actions} actions=${actions} access=${access} reload=${reloadAll} /></div></div>
    <${Freshness} data=${{ ...transfer, read_index: cluster?.applied_index }} />
    <${Outcome} transfer=${transfer} />
    ${transfer.forced && !transfer.reason && html`<${Note} tone="warn">This operation was forced. It ignored ${overridesOf(transfer.kind)}.<//>`}
    <${MarkNotes} marks=${marks} transfer=${transfer} />
    ${transfer.postings.length > 0 && html`<section aria-label="Postings" class="panel"><${Postings} postings=${netPostings(transfer.postings)} /></section>`}
    <${Story} story=${story} transfer=${transfer} access=${access} />
    <section class="card" aria-busy=${marks.isLoading}><h2>Details</h2><${Details} transfer=${transfer} marks=${marks.data} /></section>
    ${transfer.metadata !== null && html`<section class="card"><h2>Metadata</h2><${Payload} payload=${transfer.metadata} /></section>`}
    <${TransferProof} transfer=${transfer} cluster=${cluster} />`;
}

/** A note that explains the state of any transfer other than a plain payment. */
function Outcome({ transfer }) {
  const { kind, status, remaining } = transfer;
  const note = (tone, text) => html`<${Note} tone=${tone}>${text}<//>`;
  if (transfer.reason) return note("bad", html`<${Decline} decline=${transfer} />`);
  if (kind === "increase") {
    return note("idle", html`This request ${transfer.postings.length ? "reserved more money for a hold" : "extended a hold"}. No money moved.
      ${" "}It left the hold open until <${Timestamp} at=${transfer.expires_at} show=${zonedMoment} />.`);
  }
  if (status === "held") {
    return note("warn", html`${remaining.length ? html`<${Totals} of=${totalsOf(remaining)} /> is reserved but has not moved.` : "Nothing is reserved."}
      ${" "}The hold expires on <${Timestamp} at=${transfer.expires_at} show=${zonedMoment} />.`);
  }
  if (transfer.ended_by) return note("idle", ENDINGS.get(status));
  if (refundedOf(transfer).length > 0) {
    return note("idle", html`<${Totals} of=${totalsOf(refundedOf(transfer))} /> of this payment was refunded, and <${Totals} of=${totalsOf(remaining)} /> remains.`);
  }
  return transfer.requested && transfer.postings.length === 0 && note("idle", "No money moved, which the request allowed.");
}

/** The request of a transfer from sources or up to a bound. */
function Requested({ requested: { sources, to, currency, amount, up_to: upTo, at_least: atLeast } }) {
  const money = (value) => html`<${Money} ...${padded(value, currency)} />`;
  return html`
    <div>${amount ? money(amount) : html`${upTo === "all" ? "All that is available" : html`Up to ${money(upTo)}`}${atLeast && html`, and at least ${money(atLeast)}`}`}</div>
    <div>From ${sources.map((name, place) => html`${place > 0 && ", then "}<${AccountLink} account=${name} />`)} to <${AccountLink} account=${to} /></div>`;
}

const Postings = ({ postings }) => html`
  <table class="postings">
    <thead><tr><th scope="col">Account</th><th scope="col" class="n">Debit</th><th scope="col" class="n">Credit</th>
      <th scope="col" class="n after">Balance afterwards</th></tr></thead>
    <tbody>${postings.map(({ account, amount, currency, balance, held }) => html`<tr>
      <td><${AccountLink} account=${account} /></td>
      <td class="n">${signOf(amount) < 0 && html`<${Money} amount=${negate(amount)} currency=${currency} />`}</td>
      <td class="n">${signOf(amount) >= 0 && html`<${Money} amount=${amount} currency=${currency} />`}</td>
      <td class="n after soft">${balance === null ? "–" : html`<${Money} amount=${balance} currency=${currency} /><${Held} amount=${held} />`}</td></tr>`)}</tbody>
  </table>`;

const Held = ({ amount }) => signOf(amount) > 0 && html`<div><small><${Money} amount=${amount} /> held</small></div>`;

const Details = ({ transfer, marks = {} }) => html`<${Facts} rows=${[
  ["Memo", transfer.memo && html`<span class="text" dir="auto">${transfer.memo}</span>`],
  ["Reference", transfer.reference && html`<a href=${addressOf("transfers", null, { reference: transfer.reference })}><bdi>${transfer.reference}</bdi></a>`],
  [transfer.kind === "reverse" ? "Refund of" : "Hold", transfer.original && html`<a class="code" href=${transferAddress(transfer.original)}>${transfer.original}</a>`],
  ["Requested", transfer.requested && html`<${Requested} requested=${transfer.requested} />`],
  ["Released", transfer.released?.length > 0 ? transfer.released.map(({ account, amount, currency }) => html`
    <div><${Money} amount=${amount} currency=${currency} /> in <${AccountLink} account=${account} /></div>`) : null],
  ["Author", transfer.author],
  ["Signed by", transfer.signers.length > 0 ? html`<${Signers} keys=${transfer.signers} unlisted=${marks.unlisted} />` : null],
  ["Hold signed by", marks.holdKeys?.length > 0 ? html`<${Signers} keys=${marks.holdKeys} unlisted=${marks.unlistedOfHold} />` : null],
  ["Booking date", html`<${Day} date=${transfer.date} />`],
  ["Recorded", html`<${Timestamp} at=${transfer.timestamp} show=${zonedMoment} />, in block <${BlockLink} index=${transfer.index} />`],
  ["Id", html`<${Code} text=${transfer.id} what="the id" isWhole />`],
]} />`;
