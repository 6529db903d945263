// An account's entries: the latest entries, or the entries that match a filter by booking date and amount.

import { useRef } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, go } from "./router.js";
import { FREEZES } from "./account_actions.js";
import { InputError, readAmount } from "./amount_input.js";
import { fetchJson } from "./api.js";
import { Author, Day, ErrorNote, Freshness, LoadedAt, PageLink } from "./components.js";
import { useLiveQuery } from "./query.js";
import { Changes } from "./controls.js";
import { accountPath, fetchFresh, transferPath } from "./history.js";
import { LiveList } from "./live_list.js";
import { Money, isEqual, negate, signOf } from "./money.js";
import { periodProblem } from "./period.js";
import { refundedOf } from "./remainders.js";
import { useScan } from "./scan.js";
import { Forced, Names, kindText, transferAddress } from "./transfers.js";
import { count } from "./format.js";

const PAGE_ROWS = 25;
/** Amounts have no index, so one step of a search reads a fixed number of entries. */
const SCAN_ROWS = 200;
const SCAN_REQUESTS = 10;

const readEntries = (name, query) => fetchFresh(`${accountPath(name)}/entries`, query);

export const hasFilter = ({ from, to, amount }) => Boolean(from || to || amount);

export function Entries({ account, access, filters: { from, to, amount, after } }) {
  const name = account.account;
  const isFiltered = hasFilter({ from, to, amount });
  const key = JSON.stringify([from, to, amount]);
  const { amounts, problem } = readFilter({ from, to, amount }, account.decimals);
  const submit = (event) => {
    event.preventDefault();
    go(addressOf("account", name, Object.fromEntries([...new FormData(event.target)].map(([field, text]) => [field, text.trim()]))));
  };
  return html`
    <form key=${`form ${key}`} class="filters period" aria-label="Filter entries" onSubmit=${submit}>
      <label>First day<input type="date" name="from" max="9999-12-31" defaultValue=${from} /></label>
      <label>Last day<input type="date" name="to" max="9999-12-31" defaultValue=${to} /></label>
      <label>Exact amount<input type="text" name="amount" inputmode="decimal" autocomplete="off" defaultValue=${amount} /></label>
      <p class="take-away"><button>Filter</button>${isFiltered && html`<a href=${addressOf("account", name)}>Clear</a>`}</p>
    </form>
    ${problem && html`<${ErrorNote} problem=${problem} />`}
    ${!problem && isFiltered && html`<${MatchingEntries} key=${key} name=${name} from=${from} to=${to} amounts=${amounts} access=${access} />`}
    ${!isFiltered && html`<${LatestEntries} name=${name} version=${account.version} after=${after} access=${access} />`}`;
}

/** Return the `amounts` that a filter accepts, or its `problem`. An amount without a sign matches credits and debits. */
function readFilter({ from, to, amount }, decimals) {
  try {
    const wanted = amount && readAmount(amount, decimals);
    return { amounts: wanted && (/^\s*\d/.test(amount) ? [wanted, negate(wanted)] : [wanted]), problem: periodProblem({ from, to, by: "date" }) };
  } catch (problem) {
    if (problem instanceof InputError) return { problem };
    throw problem;
  }
}

function MatchingEntries({ name, from, to, amounts, access }) {
  const searched = useRef({ total: 0 });
  const by = from || to ? "date" : "time";
  const read = async (after) => {
    const page = await readEntries(name, { from, to, by, after, limit: amounts ? SCAN_ROWS : PAGE_ROWS });
    const entries = page.entries.filter((entry) => !amounts || amounts.some((one) => isEqual(one, entry.amount)));
    const marked = await markRefunds(name, { ...page, entries }, false);
    searched.current = { total: searched.current.total + page.entries.length, page };
    return marked;
  };
  const { rows, isBusy, isDone, problem, resume } = useScan("entries", read, { rows: PAGE_ROWS, requests: SCAN_REQUESTS });
  const { total, page } = searched.current;
  const entries = `${isDone ? "" : "the newest "}${count(total, "entry", "entries")}${by === "date" ? " in this period" : ""}`;
  const summary = amounts ? `Found ${count(rows.length, "match", "matches")} among ${entries}.` : `Showing ${entries}.`;
  return html`
    <${LoadedAt} />
    ${page && html`<${Freshness} data=${page} />`}
    <section aria-label="Matching entries"><div class="heading"><h2>Matching entries</h2>
      <span class="soft">${by === "date" ? "By booking date" : "In recording order"}</span></div>
      <div class="panel">${rows.length > 0 && html`<${EntryTable} name=${name} entries=${rows} access=${access} />`}
        <p class="rest"><span class="soft" role="status">${isBusy ? "Searching…" : page && summary} </span>
          ${resume && html`<button type="button" class="link" onClick=${resume}>Search older entries</button>`}</p></div>
      ${problem && html`<${ErrorNote} problem=${problem} />`}
    </section>`;
}

