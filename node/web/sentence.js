// Says in a sentence what a transaction was, where its kind and payload are of a sort that people
// commonly record. The ledger itself gives them no meaning.

import { html } from "./vendor/preact.js";
import { amountOf } from "./money.js";
import { Moment, TransactionLink, UserLink } from "./parts.js";
import { day, label } from "./words.js";

const VERBS = new Map([
  ["deposit", "deposited"], ["withdrawal", "withdrew"], ["payment", "paid"], ["transfer", "transferred"],
  ["fee", "was charged"], ["refund", "was refunded"],
]);

/** The sentence; where the payload gives none, what it was and whose. */
export function Sentence({ transaction: { user_id: user, kind, payload }, at }) {
  const money = amountOf(payload);
  const plain = html`<bdi>${kind}</bdi> of <${UserLink} user=${user} />`;
  if (money === null) return plain;
  const sum = html`<b class="sum">${money.currency} ${money.amount}</b>`;
  const date = html`on <${Moment} at=${at} show=${day} />`;
  if (kind === "reversal" && typeof payload.reverses === "string") {
    return html`${sum} of <${UserLink} user=${user} /> was taken back ${date}, which
      reverses <${TransactionLink} id=${payload.reverses}>an earlier transaction<//>`;
  }
  if (!VERBS.has(kind)) return plain;
  const to = kind === "transfer" && typeof payload.to === "string" && html` to <${UserLink} user=${payload.to} />`;
  // "withdrew -50.00" would read as a deposit.
  if (money.amount.startsWith("\u2212")) return html`${label(kind)} of ${sum} for <${UserLink} user=${user} />${to} ${date}`;
  return html`<${UserLink} user=${user} /> ${VERBS.get(kind)} ${sum}${to} ${date}`;
}
