// The buttons and the dialog of the actions on a transfer or an account.
//
// The dialog shows a dry run of the operation, and only then offers to confirm it. A confirmed operation is stored with its id
// before it is sent. Until its outcome is known, even after a reload, the tab can send only that operation again.
//
// An action has a `label`, the `initial` values of its form, a function `fields(form)`, and a function `plan(values)`. The plan
// throws InputError or returns `{operation, summary, signers, effect}`. `signers` are the accounts whose keys would
// have to sign, and `effect(result)` renders the result of the dry run.
//
// An action's `basis` is the state that it was offered for. The ledger has no condition for that state, so the dialog reads it
// again just before it sends the operation. A change between that read and the commit goes unnoticed.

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

/** The user can still send the operation. A new action would have another id, so it could be recorded in addition. */
class BasisChanged extends Error {}

const versionOf = (data, fields) => JSON.stringify(fields.map((name) => data[name]));
const hasChanged = async ({ path, fields, version }) => versionOf(await fetchJson(path), fields) !== version;

/** Return the basis of an action: the `fields` of the `shown` response of `path`. `noun` names that state in messages. */
export const basisOf = (noun, path, shown, fields) => ({ noun, path, fields, version: versionOf(shown, fields) });

/** `reload` is called when an action has an outcome, or when its basis has changed. */
export function Actions({ actions, access, reload }) {
  const [opened, setOpened] = useState(null);
  const sender = useSender(`bitnexus-action ${access.name}`, reload);
  const { pending, result } = sender;
  const open = (action) => {
    sender.reset();
    setOpened(action);
  };
  const offered = actions.find(({ label, basis }) => label === opened?.label && basis.path === opened.basis.path);
  const action = offered ?? opened;
  return html`
    ${pending && !opened ? html`<div class="unresolved"><${Note} tone="warn" role="status">The outcome of “<bdi>${pending.summary}</bdi>” is unknown.
      ${" "}<button type="button" class="link" onClick=${() => open({ label: "Last action" })}>Resolve it</button> before the next action.<//></div>`
    : actions.map((one) => html`<button key=${one.label} type="button" class=${one.isMain ? "main" : ""} onClick=${() => open(one)}>${one.label}</button>`)}
    ${opened && html`<${Dialog} title=${action.label} isBusy=${sender.isBusy} onClose=${() => setOpened(null)}>${(close) => (pending || result || !action.plan
      ? html`<${Outcome} sender=${sender} close=${close} />`
      : html`<${ActionForm} action=${action} isWithdrawn=${!offered} reload=${reload} access=${access} sender=${sender} close=${close} />`)}<//>`}`;
}

/** The dialog of an action whose caller sends the operation. Cancel has the focus, so a repeated Enter confirms nothing. */
export const Confirmation = ({ action, access, onConfirm, onClose }) => html`
  <${Dialog} title=${action.label} onClose=${onClose}>${(close) => html`
    <${ActionForm} action=${action} access=${access} sender=${{ confirm: onConfirm }} close=${close} />`}<//>`;

