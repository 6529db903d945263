// The month-end view: the period lock, and the trial balance of a period of booking dates as of one block.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { ErrorNote, Freshness, QueryError, Title, saveFile, useAction } from "./components.js";
import { trialBalanceCsv } from "./csv.js";
import { fetchFresh } from "./history.js";
import { BlockField, PinNote, blockProblem, periodProblem, recentPeriods } from "./period.js";
import { PeriodLock, useLocks } from "./period_lock.js";
import { AccountTree, Progress, TREE_PATH, useTree } from "./tree.js";
import { day, number } from "./format.js";

const COLUMNS = [["opening", "Opening"], ["money_out", "Debits"], ["money_in", "Credits"], ["balance", "Closing"]];
const FIRST_DAY = "0001-01-01";
const FILE_PAGE_ROWS = 1000;

export function MonthEndView({ filters, clusterState: { cluster }, access }) {
  const recent = recentPeriods("UTC");
  const { from, to } = filters.from || filters.to ? filters : new Map(recent).get("Last month");
  const { block } = filters;
  const locks = useLocks(cluster);
  const problem = periodProblem({ from, to, by: "date", tz: "UTC" }) ?? blockProblem(block);
  const address = (chosen) => addressOf("month-end", null, chosen);
  const submit = (event) => {
    event.preventDefault();
    go(address(Object.fromEntries(new FormData(event.target))));
  };
  return html`
    <div class="heading screen-only"><${Title}>Month end<//>
      <nav class="choices" aria-label="Recent periods">${recent.map(([title, days]) => html`
        <a href=${address(days)} aria-current=${days.from === from && days.to === to ? "true" : null}>${title}</a>`)}</nav></div>
    <form key=${address({ from, to, block })} class="filters period" aria-label="Period" onSubmit=${submit}>
      <label>From<input type="date" name="from" max="9999-12-31" defaultValue=${from} /></label>
      <label>To<input type="date" name="to" max="9999-12-31" required defaultValue=${to} /></label>
      <${BlockField} block=${block} /><button>Apply</button></form>
    <${PeriodLock} suggested=${problem ? "" : to} locks=${locks} access=${access} />
    ${problem ? html`<${ErrorNote} problem=${problem} />` : !locks.isLoading && html`
      <${TrialBalance} key="lock ${locks.data?.locks[0]?.id}" from=${from} to=${to} block=${block} address=${address} />`}`;
}

function TrialBalance({ from, to, block, address }) {
  const found = useTree({ from: from || FIRST_DAY, to, at_index: block }, null);
  const { data, problem, progress } = found;
  const [saved, setSaved] = useState(0);
  const [printState, setPrintState] = useState("unused");
  const printIfWaiting = () => {
    if (printState !== "waiting") return;
    setPrintState("printed");
    print();
  };
  const [save, isSaving, saveProblem] = useAction(async () => {
    const rows = [];
    let page = { next: null };
    do {
      setSaved(rows.length);
      page = await fetchFresh(TREE_PATH, { ...data.query, layout: "flat", at_index: data.read_index, limit: FILE_PAGE_ROWS, after: page.next });
      rows.push(...page.rows);
    } while (page.next !== null);
    const name = ["trial-balance", from, to, "block", data.read_index].filter(Boolean).join("-");
    saveFile(`${name}.csv`, trialBalanceCsv({ ...page, rows }, { from, to }), "text/csv;charset=utf-8");
  });
  if (!data) return problem ? html`<${QueryError} of=${found} />` : html`<${Progress} of=${progress} />`;
  const period = from && to ? `${day(from)} to ${day(to)}` : from ? `From ${day(from)}` : `Up to ${day(to)}`;
  const linkOf = (name) => addressOf("account-statement", name, { from, to, block: data.read_index });
  return html`
    <section class="report" aria-label="Trial balance">
      <div class="heading"><div><h2>Trial balance <span class="tag ${data.locked ? "posted" : "held"}">${data.locked ? "Locked" : "Not locked"}</span></h2>
        <p class="soft">${period}, by booking date, as of block ${number(data.read_index)}.</p></div>
        <p class="take-away">${!block && html`<a class="button" href=${address({ from, to, block: data.read_index })}>Permanent link</a>`}
          <button type="button" disabled=${printState === "waiting" || data.rows.length === 0} onClick=${() => setPrintState("waiting")}>${printState === "waiting" ? "Loading rows…" : "Print"}</button>
          <button type="button" disabled=${isSaving} onClick=${save}>${isSaving ? `${number(saved)} rows…` : "Download CSV"}</button></p></div>
      <${PinNote} block=${block} newest=${address({ from, to })} />
      <${QueryError} of=${found} /><${Freshness} data=${data} />
      ${saveProblem && html`<${ErrorNote} problem=${saveProblem} />`}
      <div class="panel">${data.rows.length ? html`<${AccountTree} root=${data} columns=${COLUMNS} linkOf=${linkOf}
        isForPrint=${printState !== "unused"} onLoaded=${printIfWaiting} />` : html`<p class="empty">There are no accounts.</p>`}</div>
    </section>`;
}
