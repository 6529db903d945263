// The buttons and the dialog of the actions on a transfer or an account.
//
// The dialog shows a dry run of the operation, and only then offers to confirm it. A confirmed operation is stored with its id
// before it is sent. Until its outcome is known, even after a reload, the tab can send only that operation again.
//
// An action has a `label`, the `initial` values of its form, a function `fields(form)`, and a function `plan(values)`. The plan
// throws InputError or returns `{operation, summary, signers, effect}`. `signers` are the accounts whose keys would
// have to sign, and `effect(result)` renders the result of the dry run.

import { useLayoutEffect, useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { InputError } from "./amount_input.js";
import { fetchJson, isTransient } from "./api.js";
import { ErrorNote, Note, useAction } from "./components.js";
import { useQuery } from "./query.js";
import { Decline } from "./declines.js";
import { newId } from "./draft.js";
import { accountPath, fetchFresh } from "./history.js";
import { isInScope } from "./rights.js";
import { transferAddress } from "./transfers.js";

const TIMEOUT_MS = 20_000;
const PAUSE_MS = 200;
const CHECKED_SIGNERS = 20;

/** `version` changes with the state that the actions depend on. `onRecorded` is called when an action has an outcome. */
export function Actions({ actions, version, access, onRecorded }) {
  const [opened, setOpened] = useState(null);
  const sender = useSender(`bitnexus-action ${access.name}`, onRecorded);
  const { pending, result } = sender;
  const open = (action) => {
    sender.reset();
    setOpened(action);
  };
  // Another user can end a transfer while the dialog is open. The dry run then reports that.
  const action = actions.find(({ label }) => label === opened?.label) ?? opened;
  return html`
    ${pending && !opened ? html`<div class="unresolved"><${Note} tone="warn" role="status">The outcome of “<bdi>${pending.summary}</bdi>” is unknown.
      ${" "}<button type="button" class="link" onClick=${() => open({ label: "Last action" })}>Resolve it</button> before the next action.<//></div>`
    : actions.map((one) => html`<button key=${one.label} type="button" class=${one.isMain ? "main" : ""} onClick=${() => open(one)}>${one.label}</button>`)}
    ${opened && html`<${Dialog} title=${action.label} isBusy=${sender.isBusy} onClose=${() => setOpened(null)}>${(close) => (pending || result || !action.plan
      ? html`<${Outcome} sender=${sender} close=${close} />`
      : html`<${ActionForm} action=${action} version=${version} access=${access} sender=${sender} close=${close} />`)}<//>`}`;
}

/** The dialog of an action whose caller sends the operation. Cancel has the focus, so a repeated Enter confirms nothing. */
export const Confirmation = ({ action, access, onConfirm, onClose }) => html`
  <${Dialog} title=${action.label} onClose=${onClose}>${(close) => html`
    <${ActionForm} action=${action} access=${access} sender=${{ confirm: onConfirm }} close=${close} />`}<//>`;

/** Send confirmed operations. The `pending` operation is in the tab's storage under `key`. */
function useSender(key, onRecorded) {
  const [last, setLast] = useState({});
  const stored = () => JSON.parse(sessionStorage.getItem(key));
  const [send, isBusy] = useAction(async (pending, isFirst) => {
    try {
      const result = await decide(pending.operation, false);
      sessionStorage.removeItem(key);
      setLast({ result, summary: pending.summary });
      onRecorded();
    } catch (problem) {
      // A rejected retry does not show what became of the earlier attempts.
      if (isFirst && !isTransient(problem)) sessionStorage.removeItem(key);
      setLast({ problem });
    }
  });
  const confirm = ({ operation, summary }) => {
    if (stored()) return;
    const [[kind, body]] = Object.entries(operation);
    sessionStorage.setItem(key, JSON.stringify({ operation: { [kind]: { ...body, id: newId() } }, summary }));
    send(stored(), true);
  };
  return { ...last, pending: stored(), isBusy, confirm, resend: () => send(stored(), false), discard: () => sessionStorage.removeItem(key), reset: () => setLast({}) };
}

/** Return the result of one operation, which may be a decline. Throws Problem. */
async function decide(operation, isDryRun) {
  const body = JSON.stringify({ operations: [operation], dry_run: isDryRun });
  const { results: [result] } = await fetchJson("api/v1/ledger/operations", { body, timeoutMs: TIMEOUT_MS });
  return result;
}

function Dialog({ title, isBusy, onClose, children }) {
  const dialog = useRef(null);
  useLayoutEffect(() => dialog.current.showModal(), []);
  return html`<dialog class="card action" ref=${dialog} aria-labelledby="action-title" onCancel=${(event) => isBusy && event.preventDefault()} onClose=${onClose}>
    <h2 id="action-title">${title}</h2>${children(() => dialog.current.close())}</dialog>`;
}

function ActionForm({ action, version, access, sender, close }) {
  const [values, setValues] = useState(action.initial);
  const change = (part) => setValues((previous) => ({ ...previous, ...part }));
  const field = (name, title, more = {}) => html`
    <label>${title}<input type="text" autocomplete="off" value=${values[name]} onInput=${(event) => change({ [name]: event.target.value })} ...${more} /></label>`;
  const choice = (name, title, options) => html`
    <label>${title}<select value=${values[name]} onChange=${(event) => change({ [name]: event.target.value })}>
      ${options.map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select></label>`;
  const { plan, hint } = planOf(action, values);
  const preview = usePreview(plan, version, access);
  const { result, locked } = (!preview.isLoading && preview.data) || {};
  const isReady = Boolean(plan && result && !result.reason && !locked);
  const submit = (event) => {
    event.preventDefault();
    if (isReady) sender.confirm(plan);
  };
  const effect = () => {
    if (hint) return html`<p class="soft">${hint}</p>`;
    if (preview.problem && !preview.isLoading) return html`<${ErrorNote} problem=${preview.problem} retry=${preview.retry} />`;
    if (!result) return html`<p class="soft">Checking…</p>`;
    if (locked) return html`<${Note} tone="warn">This needs signatures of the keys of <bdi>${locked}</bdi>. The explorer cannot sign, so use the command line or a program.<//>`;
    if (result.reason) return html`<${Note} tone="bad"><${Decline} decline=${result} isPreview /><//>`;
    return plan.effect(result);
  };
  return html`
    <form class="record" onSubmit=${submit}>${action.fields({ values, change, field, choice })}
      <section class="effect" aria-label="Effect" aria-live="polite"><h3>Effect</h3>${effect()}</section>
      ${sender.problem && html`<${ErrorNote} problem=${sender.problem} />`}
      <p class="take-away"><button class="main" disabled=${!isReady}><bdi>${plan?.summary ?? action.label}</bdi></button>
        <button type="button" onClick=${close}>Cancel</button></p>
    </form>`;
}

function planOf(action, values) {
  try {
    return { plan: action.plan(values) };
  } catch (error) {
    if (error instanceof InputError) return { hint: error.message };
    throw error;
  }
}

/** Query the `result` of a dry run. A dry run assumes all signatures, so `locked` names an account that needs them. */
function usePreview(plan, version, access) {
  const name = `preview ${version} ${JSON.stringify(plan?.operation)}`;
  const current = useRef(name);
  current.current = name;
  return useQuery(name, async () => {
    await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    if (!plan || current.current !== name) return null;
    const names = plan.signers.filter((one) => isInScope(access, one)).slice(0, CHECKED_SIGNERS);
    const [result, ...accounts] = await Promise.all([decide(plan.operation, true), ...names.map((one) => fetchFresh(accountPath(one)))]);
    return { result, locked: accounts.find(({ threshold }) => threshold > 0)?.account };
  });
}

function Outcome({ sender: { pending, result, summary, problem, isBusy, resend, discard }, close }) {
  const main = useRef(null);
  useLayoutEffect(() => main.current?.focus(), [isBusy]);
  const dismiss = () => {
    discard();
    close();
  };
  if (isBusy) return html`<p class="loading" role="status">Recording…</p>`;
  if (pending) return html`
    <${Note} tone="warn" role="alert"><p><b><bdi>${pending.summary}</bdi></b></p>
      <p>The request may have been recorded. It is safe to send it again, because it cannot be recorded twice.</p><//>
    ${problem && html`<${ErrorNote} problem=${problem} />`}
    <p class="take-away"><button type="button" class="main" ref=${main} onClick=${resend}>Send again</button>
      <button type="button" onClick=${close}>Close</button>
      ${problem && !isTransient(problem) && html`<button type="button" class="link" onClick=${dismiss}>I have checked the history. Discard it</button>`}</p>`;
  return html`
    ${result && html`<${Note} tone=${result.reason ? "bad" : "good"} role="alert">
      ${result.reason ? html`<${Decline} decline=${result} />` : html`<p><b>Recorded:</b> <bdi>${summary}</bdi></p>`}<//>`}
    <p class="take-away"><button type="button" class="main" ref=${main} onClick=${close}>Close</button>
      ${result && !["update", "lock_period"].includes(result.kind) && html`<a href=${transferAddress(result.id)}>View the record</a>`}</p>`;
}