/** Send confirmed operations. The `pending` operation is in the tab's storage under `key`. */
function useSender(key, onRecorded) {
  const [last, setLast] = useState({});
  const stored = () => JSON.parse(sessionStorage.getItem(key));
  const [send, isBusy] = useAction(async (pending, { isFirst = false, isChecked = false }) => {
    try {
      if (isChecked) await checkResend(pending);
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
  const confirm = ({ operation, summary }, basis) => {
    if (stored()) return;
    const [[kind, body]] = Object.entries(operation);
    sessionStorage.setItem(key, JSON.stringify({ operation: { [kind]: { ...body, id: newId() } }, summary, basis }));
    send(stored(), { isFirst: true });
  };
  return { ...last, pending: stored(), isBusy, confirm, resend: (options) => send(stored(), options), discard: () => sessionStorage.removeItem(key), reset: () => setLast({}) };
}

/** Throw BasisChanged if the basis of a pending operation has changed, unless the ledger already has that operation. */
async function checkResend({ operation, basis }) {
  if (!basis || !(await hasChanged(basis))) return;
  const [{ id }] = Object.values(operation);
  const isDeclined = (problem) => (problem.status === 409 ? {} : Promise.reject(problem));
  const { status } = await fetchJson(`api/v1/ledger/receipts/${id}`).catch(isDeclined);
  if (status === "unknown") throw new BasisChanged(`The request was not sent again, because the ${basis.noun} has changed. The earlier attempt can still be recorded`);
}

/** Return the result of one operation, which may be a decline. Throws Problem. */
async function decide(operation, isDryRun) {
  const body = JSON.stringify({ operations: [operation], dry_run: isDryRun });
  const { results: [result] } = await fetchJson("api/v1/ledger/operations", { body, timeoutMs: TIMEOUT_MS });
  return { postings: [], ...result }; // the node omits an empty list
}

function Dialog({ title, isBusy, onClose, children }) {
  const dialog = useRef(null);
  useLayoutEffect(() => dialog.current.showModal(), []);
  return html`<dialog class="card action" ref=${dialog} aria-labelledby="action-title" onCancel=${(event) => isBusy && event.preventDefault()} onClose=${onClose}>
    <h2 id="action-title">${title}</h2>${children(() => dialog.current.close())}</dialog>`;
}

function ActionForm({ action, isWithdrawn, reload, access, sender, close }) {
  const { basis } = action;
  const [reviewedVersion, setReviewedVersion] = useState(basis?.version);
  const isOutdated = isWithdrawn || reviewedVersion !== basis?.version;
  // The fields that the user has not edited follow the basis.
  const [edits, setEdits] = useState({});
  const values = { ...action.initial, ...edits };
  const change = (part) => setEdits((previous) => ({ ...previous, ...part }));
  const field = (name, title, more = {}) => html`
    <label>${title}<input type="text" autocomplete="off" value=${values[name]} onInput=${(event) => change({ [name]: event.target.value })} ...${more} /></label>`;
  const choice = (name, title, options) => html`
    <label>${title}<select value=${values[name]} onChange=${(event) => change({ [name]: event.target.value })}>
      ${options.map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select></label>`;
  const { plan, hint } = planOf(action, values);
  const preview = usePreview(isOutdated ? null : plan, basis?.version, access);
  const { result, locked } = (!preview.isLoading && !preview.problem && preview.data) || {};
  const shown = JSON.stringify([isOutdated, basis?.version, plan?.operation]);
  const latestShown = useRef(shown);
  latestShown.current = shown;
  const [confirm, isChecking, checkProblem] = useAction(async (dialog) => {
    if (basis && await hasChanged(basis)) {
      setReviewedVersion(null);
      reload();
      return;
    }
    // The user can cancel, leave or edit the form while a slow node responds, and a poll can report a change.
    if (dialog.open && dialog.isConnected && latestShown.current === shown) sender.confirm(plan, basis);
  });
  const isReady = Boolean(plan && result && !result.reason && !locked && !isOutdated && !isChecking);
  const problem = checkProblem ?? sender.problem;
  const submit = (event) => {
    event.preventDefault();
    if (isReady) confirm(event.target.closest("dialog"));
  };
  const effect = () => {
    if (isOutdated) return html`<${Note} tone="warn" role="alert"><p><b>The ${basis.noun} has changed</b> since you opened this dialog, so nothing was sent.</p>
      <p>${isWithdrawn ? `“${action.label}” no longer applies.`
        : html`<button type="button" class="link" onClick=${() => setReviewedVersion(basis.version)}>Review the effect again</button>`}</p><//>`;
    if (hint) return html`<p class="soft">${hint}</p>`;
    if (preview.problem && !preview.isLoading) return html`<${ErrorNote} problem=${preview.problem} retry=${preview.retry} />`;
    if (!result) return html`<p class="soft">Checking…</p>`;
    if (locked) return html`<${Note} tone="warn">This needs signatures of the keys of <bdi>${locked}</bdi>. The explorer cannot sign, so use the command line or a program.<//>`;
    if (result.reason) return html`<${Note} tone="bad"><${Decline} decline=${result} isPreview />
      <p><button type="button" class="link" onClick=${preview.retry}>Check again</button></p><//>`;
    return plan.effect(result);
  };
  return html`
    <form class="record" onSubmit=${submit}>${!isWithdrawn && action.fields({ values, change, field, choice })}
      <section class="effect" aria-label="Effect" aria-live="polite"><h3>Effect</h3>${effect()}</section>
      ${problem && html`<${ErrorNote} problem=${problem} />`}
      <p class="take-away"><button class="main" disabled=${!isReady}><bdi>${(!isOutdated && plan?.summary) || action.label}</bdi></button>
        <button type="button" onClick=${close}>Cancel</button>${basis && isChecking && html`<span class="soft" role="status">Checking the ${basis.noun}…</span>`}</p>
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
    <p class="take-away"><button type="button" class="main" ref=${main} onClick=${() => resend({ isChecked: true })}>Send again</button>
      <button type="button" onClick=${close}>Close</button>
      ${problem instanceof BasisChanged && html`<button type="button" class="link" onClick=${() => resend({ isChecked: false })}>Send it despite the change</button>`}
      ${problem && !isTransient(problem) && html`<button type="button" class="link" onClick=${dismiss}>I have checked the history. Discard it</button>`}</p>`;
  return html`
    ${result && html`<${Note} tone=${result.reason ? "bad" : "good"} role="alert">
      ${result.reason ? html`<${Decline} decline=${result} />` : html`<p><b>Recorded:</b> <bdi>${summary}</bdi></p>`}<//>`}
    <p class="take-away"><button type="button" class="main" ref=${main} onClick=${close}>Close</button>
      ${result && !["update", "lock_period"].includes(result.kind) && html`<a href=${transferAddress(result.id)}>View the record</a>`}</p>`;
}
