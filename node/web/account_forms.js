// The forms that open an account and record a transfer.

import { useEffect, useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { Confirmation } from "./actions.js";
import { InputError, readAmount } from "./amount_input.js";
import { fetchJson, isTransient } from "./api.js";
import { ErrorNote, Note, StatusIcon, Title, TransactionLink, useAction } from "./components.js";
import { useLiveQuery } from "./query.js";
import { newId, useDraft } from "./draft.js";
import { fetchFresh } from "./history.js";
import { Money } from "./money.js";
import { farDateText } from "./period.js";
import { isInScope, mayOmitFloor, mayOpen, mayRead } from "./rights.js";
import { Decline } from "./declines.js";
import { newTransfer } from "./transfer_actions.js";
import { transferAddress } from "./transfers.js";
import { count } from "./format.js";

const TIMEOUT_MS = 20_000;
const SUGGESTIONS = 20;
const HOLDS = [["", "No, post it now"], ["3600", "For 1 hour"], ["86400", "For 1 day"], ["604800", "For 7 days"], ["2592000", "For 30 days"]];
const NO_ACCOUNT = { account: "", currency: "", decimals: "", floor: "", ceiling: "", hasNoFloor: false };
const NO_TRANSFER = { from: "", to: "", amount: "", currency: "", memo: "", reference: "", date: "", hold: "" };

const post = (name, body) => fetchJson(`api/v1/ledger/${name}`, { body: JSON.stringify(body), timeoutMs: TIMEOUT_MS });
const optional = (text) => text.trim() || undefined;

/** Explain why a token cannot open or debit the typed account, or return a false value. */
function outsideScope(access, text) {
  const name = text.trim();
  return name && !isInScope(access, name) && `Your token is scoped to these accounts: ${access.users.join(", ")}.`;
}

export function OpenAccountView({ access }) {
  const form = useDraft("account", access, NO_ACCOUNT);
  const { draft, change, field } = form;
  const send = async () => {
    const decimals = optional(draft.decimals) && Number(draft.decimals);
    const limit = (name) => optional(draft[name] ?? "") && readAmount(draft[name], decimals, `the ${name}`);
    const { account } = await post("accounts", {
      id: draft.id, account: draft.account.trim(), currency: draft.currency.trim().toUpperCase(),
      floor: draft.hasNoFloor ? "none" : limit("floor"), ceiling: limit("ceiling"), decimals,
    });
    return addressOf("account", account);
  };
  return html`
    <${Form} title="Open an account" action="Open account" form=${form} send=${send} refusal=${outsideScope(access, draft.account)}
      lead="Separate the parts of a name with colons to group accounts. The name and the currency cannot be changed later. To require signatures for its debits, open the account on the command line.">
      ${field("account", "Name", { required: true, class: "wide", placeholder: "customers:acme" })}
      ${field("currency", "Currency", { required: true, placeholder: "EUR" })}
      ${field("decimals", "Decimals (optional for ISO 4217 currencies)", { inputmode: "numeric", pattern: "[0-9]{1,2}" })}
      ${field("floor", "Floor (the lowest available amount)", { placeholder: "0", disabled: draft.hasNoFloor })}
      ${field("ceiling", "Ceiling (the highest balance)", { placeholder: "No ceiling" })}
      ${mayOmitFloor(access) && html`<label class="tick wide"><input type="checkbox" checked=${draft.hasNoFloor}
        onChange=${(event) => change({ hasNoFloor: event.target.checked })} /> No floor: money enters and leaves the ledger through this account</label>`}
    <//>`;
}

export function NewTransferView({ filters, clusterState, access }) {
  const form = useDraft("transfer", access, NO_TRANSFER);
  const { draft, change, field } = form;
  useLinkedPayer(form, filters);
  const [sources, targets] = [draft.from, draft.to].map((text) => useSuggestions(text, access, clusterState.cluster));
  const source = sources.find(({ account }) => account === draft.from.trim());
  useEffect(() => {
    if (source) change({ currency: source.currency });
  }, [source?.account]);
  const read = () => ({
    from: draft.from.trim(), to: draft.to.trim(), amount: readAmount(draft.amount, source?.decimals), currency: draft.currency.trim().toUpperCase(),
    memo: optional(draft.memo), reference: optional(draft.reference), date: optional(draft.date), hold_s: optional(draft.hold) && Number(draft.hold),
  });
  const send = async (request) => transferAddress((await post("transfers", { id: draft.id, ...request })).id);
  const needsKeys = source?.threshold > 0 && html`<bdi>${source.account}</bdi> requires ${count(source.threshold, "signature")} for a debit, and this form cannot sign.
    Use <code>bitnexus transfer FROM TO AMOUNT CURRENCY --sign KEYFILE</code> on the command line.`;
  const refusal = needsKeys || outsideScope(access, draft.from);
  const farDate = farDateText(draft.date);
  const options = (id, accounts) => html`<datalist id=${id}>${accounts.map(({ account }) => html`<option value=${account} />`)}</datalist>`;
  return html`
    <${Form} title="New transfer" action="Review" form=${form} send=${send} refusal=${refusal} review=${{ read, actionOf: newTransfer, access }}
      lead="You review the effect before any money moves. A transfer is recorded only once, even if you send it twice.">
      ${draft.sent && filters.from && filters.from !== draft.from && html`<div class="wide"><${Note} tone="warn" role="status">The outcome of this earlier
        transfer is unknown. Resolve it before you pay from <bdi>${filters.from}</bdi>.<//></div>`}
      <div>${field("from", "From", { required: true, list: "sources" })}
        <small class="hint">${needsKeys ? "Requires signatures" : source && html`<${Money} amount=${source.available} currency=${source.currency} /> available`}</small></div>
      ${field("to", "To", { required: true, list: "targets" })}
      ${field("amount", "Amount", { required: true, inputmode: "decimal", placeholder: "19.99" })}
      ${field("currency", "Currency", { required: true, placeholder: "EUR" })}
      ${field("memo", "Memo (optional)")}
      ${field("reference", "Reference (optional)")}
      ${field("date", "Booking date (default: today in UTC)", { type: "date", max: "9999-12-31" })}
      <label>Hold the money<select value=${draft.hold} onChange=${(event) => change({ hold: event.target.value })}>
        ${HOLDS.map(([seconds, text]) => html`<option value=${seconds}>${text}</option>`)}</select></label>
      ${farDate && html`<label key=${draft.date} class="tick wide note warn"><input type="checkbox" required /> ${farDate} Use this booking date anyway.</label>`}
      ${options("sources", sources)}${options("targets", targets)}
    <//>`;
}

/** The payer in the URL replaces the payer of a draft, unless that draft may have been recorded. */
function useLinkedPayer({ draft, change }, { from, currency = "" }) {
  const isApplied = useRef(false);
  useLayoutEffect(() => {
    if (!from || draft.sent) return;
    if (from === draft.from) isApplied.current = true;
    else if (isApplied.current) history.replaceState(history.state, "", addressOf("new-transfer")); // a reload must keep the typed payer
    else change({ from, currency });
  }, [draft.from]);
}

function useSuggestions(text, access, cluster) {
  const prefix = text.trim();
  const load = async () => (mayRead(access) ? fetchFresh("api/v1/ledger/accounts", { prefix, limit: SUGGESTIONS }) : null);
  return useLiveQuery(`suggestions ${prefix}`, cluster?.applied_index, load).data?.accounts ?? [];
}

/**
 * A form whose `send` records the draft and returns the address of the result. A `refusal` explains why it cannot be sent.
 *
 * With `review`, the user first confirms a dry run of the request that `review.read` returns. A confirmed draft with an unknown
 * outcome is sent again directly, because a dry run would apply it a second time.
 */
function Form({ title, lead, action, form: { draft, change, discard }, send, refusal, review, children }) {
  const [reviewed, setReviewed] = useState(null);
  const [isRecorded, setRecorded] = useState(false);
  const values = JSON.stringify({ ...draft, sent: undefined });
  const isRetry = draft.sent === values;
  const [run, isBusy, failure] = useAction(async (confirmed) => {
    try {
      const request = confirmed ?? review?.read();
      const needsReview = review && !confirmed && !isRetry;
      setReviewed(needsReview ? request : null);
      if (needsReview) return;
      change({ sent: values });
      const address = await send(request);
      discard();
      if (mayOpen(address)) go(address);
      else setRecorded(true);
    } catch (problem) {
      if (!isRetry && !isTransient(problem)) change({ sent: draft.sent });
      if (problem.body?.reason) change({ declinedId: draft.id, sent: undefined });
      throw Object.assign(problem, { draftId: draft.id });
    }
  });
  // A declined id moved no money and cannot succeed, so a form that is opened again starts a new attempt.
  useEffect(() => {
    if (draft.declinedId === draft.id) change({ id: newId() });
  }, []);
  const submit = (event) => {
    event.preventDefault();
    run();
  };
  if (isRecorded) return html`<${Title}>${title}<//><${Note} tone="good" role="status"><b>Recorded</b> with the id <code>${draft.id}</code>.<//>`;
  const problem = failure?.draftId === draft.id ? failure : null;
  // A decline or a conflict is final for an id. In an open form, only an explicit click replaces the id.
  const isFinal = problem?.status === 409 && /:(declined|conflict)$/.test(problem.body.type);
  const renew = () => change({ id: newId(), sent: undefined });
  return html`
    <${Title}>${title}<//><p class="lead">${lead}</p>
    <form class="card record narrow" onSubmit=${submit}>${children}
      ${refusal && html`<div class="wide note warn" role="status"><${StatusIcon} tone="warn" /><div>${refusal}</div></div>`}
      ${problem && html`<div class="wide"><${Failure} problem=${problem} isFinal=${isFinal} /></div>`}
      ${draft.sent && !isBusy && !isFinal && html`<p class="wide">The request may have been recorded. It is safe to send it again.</p>`}
      <p class="wide take-away">${isFinal
        ? html`<button key="renew" type="button" onClick=${renew}>Start a new attempt</button>`
        : html`<button key="send" class="main" disabled=${isBusy || (Boolean(refusal) && !isRetry)}>${isRetry && !isBusy ? "Send again" : action}</button>`}</p>
    </form>
    ${reviewed && html`<${Confirmation} action=${review.actionOf(reviewed)} access=${review.access} onConfirm=${() => run(reviewed)} onClose=${() => setReviewed(null)} />`}`;
}

function Failure({ problem, isFinal }) {
  const note = (content) => html`<div class="note bad" role="alert"><${StatusIcon} tone="bad" /><div>${content}</div></div>`;
  if (problem instanceof InputError) return note(problem.message);
  if (problem.body?.reason) return note(html`<${Decline} decline=${problem.body} />`);
  if (isFinal) return note(html`This form was already recorded with other values. <${TransactionLink} id=${problem.draftId}>View what was recorded<//>`);
  return html`<${ErrorNote} problem=${problem} />`;
}
