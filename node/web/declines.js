// Explains a decline in the words of the explorer.

import { html } from "./html.js";
import { AccountLink } from "./components.js";
import { Money } from "./money.js";
import { label } from "./format.js";

/** The reasons that need another name, or an explanation. */
const REASONS = new Map([
  ["account_frozen", [null, "A freeze of the account stops this request."]],
  ["already_reversed", ["Already refunded", "Nothing remains of the payment."]],
  ["ceiling_exceeded", [null, "The credit exceeds the account's ceiling, which is its highest allowed balance."]],
  ["condition_failed", [null, "The account's version or available amount does not meet a condition of the request."]],
  ["currency_mismatch", [null, "The account has another currency than the request. The ledger never converts."]],
  ["exceeds_hold", ["Exceeds the hold", "The amount is more than what remains on hold."]],
  ["exceeds_transfer", ["Exceeds the payment", "The amount is more than what remains of the payment after its refunds."]],
  ["group_declined", [null, "Another operation of the same group was declined, so no operation of the group took effect."]],
  ["not_divisible", [null, "The request names a part that cannot be divided among the accounts."]],
  ["not_held", ["Not on hold", "The transfer is not a hold, or the hold has ended."]],
  ["not_reversible", ["Not refundable", "Only a posted transfer or a capture can be refunded, and not if it moved nothing."]],
  ["period_locked", [null, "The booking date is in a locked period."]],
  ["request_expired", [null, "The request arrived after the time until which it was valid."]],
  ["too_large", [null, "The request or its group changes too many accounts, or does not fit into a block."]],
  ["unbounded", ["No upper bound", "The request is for all available money, but no floor or ceiling limits that amount."]],
]);

export const declineText = ({ reason }) => REASONS.get(reason)?.[0] ?? label(reason);

/** The reason and the facts of a declined transfer, of a problem that reports a decline, or of a dry run if `isPreview` is set. */
export const Decline = ({ decline: { reason, account, available }, isPreview = false }) => html`
  <p><b>${isPreview ? "This would be declined" : "Declined"}: ${declineText({ reason }).toLowerCase()}.</b> ${!isPreview && "No money moved. "}${REASONS.get(reason)?.[1]}</p>
  ${reason === "signature_required" && html`<p>The request did not have enough signatures of the account's keys.
    Signatures cannot be added to it, so send a new request from a program, or on the command line with <code>--sign KEYFILE</code>.</p>`}
  ${account && html`<p>${available
    ? html`<${AccountLink} account=${account} /> ${isPreview ? "has" : "had"} <${Money} amount=${available} /> available.
      The debit would ${isPreview ? "leave" : "have left"} less than the account's floor.`
    : html`Account: ${reason === "unknown_account" ? html`<bdi>${account}</bdi>` : html`<${AccountLink} account=${account} />`}`}</p>`}`;
