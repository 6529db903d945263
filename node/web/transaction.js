// The transaction view: a summary, the payload, the position in the chain and the proof.

import { html } from "./html.js";
import { fetchJson } from "./api.js";
import { Payload } from "./fields.js";
import { fetchFresh, transferPath } from "./history.js";
import { amountOf } from "./money.js";
import { QueryResult, BlockLink, Code, Facts, Freshness, Keys, Timestamp, Title, TransactionLink, UserLink } from "./components.js";
import { useQuery } from "./query.js";
import { RecordProof } from "./page_proofs.js";
import { TransferView } from "./transfer.js";
import { day, label, number } from "./format.js";

const STATUS_MESSAGES = new Map([
  ["pending", "This transaction is pending. Reload the page in a moment."],
  ["operation", "This id belongs to a request that opened or changed an account, or locked a period."],
  ["unknown", "No transaction with this id was found. It may still be in flight, or belong to a user outside your token's scope."],
]);
const VERBS = new Map([
  ["deposit", "deposited"], ["withdrawal", "withdrew"], ["payment", "paid"], ["transfer", "transferred"],
  ["fee", "was charged"], ["refund", "was refunded"],
]);

export function TransactionView({ subject: id, clusterState, access }) {
  const found = useQuery(`transaction ${id}`, () => find(id));
  if (found.data?.isTransfer) return html`<${TransferView} subject=${id} clusterState=${clusterState} access=${access} />`;
  return html`<${QueryResult} of=${found}>${(data) => html`
    ${data.transaction ? html`<${Recorded} ...${data} clusterState=${clusterState} />` : html`
      <${Title} kind="Transaction"><${Code} text=${id} what="the id" isWhole /><//><p>${STATUS_MESSAGES.get(data.status)}</p>`}
    <${Freshness} data=${data} />`}<//>`;
}

const Recorded = ({ transaction, receipt, clusterState }) => html`
  <${Title} kind="Transaction"><${Summary} transaction=${transaction} at=${receipt.timestamp} /><//>
  <div class="side-by-side"><section class="card"><h2>Payload</h2><${Payload} payload=${transaction.payload} isRecord /></section>
  <section class="card"><h2>Details</h2>
    <${Facts} rows=${[
      ["User", html`<${UserLink} user=${transaction.user_id} />`],
      ["Kind", html`<bdi>${transaction.kind}</bdi>`],
      ["Author", transaction.author],
      ["Signed by", transaction.signers && html`<${Keys} keys=${transaction.signers} />`],
      ["Recorded", html`<${Timestamp} at=${receipt.timestamp} />`],
      ["Block", html`<${BlockLink} index=${receipt.index} />, transaction ${number(receipt.position + 1)}`],
      ["Id", html`<${Code} text=${transaction.id} what="the id" isWhole />`],
    ]} />
  </section></div>
  <${RecordProof} transaction=${transaction} receipt=${receipt} cluster=${clusterState.cluster} />`;

/** A one-sentence summary for common kinds of transaction. The ledger itself does not interpret kinds. */
function Summary({ transaction: { user_id: user, kind, payload }, at }) {
  const money = amountOf(payload);
  const plain = html`<bdi>${kind}</bdi> for <${UserLink} user=${user} />`;
  if (money === null) return plain;
  const sum = html`<b class="sum">${money.currency} ${money.amount}</b>`;
  const date = html`on <${Timestamp} at=${at} show=${day} />`;
  if (kind === "reversal" && typeof payload.reverses === "string") {
    return html`Reversal of <${TransactionLink} id=${payload.reverses}>an earlier transaction<//>: ${sum} for <${UserLink} user=${user} /> ${date}`;
  }
  if (!VERBS.has(kind)) return plain;
  const to = kind === "transfer" && typeof payload.to === "string" && html` to <${UserLink} user=${payload.to} />`;
  // "withdrew -50.00" would read as a deposit.
  if (money.amount.startsWith("\u2212")) return html`${label(kind)} of ${sum} for <${UserLink} user=${user} />${to} ${date}`;
  return html`<${UserLink} user=${user} /> ${VERBS.get(kind)} ${sum}${to} ${date}`;
}

/** Look up a record. An id that has no accepted record may belong to a transfer. */
async function find(id) {
  const asTransfer = () => fetchFresh(transferPath(id)).then(() => ({ isTransfer: true }), () => null);
  try {
    const found = await findRecord(id);
    return (found.status === "operation" && await asTransfer()) || found;
  } catch (problem) {
    const transfer = problem.status === 409 && await asTransfer();
    if (!transfer) throw problem;
    return transfer;
  }
}

async function findRecord(id) {
  const { status, receipt, isStale, read_index } = await fetchFresh(`api/v1/ledger/receipts/${encodeURIComponent(id)}`);
  if (!receipt) return { status, isStale, read_index };
  const query = { consistency: "local", min_index: receipt.index };
  try {
    return { transaction: await fetchJson(`api/v1/ledger/transactions-by-id/${receipt.id}`, { query }), receipt, isStale, read_index };
  } catch (problem) {
    if (problem.status !== 404) throw problem;
    return { status: "operation", isStale, read_index };
  }
}
