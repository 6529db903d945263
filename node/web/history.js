// Reads histories and accounts. Reads are linearizable if a leader is available, and local otherwise.

import { fetchText, readJson } from "./api.js";
import { mayBeStale } from "./cluster.js";
import { dateIn, isDate, timeRange } from "./period.js";
import { number } from "./format.js";

const CONFIRM_MS = 3000;
const MAX_PAGE_ROWS = 1000;
const MAX_SCANNED_ROWS = 100_000;

/** Try a linearizable read and fall back to a local read. `isStale` is true after the fallback. */
export async function fetchFresh(path, query, timeoutMs) {
  const { text, isStale } = await fetchFreshText(path, query, timeoutMs);
  return { ...readJson(text), isStale };
}

/** Like `fetchFresh`, but return the response body as `text`. */
export async function fetchFreshText(path, query = {}, timeoutMs = undefined) {
  if (!mayBeStale()) {
    try {
      return { text: await fetchText(path, { query: { ...query, timeout_ms: CONFIRM_MS }, timeoutMs }), isStale: false };
    } catch (problem) {
      if (problem.status !== 503) throw problem;
      // The read was slow, which is no reason to show data that may be stale.
      if (problem.body.reason === "timeout") return { text: await fetchText(path, { query, timeoutMs }), isStale: false };
    }
  }
  return { text: await fetchText(path, { query: { ...query, consistency: "local" }, timeoutMs }), isStale: true };
}

/** Throw an error if a report's `block` is beyond the end of the chain. A read at that block would wait for it until its timeout. */
export async function requireBlock(block) {
  if (!block) return;
  const { read_index: newest } = await fetchFresh("api/v1/ledger/accounts", { limit: 1 });
  if (Number(block) > newest) throw new Error(`There is no block ${number(block)}. This node's newest block is ${number(newest)}`);
}

/** Return up to `query.limit` transfers with a reference, including all follow-ups. The node can end a page early, so this joins its pages. */
export async function findTransfers(query) {
  const transfers = [];
  let page = { next: query.after };
  do {
    page = await fetchFresh("api/v1/ledger/transfers", { follow_ups: "all", ...query, after: page.next, limit: query.limit - transfers.length });
    transfers.push(...page.transfers);
  } while (transfers.length < query.limit && page.next !== null);
  return { ...page, transfers };
}

export const historyPath = (user) => `api/v1/ledger/transactions/${encodeURIComponent(user)}`;
export const accountPath = (name) => `api/v1/ledger/accounts/${encodeURIComponent(name)}`;
export const transferPath = (id) => `api/v1/ledger/transfers/${encodeURIComponent(id)}`;

/** Read up to `limit` rows of a history, calling `onProgress` with the row count after each page. */
async function readAll(user, query, limit, onProgress = () => {}) {
  const rows = [];
  let after = null;
  let page;
  do {
    page = await fetchFresh(historyPath(user), { ...query, after, limit: Math.min(MAX_PAGE_ROWS, limit - rows.length) });
    rows.push(...page.transactions);
    after = page.next;
    onProgress(rows.length);
  } while (after !== null && rows.length < limit);
  return { rows, isWhole: after === null, isStale: page.isStale, read_index: page.read_index };
}

/** Return the period and the kind in a user view's filters. */
export const selectionOf = ({ from, to, kind, by = "time", tz = "UTC" }) => ({ from, to, kind, by, tz });

/** Convert a selection by recording time to query parameters. */
export const filterQuery = (selection) => ({ ...timeRange(selection), kind: selection.kind });

/** Return the `date` in a record's payload, which an import copies from the row, or else the day on which it was recorded. */
export const bookingDate = (row, zone) => (hasDate(row) ? row.payload.date : dateIn(row.timestamp, zone));
export const hasDate = ({ payload }) => typeof payload?.date === "string" && isDate(payload.date);

/** Like `readAll`, for a selection. Booking dates have no index, so a selection by booking date reads the whole history. */
export async function readSelected(user, selection, limit, onProgress) {
  if (selection.by === "time") return readAll(user, filterQuery(selection), limit, onProgress);
  const { from, to, kind, tz } = selection;
  const all = await readAll(user, { kind }, MAX_SCANNED_ROWS, onProgress);
  if (!all.isWhole) throw new Error(`This user has more than ${number(MAX_SCANNED_ROWS)} transactions. Select by recording time, or run "bitnexus statement USER --records --by date"`);
  const dated = all.rows.map((row) => [bookingDate(row, tz), row]).filter(([date]) => (!from || date >= from) && (!to || date <= to));
  const rows = dated.sort(([one], [two]) => (one < two) - (one > two)).map(([, row]) => row);
  return { ...all, rows: rows.slice(0, limit), isWhole: rows.length <= limit, selected: rows };
}
