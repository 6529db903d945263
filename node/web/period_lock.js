// The period lock: its state, its history, and the actions that move or lift it.

import { html } from "./html.js";
import { Actions, basisOf } from "./actions.js";
import { InputError } from "./amount_input.js";
import { BlockLink, ErrorNote, Note, QueryError, Timestamp } from "./components.js";
import { useLiveQuery } from "./query.js";
import { fetchFresh } from "./history.js";
import { dateIn, farDateText, isDate } from "./period.js";
import { useScan } from "./scan.js";
import { day } from "./format.js";

const LOCKS_PATH = "api/v1/ledger/period-locks";
const NEWEST_PATH = `${LOCKS_PATH}?limit=1`;
const PAGE_ROWS = 20;

const mayReopen = ({ may }) => may.includes("manage") && may.includes("administer");
const mayLock = (access) => (access.may.includes("lock") || mayReopen(access)) && access.users.length === 0;

/** Query the newest period lock. */
export const useLocks = (cluster) => useLiveQuery("period lock", cluster?.applied_index, () => fetchFresh(NEWEST_PATH));

/** `locks` is the result of `useLocks`. `suggested` is the day that the form starts with, if that day has ended. */
export function PeriodLock({ suggested, locks, access }) {
  const { data, problem, retry } = locks;
  if (problem && !data) return html`<${QueryError} of=${locks} />`;
  const newest = data?.locks[0];
  const through = newest?.through;
  const basis = data && basisOf("period lock", NEWEST_PATH, data, ["locks"]);
  const actions = [lockAction(through, suggested), ...(through && mayReopen(access) ? [reopenAction(through), liftAction(through)] : [])]
    .map((action) => ({ ...action, basis }));
  return html`
    <${QueryError} of=${locks} />
    <section class="card lock screen-only" aria-label="Period lock">
      <div class="heading"><div><h2>${!data ? "Period lock" : through ? `Locked through ${day(through)}` : "No period is locked"}</h2>
        <p class="soft">${!data ? "Loading…" : through ? "A transfer with that booking date or an earlier date is declined." : "A transfer with an earlier booking date can still change a past report."}</p></div>
        <div class="take-away">${data && mayLock(access) && html`<${Actions} actions=${actions} access=${access} reload=${retry} />`}</div></div>
      ${newest && html`<details class="fold"><summary>History of the lock</summary><${History} key=${newest.id} /></details>`}
    </section>`;
}

function History() {
  const { rows, problem, resume } = useScan("locks", (after) => fetchFresh(LOCKS_PATH, { after, limit: PAGE_ROWS }), { rows: PAGE_ROWS });
  const change = ({ through }, earlier) => (!through ? "Lifted" : `${through < (earlier?.through ?? "") ? "Moved back to" : "Locked through"} ${day(through)}`);
  return html`
    <ol class="locks">${rows.map((lock, place) => html`<li key=${lock.id}><b>${change(lock, rows[place + 1])}</b>
      <span class="soft"><${Timestamp} at=${lock.timestamp} />, block <${BlockLink} index=${lock.index} />${lock.author && `, by ${lock.author}`}</span></li>`)}</ol>
    ${problem && html`<${ErrorNote} problem=${problem} />`}
    ${resume && html`<button type="button" class="link" onClick=${resume}>Show older</button>`}`;
}

function lockAction(current, suggested = "") {
  const today = dateIn(Date.now(), "UTC");
  const plan = ({ through }) => {
    if (!isDate(through) || through >= today) throw new InputError("Enter a day before today in UTC.");
    if (through === current) throw new InputError("The lock already ends on this day.");
    if (through < (current ?? "")) throw new InputError(`Enter a day after ${day(current)}. The earlier days are already locked.`);
    const far = farDateText(through);
    const effect = () => html`<p>Every later transfer with a booking date up to ${day(through)} is declined. The balances up to that day then no longer change.</p>
      ${far && html`<${Note} tone="warn">${far} Check the year.<//>`}`;
    return { operation: { lock_period: { through } }, summary: `Lock through ${day(through)}`, signers: [], effect };
  };
  const fields = (form) => form.field("through", "Last booking date to lock", { type: "date", max: "9999-12-31" });
  return { label: "Lock a period", isMain: true, initial: { through: suggested < today ? suggested : "" }, fields, plan };
}

function reopenAction(current) {
  const plan = ({ through }) => {
    if (!isDate(through) || through >= current) throw new InputError(`Enter a day before ${day(current)}.`);
    const effect = () => html`<${Note} tone="warn">The booking dates after ${day(through)} accept transfers again, so their reports can change.<//>`;
    return { operation: { lock_period: { through, reopen: true } }, summary: `Reopen the days after ${day(through)}`, signers: [], effect };
  };
  const fields = (form) => form.field("through", "Last booking date that stays locked", { type: "date", max: current });
  return { label: "Reopen days", initial: { through: "" }, fields, plan };
}

function liftAction(current) {
  const effect = () => html`<p>All booking dates through ${day(current)} accept transfers again, so their reports can change.</p>`;
  const plan = () => ({ operation: { lock_period: { through: "none" } }, summary: "Unlock all periods", signers: [], effect });
  return { label: "Lift the lock", initial: {}, fields: () => null, plan };
}
