// The transfer view: status, postings, links to related transfers, and the proof.

import { html } from "./html.js";
import { addressOf } from "./router.js";
import { AccountLink, BlockLink, Code, Day, Facts, Freshness, Keys, QueryResult, StatusIcon, Timestamp, Title, useLiveQuery } from "./components.js";
import { Payload } from "./fields.js";
import { fetchFresh } from "./history.js";
import { Money, negate, netPostings, signOf } from "./money.js";
import { TransferProof } from "./page_proofs.js";
import { Status, TransferAmount, declineText, kindText, transferAddress } from "./transfers.js";
import { zonedMoment } from "./format.js";

/** For each status that a later transfer causes: the explanation, and the label of the link to that transfer. */
const ENDINGS = new Map([
  ["captured", ["This hold was captured. The capture moved the money.", "View the capture"]],
  ["voided", ["This hold was voided. No money moved.", "View the void"]],
  ["expired", ["This hold expired. No money moved.", "View the expiry"]],
  ["reversed", ["This transfer was reversed.", "View the reversal"]],
]);

export const transferPath = (id) => `api/v1/ledger/transfers/${encodeURIComponent(id)}`;

export function TransferView({ subject: id, clusterState: { cluster } }) {
  const found = useLiveQuery(`transfer ${id}`, cluster?.applied_index, () => fetchFresh(transferPath(id)));
  return html`<${QueryResult} of=${found}>${(transfer) => html`
    <div class="headline"><${Title} kind=${transfer.postings.length > 0 && kindText(transfer.kind)}>
      ${transfer.postings.length ? html`<${TransferAmount} transfer=${transfer} />` : kindText(transfer.kind)}<//><${Status} status=${transfer.status} /></div>
    <${Freshness} data=${{ ...transfer, read_index: cluster?.applied_index }} />
    <${Outcome} transfer=${transfer} />
    ${transfer.postings.length > 0 && html`<section aria-label="Postings" class="panel"><${Postings} postings=${netPostings(transfer.postings)} /></section>`}
    <section class="card"><h2>Details</h2><${Details} transfer=${transfer} /></section>
    ${transfer.metadata !== null && html`<section class="card"><h2>Metadata</h2><${Payload} payload=${transfer.metadata} /></section>`}
    <${TransferProof} transfer=${transfer} cluster=${cluster} />`}<//>`;
}

/** A note that explains any status other than "posted". */
function Outcome({ transfer }) {
  const note = (tone, text) => html`<div class="note ${tone}"><${StatusIcon} tone=${tone} /><div>${text}</div></div>`;
  if (transfer.reason) return note("bad", html`<${Decline} decline=${transfer} />`);
  if (transfer.status === "held") {
    return note("warn", html`The money is reserved but has not moved. The hold expires on <${Timestamp} at=${transfer.expires_at} show=${zonedMoment} />.`);
  }
  if (!transfer.ended_by) return null;
  const [text, link] = ENDINGS.get(transfer.status);
  return note("idle", html`${text} <a href=${transferAddress(transfer.ended_by)}>${link}</a>`);
}

/** The reason and the facts of a declined transfer, or of the problem that reports a decline. */
export const Decline = ({ decline }) => html`
  <p><b>Declined: ${declineText(decline).toLowerCase()}.</b> No money moved.</p>
  ${decline.reason === "signature_required" && html`<p>The request did not have enough signatures of the account's keys.
    Signatures cannot be added to it, so send a new request with <code>bitnexus transfer --sign KEYFILE</code> or from a program.</p>`}
  ${decline.account && html`<p>${decline.available
    ? html`<${AccountLink} account=${decline.account} /> had <${Money} amount=${decline.available} /> available. The debit would have left less than the account's floor.`
    : html`Account: ${decline.reason === "signature_required" ? html`<${AccountLink} account=${decline.account} />` : html`<bdi>${decline.account}</bdi>`}`}</p>`}`;

const Postings = ({ postings }) => html`
  <table class="postings">
    <thead><tr><th scope="col">Account</th><th scope="col" class="n">Debit</th><th scope="col" class="n">Credit</th>
      <th scope="col" class="n after">Balance afterwards</th></tr></thead>
    <tbody>${postings.map(({ account, amount, currency, balance }) => html`<tr>
      <td><${AccountLink} account=${account} /></td>
      <td class="n">${signOf(amount) < 0 && html`<${Money} amount=${negate(amount)} currency=${currency} />`}</td>
      <td class="n">${signOf(amount) >= 0 && html`<${Money} amount=${amount} currency=${currency} />`}</td>
      <td class="n after soft">${balance === null ? "–" : html`<${Money} amount=${balance} currency=${currency} />`}</td></tr>`)}</tbody>
  </table>`;

const Details = ({ transfer }) => html`<${Facts} rows=${[
  ["Memo", transfer.memo && html`<span class="text" dir="auto">${transfer.memo}</span>`],
  ["Reference", transfer.reference && html`<a href=${addressOf("transfers", null, { reference: transfer.reference })}><bdi>${transfer.reference}</bdi></a>`],
  [transfer.kind === "reverse" ? "Reversal of" : "Hold", transfer.original && html`<a class="code" href=${transferAddress(transfer.original)}>${transfer.original}</a>`],
  ["Released", transfer.released?.length > 0 ? transfer.released.map(({ account, amount, currency }) => html`
    <div><${Money} amount=${amount} currency=${currency} /> in <${AccountLink} account=${account} /></div>`) : null],
  ["Signed by", transfer.signers.length > 0 ? html`<${Keys} keys=${transfer.signers} />` : null],
  ["Booking date", html`<${Day} date=${transfer.date} />`],
  ["Recorded", html`<${Timestamp} at=${transfer.timestamp} show=${zonedMoment} />, in block <${BlockLink} index=${transfer.index} />`],
  ["Id", html`<${Code} text=${transfer.id} what="the id" isWhole />`],
]} />`;
