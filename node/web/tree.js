// The account tree. The node computes the sums, and the page reads only the levels that are open.

import { useEffect, useRef, useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { addressOf, useVisitState } from "./router.js";
import { AccountTags } from "./account_actions.js";
import { isTransient } from "./api.js";
import { ErrorNote, Loading } from "./components.js";
import { useLiveQuery, useQuery } from "./query.js";
import { fetchFresh, requireBlock } from "./history.js";
import { Money, SignNote, negate, signOf, sumOf } from "./money.js";
import { count, number } from "./format.js";

export const TREE_PATH = "api/v1/ledger/account-tree";
const PAGE_ROWS = 100;
const PRINTED_PAGES = 50;
/** A tree with at most this many accounts starts expanded. */
const EXPANDED_ACCOUNTS = 100;
const MAX_INDENT = 5;
/** The columns that show a zero instead of a dash. */
const ZERO_COLUMNS = ["available", "balance"];
export const BALANCE_COLUMNS = [["held", "On hold"], ["available", "Available"], ["balance", "Balance"]];

export const accountsIn = (sums) => sums.reduce((total, one) => total + one.accounts, 0);

/** Return a full page, or else the last page. A busy node ends its pages early, so this joins them until `onProgress` returns false. */
async function readPage({ limit = PAGE_ROWS, ...query }, onProgress = () => true) {
  const rows = [];
  let page = { next: query.after };
  do {
    page = await fetchFresh(TREE_PATH, { ...query, limit: limit - rows.length, after: page.next });
    rows.push(...page.rows);
  } while (rows.length < limit && page.next !== null && onProgress(page));
  return { ...page, rows };
}

/** Query the first page of a tree, and again after `version` changes. `progress` is set while the node computes the sums. */
export function useTree(query, version) {
  const name = `tree ${JSON.stringify(query)}`;
  const [progress, setProgress] = useState(null);
  const current = useRef(null);
  current.current = name;
  useEffect(() => () => {
    current.current = null;
  }, []);
  const found = useLiveQuery(name, version, async () => {
    await requireBlock(query.at_index);
    const page = await readPage(query, (one) => {
      setProgress(one);
      return current.current === name;
    });
    return { ...page, query };
  });
  return { ...found, progress };
}

export const Progress = ({ of: page }) => (page ? html`<p class="loading" role="status">${page.scanned_index < page.read_index
  ? `Reading block ${number(page.scanned_index)} of ${number(page.read_index)}…` : `Summing the accounts: ${number(page.scanned_accounts)} so far…`}</p>` : html`<${Loading} />`);

/**
 * A table that starts from `root`, a result of `useTree`. If `isBrief` is set, the groups start collapsed and there is no total.
 *
 * With `isForPrint`, it loads the further pages of each open group. `onLoaded` is called when it shows all wanted rows.
 */
export function AccountTree({ root, columns, isBrief = false, isForPrint = false, onLoaded, linkOf = (name) => addressOf("account", name) }) {
  const [{ toggled, extraPages }, setView] = useVisitState(`tree ${root.query.prefix}`, { toggled: [], extraPages: [] });
  const [startsOpen] = useState(!isBrief && accountsIn(root.sums) <= EXPANDED_ACCOUNTS);
  const pages = useRef({});
  if (pages.current.root !== root) pages.current = { root, read: new Map() };
  const isOpen = (name) => toggled.includes(name) !== startsOpen;
  const toggle = (name) => setView({ extraPages, toggled: toggled.includes(name) ? toggled.filter((one) => one !== name) : [...toggled, name] });
  const showMore = (prefix) => setView({ toggled, extraPages: [...extraPages, prefix] });
  const pageCount = (prefix) => Math.max(isForPrint ? PRINTED_PAGES : 1, 1 + extraPages.filter((one) => one === prefix).length);
  const found = useQuery(`tree rows ${JSON.stringify([root.query, root.read_index, toggled, extraPages, isForPrint])}`, async () => {
    const lines = await linesOf(pages.current, root.query.prefix ?? "", 0, isOpen, pageCount);
    return { lines, sums: root.sums, isStale: lines.some(({ problem }) => isTransient(problem)) }; // a stale query is repeated
  });
  useEffect(() => {
    if (!found.isLoading && found.data?.lines.every(({ problem }) => !problem)) onLoaded?.();
  });
  if (found.problem && !found.isLoading) return html`<${ErrorNote} problem=${found.problem} retry=${found.retry} />`;
  if (!found.data) return html`<${Loading} />`;
  const cells = (sums) => columns.map(([field, title]) => html`<td class="n ${field}" data-label=${title}>${sums.map((one) => html`
    <div>${!ZERO_COLUMNS.includes(field) && signOf(one[field]) === 0 ? html`<span class="soft">–</span>`
      : html`<${Money} amount=${field === "available" ? sumOf([one.balance, negate(one.held)]) : one[field]} currency=${one.currency} />`}</div>`)}</td>`);
  const line = ({ row, prefix, depth, isOwn, isExpanded, problem }) => {
    const indent = `depth-${Math.min(depth, MAX_INDENT)}`;
    if (!row) return html`<tr key="more ${prefix}" class="${indent} more"><td colspan=${columns.length + 1}>
      <span class="soft">This list is incomplete. </span>${problem ? html`<${ErrorNote} problem=${problem} retry=${found.retry} />`
        : html`<button type="button" class="link" onClick=${() => showMore(prefix)}>Show more</button>`}</td></tr>`;
    const label = row.name.slice(prefix.length) || row.name || ":";
    if (row.is_group && !isOwn) return html`<tr key="group ${row.name}" class="${indent} group ${isExpanded ? "expanded" : ""}">
      <td><button type="button" class="opener" aria-expanded=${isExpanded} onClick=${() => toggle(row.name)}>
        <svg viewBox="0 0 16 16" aria-hidden="true"><path d="M6 4l4 4-4 4" /></svg><bdi>${label}</bdi><small>${count(accountsIn(row.sums), "account")}</small></button></td>
      ${cells(row.sums)}</tr>`;
    return html`<tr key="account ${row.name}" class=${indent}>
      <td><a href=${linkOf(row.name)} title=${row.name}><bdi>${label}</bdi></a> ${isOwn && html`<span class="tag">own balance</span> `}<${AccountTags} account=${row} /></td>
      ${cells([row.own])}</tr>`;
  };
  return html`
    ${found.data.lines.some(({ row }) => row?.sums.some(({ balance }) => signOf(balance) < 0)) && html`<${SignNote} />`}
    <table class="tree ${columns.length > BALANCE_COLUMNS.length ? "wide" : ""}">
      <thead><tr><th scope="col">Account</th>${columns.map(([field, title]) => html`<th scope="col" class="n ${field}">${title}</th>`)}</tr></thead>
      <tbody>${found.data.lines.map(line)}</tbody>
      ${!isBrief && html`<tfoot><tr><td>Total of ${count(accountsIn(found.data.sums), "account")}</td>${cells(found.data.sums)}</tr></tfoot>`}
    </table>`;
}

/** Return the visible lines below `prefix`. A line without a row stands for further pages, or has the `problem` of their read. `read` caches the pages of the root's block. */
async function linesOf({ root, read }, prefix, depth, isOpen, pageCount) {
  const pageAfter = async (after) => {
    const key = `${after} ${prefix}`;
    if (!read.has(key)) read.set(key, await readPage({ ...root.query, prefix, after, at_index: root.read_index, limit: PAGE_ROWS }));
    return read.get(key);
  };
  const rows = [];
  let page = {};
  let problem;
  try {
    for (let loaded = 0; loaded < pageCount(prefix) && page.next !== null; loaded += 1) {
      page = depth === 0 && loaded === 0 ? root : await pageAfter(page.next);
      rows.push(...page.rows);
    }
  } catch (error) {
    problem = error;
  }
  const lines = await Promise.all(rows.map(async (row) => {
    if (!row.is_group || !isOpen(row.name)) return [{ row, prefix, depth, isExpanded: false }];
    const own = row.own ? [{ row, prefix, depth: depth + 1, isOwn: true }] : [];
    return [{ row, prefix, depth, isExpanded: true }, ...own, ...await linesOf({ root, read }, `${row.name}:`, depth + 1, isOpen, pageCount)];
  }));
  return [...lines.flat(), ...(page.next === null ? [] : [{ prefix, depth, problem }])];
}
