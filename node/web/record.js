// The form that records a transaction. The id is generated up front and reused until a receipt
// arrives, so resubmitting after any failure cannot record a duplicate.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf } from "./router.js";
import { fetchJson, isTransient, readJson, writeJson } from "./api.js";
import { BlockLink, Code, Facts, Note, Timestamp, Title, TransactionLink, ErrorNote, UserLink, useAction } from "./components.js";
import { newId, useDraft } from "./draft.js";
import { mayPay, mayRead } from "./rights.js";
import { number } from "./format.js";

const TIMEOUT_MS = 20_000;
const DECIMAL = /^[+-]?\d+(\.\d+)?$/;
const EMPTY = { user: "", kind: "", amount: "", currency: "", memo: "", reference: "", json: "{}", isJson: false };

export function RecordView({ access }) {
  const { draft, change, discard, field } = useDraft("record", access, EMPTY);
  const [receipt, setReceipt] = useState(null);
  const [send, isBusy, failure] = useAction(async () => {
    const transaction = { id: draft.id, user_id: draft.user.trim(), kind: draft.kind.trim(), payload: payloadOf(draft) };
    const body = writeJson(transaction, 0);
    change({ sent: true });
    try {
      setReceipt(await fetchJson("api/v1/ledger/transactions", { body, timeoutMs: TIMEOUT_MS }));
    } catch (problem) {
      if (!isTransient(problem)) change({ sent: draft.sent });
      throw Object.assign(problem, { draftId: draft.id });
    }
    discard();
  });
  const begin = () => {
    setReceipt(null);
    change({ ...EMPTY, currency: draft.currency, id: newId(), sent: false });
  };
  const submit = (event) => {
    event.preventDefault();
    send();
  };
  if (receipt) return html`<${Receipt} receipt=${receipt} user=${draft.user.trim()} access=${access} onNext=${begin} />`;
  const problem = failure && (failure.draftId ?? draft.id) === draft.id ? failure : null;
  const isIdTaken = problem?.status === 409 && /:conflict$/.test(problem.body.type);

  return html`
    <${Title}>Record a transaction<//>
    <p class="lead">Recorded transactions cannot be changed or deleted. To correct a mistake, record another transaction.</p>
    <${Note} tone="warn"><b>A record moves no money,</b> even if it has an amount. <${PaymentHint} access=${access} /><//>
    <div class="side-by-side"><form class="card record" onSubmit=${submit}>
      ${field("user", "User", { required: true, placeholder: "account-0282" })}
      ${field("kind", "Kind", { required: true, placeholder: "deposit", list: "kinds" })}
      <datalist id="kinds"><option value="deposit" /><option value="payment" /><option value="withdrawal" /><option value="reversal" /></datalist>
      ${draft.isJson ? html`
        <label class="wide">Payload (JSON)<textarea rows="8" class="code" spellcheck="false" value=${draft.json}
          onInput=${(event) => change({ json: event.target.value })}></textarea></label>` : html`
        ${field("amount", "Amount", { inputmode: "decimal", placeholder: "76.65" })}
        ${field("currency", "Currency", { maxlength: 3, placeholder: "CHF" })}
        ${field("memo", "Memo", { class: "wide" })}
        ${field("reference", "Reference", { class: "wide" })}`}
      <label class="tick wide"><input type="checkbox" checked=${draft.isJson} onChange=${(event) => change({ isJson: event.target.checked })} /> Enter the payload as JSON</label>
      ${problem && html`<div class="wide"><${ErrorNote} problem=${problem} /></div>`}
      ${draft.sent && !isBusy && !isIdTaken && html`<p class="wide">The transaction may have been recorded. It is safe to send it again unchanged.</p>`}
      ${isIdTaken ? html`<p class="wide take-away">This form was already recorded with other values. <${TransactionLink} id=${draft.id}>View what was recorded<//>
        <button type="button" onClick=${() => change({ id: newId(), sent: false })}>Start a new attempt</button></p>`
      : html`<button class="main" disabled=${isBusy}>${isBusy ? "Recording…" : problem || draft.sent ? "Send again" : "Record"}</button>`}
    </form>
    <section class="card" aria-labelledby="id-title"><h2 id="id-title">Transaction id</h2>
      <p><${Code} text=${draft.id} what="the id" isWhole /></p>
      <p>A transaction with this id is recorded only once, even if you send it several times. This tab reuses the id until it receives a receipt.</p>
    </section></div>`;
}

const PaymentHint = ({ access }) => mayPay(access) && html`
  To pay, use <a href=${addressOf("new-transfer")}>New transfer</a>.
  ${mayRead(access) && html` To refund, <a href=${addressOf("transfers")}>open the payment</a> and select Refund.`}`;

const Receipt = ({ receipt, user, access, onNext }) => html`
  <section class="verdict"><div><${Title}>Recorded. No money moved.<//>
    <p>The record is stored on a majority of the nodes, and changes no account's balance. <${PaymentHint} access=${access} /></p></div></section>
  <section class="card"><h2>Receipt</h2><${Facts} rows=${[
    ["User", html`<${UserLink} user=${user} />`],
    ["Recorded", html`<${Timestamp} at=${receipt.timestamp} />`],
    ["Block", html`<${BlockLink} index=${receipt.index} />, transaction ${number(receipt.position + 1)}`],
    ["Id", html`<${Code} text=${receipt.id} what="the id" isWhole />`],
    ["Block hash", html`<${Code} text=${receipt.block_hash} what="the block hash" isWhole />`],
  ]} />
  <p class="take-away"><${TransactionLink} id=${receipt.id}>View details and proof<//></p></section>
  <button type="button" class="main" onClick=${onNext}>Record another</button>`;

function payloadOf(draft) {
  if (draft.isJson) {
    try {
      return readJson(draft.json);
    } catch (error) {
      throw new Error(`The payload is not valid JSON: ${error.message}`);
    }
  }
  const { amount, currency, memo, reference } = draft;
  if (amount.trim() && !DECIMAL.test(amount.trim())) throw new Error("Enter the amount as a decimal number, such as 1234.50");
  const given = { amount: amount.trim(), currency: currency.trim().toUpperCase(), memo, reference };
  return Object.fromEntries(Object.entries(given).filter(([, value]) => value !== ""));
}