/** Add the `refund` tag to each payment of a page that has returned money to or from this account. */
async function markRefunds(name, page, isLatest) {
  // A refund is newer than its payment, so the latest page needs no reads for the entries above its newest refund.
  const newest = isLatest ? page.entries.findIndex(({ kind }) => kind === "reverse") : 0;
  const marked = async (entry, place) => {
    if (newest < 0 || place < newest || !["transfer", "capture"].includes(entry.kind)) return entry;
    const payment = await fetchJson(transferPath(entry.transfer), { query: { consistency: "local", min_index: page.read_index } });
    const refunded = refundedOf(payment).find(({ account }) => account === name);
    return { ...entry, refund: refunded && (isEqual(refunded.amount, entry.amount) ? "Refunded" : "Partly refunded") };
  };
  return { ...page, entries: await Promise.all(page.entries.map(marked)) };
}

function LatestEntries({ name, version, after, access }) {
  const found = useLiveQuery(`entries ${name} ${after ?? version}`, version, async () => markRefunds(name, await readEntries(name, { after, limit: PAGE_ROWS }), !after));
  const news = ([latest], [shown]) => latest.version > shown.version && count(latest.version - shown.version, "new entry", "new entries");
  // A paused list keeps its rows, so each row carries the cursor that continues its page.
  const rows = found.isLoading ? undefined : found.data?.entries.map((entry) => ({ ...entry, next: found.data.next }));
  return html`
    <${LiveList} key=${after} title=${after ? "Older entries" : "Latest entries"} latest=${rows} problem=${found.problem} news=${news}
      more=${html`<span class="soft">In recording order</span>`}>${(entries) => html`
      <${EntryTable} name=${name} entries=${entries} access=${access} />
      <nav class="pages rest" aria-label="Pages">
        <${PageLink} to=${after && addressOf("account", name)}>Newest<//>
        <${PageLink} to=${entries[0]?.next && addressOf("account", name, { after: entries[0].next })}>Older<//>
      </nav>`}<//>`;
}

const changeText = ({ kind, freeze }) => (freeze === "none" ? "Unfrozen" : FREEZES.get(freeze)?.[0] ?? kindText(kind));

const EntryTable = ({ name, entries, access }) => html`
  <table class="entries">
    <thead><tr><th scope="col">Date</th><th scope="col">Description</th><th scope="col">Counterparty</th><th scope="col">Reference</th>
      <th scope="col" class="n">Amount</th><th scope="col" class="n">Balance</th></tr></thead>
    <tbody>${entries.map((entry) => html`<tr key=${entry.version}>
      <td class="date"><${Day} date=${entry.date} /></td>
      <td class="what">${entry.transfer ? html`<a href=${transferAddress(entry.transfer)} dir="auto">${entry.memo || kindText(entry.kind)}</a>` : changeText(entry)}
        ${entry.memo && entry.kind !== "transfer" && html` <span class="tag">${kindText(entry.kind)}</span>`}${entry.refund && html` <span class="tag refunded">${entry.refund}</span>`}<${Forced} of=${entry} /><${Author} of=${entry.author} />
        ${entry.kind === "update" && html`<${Changes} account=${name} index=${entry.index} position=${entry.position} access=${access} />`}</td>
      <td class="party"><${Names} names=${entry.counterparties} /></td>
      <td class="reference"><bdi>${entry.reference}</bdi></td>
      <td class="n amount">${signOf(entry.amount) === 0 ? html`<span class="soft">–</span>` : html`<${Money} amount=${entry.amount} isChange />`}</td>
      <td class="n running"><${Money} amount=${entry.balance} /></td></tr>`)}</tbody>
  </table>`;
