// Reads user histories. Reads are linearizable if a leader is available, and local otherwise.

import { fetchJson } from "./api.js";
import { mayBeStale } from "./cluster.js";

const CONFIRM_MS = 3000;
const MAX_PAGE_ROWS = 1000;

/** Try a linearizable read and fall back to a local read. `isStale` is true after the fallback. */
export async function fetchFresh(path, query = {}) {
  if (!mayBeStale()) {
    try {
      return { ...(await fetchJson(path, { query: { ...query, timeout_ms: CONFIRM_MS } })), isStale: false };
    } catch (problem) {
      if (problem.status !== 503) throw problem;
    }
  }
  return { ...(await fetchJson(path, { query: { ...query, consistency: "local" } })), isStale: true };
}

export const historyPath = (user) => `api/v1/ledger/transactions/${encodeURIComponent(user)}`;
export const accountPath = (name) => `api/v1/ledger/accounts/${encodeURIComponent(name)}`;

/** Read up to `limit` rows of a history, calling `onProgress` with the row count after each page. */
export async function readAll(user, query, limit, onProgress = () => {}) {
  const rows = [];
  let after = null;
  let page;
  do {
    page = await fetchFresh(historyPath(user), { ...query, after, limit: Math.min(MAX_PAGE_ROWS, limit - rows.length) });
    rows.push(...page.transactions);
    after = page.next;
    onProgress(rows.length);
  } while (after !== null && rows.length < limit);
  return { rows, isWhole: after === null, isStale: page.isStale, readIndex: page.read_index };
}

/** Convert view filters to query parameters. Dates cover whole days in the browser's time zone. */
export function filterQuery({ from, to, kind }) {
  return { from: from && startOf(from), to: to && endOf(to), kind };
}

const startOf = (date) => instant(new Date(`${date}T00:00:00`));
const endOf = (date) => instant(new Date(`${date}T23:59:59.999`))?.replace("999Z", "999999Z");
const instant = (date) => (Number.isNaN(date.getTime()) ? null : date.toISOString());
