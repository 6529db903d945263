// The search of the transfers view: its fields, and a scan that shows its progress and can be stopped or saved as CSV.

import { useEffect, useRef } from "./vendor/preact.js";
import { html } from "./html.js";
import { InputError, readAmount } from "./amount_input.js";
import { ErrorNote, Freshness, QueryResult, saveFile } from "./components.js";
import { useQuery } from "./query.js";
import { transfersCsv } from "./csv.js";
import { fetchFresh } from "./history.js";
import { addressOf, useVisitState } from "./router.js";
import { useScan } from "./scan.js";
import { checkMetadata } from "./search_form.js";
import { MatchingAccounts } from "./search_results.js";
import { ACTIVITY_PATH, TransferTable } from "./transfers.js";
import { count, number } from "./format.js";

const PAGE_ROWS = 50;
const FILE_PAGE_ROWS = 1000;
const FIELDS = [
  ["under", "Account or group", { type: "text", placeholder: "customers:ada" }],
  ["memo", "Memo contains", { type: "text" }],
  ["min_amount", "Minimum amount", { type: "text", inputmode: "decimal" }, (text) => readAmount(text, undefined, "the minimum amount")],
  ["max_amount", "Maximum amount", { type: "text", inputmode: "decimal" }, (text) => readAmount(text, undefined, "the maximum amount")],
  ["from", "First day", { type: "date", max: "9999-12-31" }],
  ["to", "Last day", { type: "date", max: "9999-12-31" }],
  ["currency", "Currency", { type: "text" }, (text) => text.toUpperCase()],
  ["forced", "Only forced operations", { type: "checkbox" }],
];
export const TRANSFER_SEARCH = { title: "Search transfers", summary: "Search by metadata, amount, date or memo", exampleKey: "invoice", fields: FIELDS };

export function SearchResults({ query }) {
  const firstPage = useRef(null);
  const [shown, setShown] = useVisitState("shown results", PAGE_ROWS);
  const isSaving = useRef(false);
  const scan = useScan("transfers", async (after) => {
    checkMetadata(query);
    if (query.under && query.outcome === "declined") throw new InputError("A search by account finds no declines. Clear the field “Account or group”.");
    const page = await fetchFresh(ACTIVITY_PATH, { ...query, after, limit: isSaving.current ? FILE_PAGE_ROWS : PAGE_ROWS });
    firstPage.current ??= page;
    return page;
  }, { rows: PAGE_ROWS });
  const { rows, isBusy, isDone, problem } = scan;
  const save = () => saveFile(isDone ? "transfers.csv" : "transfers-partial.csv", transfersCsv(rows), "text/csv;charset=utf-8");
  useEffect(() => {
    if (isBusy) return;
    if (isDone && isSaving.current) save();
    isSaving.current = false;
  }, [isBusy]);
  const saveAll = () => {
    isSaving.current = true;
    scan.finish();
  };
  const showMore = () => {
    setShown(Math.min(shown, rows.length) + PAGE_ROWS);
    if (scan.resume && rows.length < shown + PAGE_ROWS) scan.resume();
  };
  const results = html`
    <section aria-label="Search results">
      ${firstPage.current && html`<${Freshness} data=${firstPage.current} />`}
      <div class="heading scan"><${Progress} scan=${scan} newest=${firstPage.current?.read_index} />
        <div class="take-away">
          ${isBusy && html`<button type="button" onClick=${scan.stop}>Stop</button>`}
          ${!isBusy && rows.length > 0 && html`<button type="button" onClick=${isDone ? save : saveAll}>Download ${isDone ? "" : "all as "}CSV</button>`}
          ${scan.resume && rows.length > 0 && html`<button type="button" class="link" onClick=${save}>Download the ${count(rows.length, "transfer")} found so far</button>`}
        </div></div>
      ${problem && html`<${ErrorNote} problem=${problem} />`}
      ${rows.length > 0 && html`<div class="panel"><${TransferTable} rows=${rows.slice(0, shown)} /></div>`}
      ${(rows.length > shown || (scan.resume && !(problem instanceof InputError) && problem?.status !== 400)) && html`
        <p class="pages"><button type="button" onClick=${showMore}>${rows.length > shown ? "Show more" : "Continue the search"}</button></p>`}
    </section>`;
  return query.under && isDone && rows.length === 0 ? html`<${IfAccountExists} query=${query}>${results}<//>` : results;
}

/** Show the children if the filter `under` names an account or a group. Otherwise offer the names that contain it. */
function IfAccountExists({ query, children }) {
  const under = query.under.replace(/:$/, "");
  const found = useQuery(`under ${under}`, async () => {
    const [named, below] = await Promise.all([under, `${under}:`].map((prefix) => fetchFresh("api/v1/ledger/accounts", { prefix, limit: 1 })));
    return { exists: named.accounts[0]?.account === under || below.accounts.length > 0 };
  });
  return html`<${QueryResult} of=${found}>${({ exists }) => (exists ? children : html`
    <p role="status">No account or group is named exactly “<bdi>${under}</bdi>”. Select an account to search its transfers.</p>
    <${MatchingAccounts} text=${under} linkTo=${(name) => addressOf("transfers", null, { ...query, under: name })} />`)}<//>`;
}

/** How far a scan has come from the block `newest` towards block 0. */
function Progress({ scan: { rows, next, isBusy, isDone, problem }, newest }) {
  const found = count(rows.length, "matching transfer");
  if (isDone) return html`<p role="status">${rows.length > 0 ? found : "No matching transfers"}. The search is complete.</p>`;
  if (!next) return html`<p role="status">${isBusy ? "Searching…" : !problem && "Stopped."}</p>`;
  const searched = newest - blockOf(next);
  return html`<p role="status"><progress aria-label="Blocks searched" max=${newest} value=${searched} />
    ${isBusy ? "Searching… " : ""}${found} in the newest ${number(searched)} of ${count(newest, "block")}.</p>`;
}

/** Return the block index in the first eight bytes of a cursor. See node/api/handlers/history_query.py. */
const blockOf = (cursor) => [...atob(cursor.replaceAll("-", "+").replaceAll("_", "/")).slice(0, 8)].reduce((index, byte) => index * 256 + byte.charCodeAt(0), 0);
