// Writes CSV files (RFC 4180). Statements and trial balances must match those of cluster/bookkeeping/reports/tables.py.

import { exactAmount } from "./money.js";
import { writeJson } from "./api.js";
import { bookingDate } from "./history.js";

const RECORD_COLUMNS = ["time_utc", "kind", "amount", "currency", "details", "id", "block", "date"];
const ACCOUNT_COLUMNS = [
  "date", "recorded", "kind", "status", "counterparty", "memo", "reference", "amount", "balance", "held", "currency", "transfer", "forced",
];
const TRANSFER_COLUMNS = [
  "date", "time_utc", "kind", "status", "account", "amount", "currency", "memo", "reference", "metadata", "transfer", "original", "unposted",
  "author", "forced",
];
const POSTING_KINDS = ["transfer", "capture", "reverse"];
const TRIAL_BALANCE_COLUMNS = ["account", "currency", "opening", "money_in", "money_out", "balance", "from", "to", "block", "locked"];
/** Matches the start of a spreadsheet formula, including after `;` or a tab, which some spreadsheets treat as separators. */
const FORMULA = /(^|[;\t\r\n])(?= *[=+\-@\t\r\uff1d\uff0b\uff0d\uff20])/g;

/** Return the CSV text for a user's records. The input is newest first and the output is oldest first. */
export const recordsCsv = (rows, zone) => csvOf([RECORD_COLUMNS, ...rows.map((row) => [...recordCells(row), bookingDate(row, zone)]).reverse()]);

/** Return the CSV text for an account's statement, whose `rows` must be complete. */
export function statementCsv(statement, { from, to }) {
  const basis = `by ${statement.by === "date" ? "booking date" : "recording time"}, time zone ${statement.time_zone}`;
  const title = asText(`${statement.account} in ${statement.currency}, from ${from || "the beginning"} to ${to || "the end"}, ${basis}, as of block ${statement.read_index}${statement.locked ? ", locked" : ""}`);
  const balance = (end) => ["", "", `${end} balance`, "", "", title, "", "", statement[`${end}_balance`], statement[`${end}_held`], statement.currency, "", ""];
  return csvOf([ACCOUNT_COLUMNS, balance("opening"), ...statement.rows.map(accountCells), balance("closing")]);
}

/** Return the CSV text for the complete flat `rows` of a trial balance. */
export const trialBalanceCsv = ({ rows, read_index: index, locked }, { from = "", to = "" }) => csvOf([TRIAL_BALANCE_COLUMNS, ...rows.map(({ name, own }) => [
  asText(name), own.currency, own.opening, own.money_in, own.money_out, own.balance, from, to, String(index), locked ? "yes" : "no",
])]);

/**
 * Return the CSV text for transfers, with one line for each posting. A transfer without postings has one line.
 *
 * `amount` is the change of the balance, as in a statement. `unposted` is the amount that was only reserved or was declined.
 */
export const transfersCsv = (rows) => csvOf([TRANSFER_COLUMNS, ...rows.flatMap((row) => {
  const details = [asText(row.memo ?? ""), asText(row.reference ?? ""), detailsOf(row.metadata ?? {}), row.id, row.original ?? ""];
  const postings = row.postings.length > 0 ? row.postings : [{ account: "", amount: "", currency: "" }];
  const isPosted = POSTING_KINDS.includes(row.kind) && row.status !== "declined";
  return postings.map(({ account, amount, currency }) => [
    row.date, timeCell(row.timestamp), row.kind, row.status, asText(account), isPosted ? amount : "0", currency, ...details, isPosted ? "" : amount,
    asText(row.author ?? ""), forcedCell(row),
  ]);
})]);

// Excel needs the byte order mark to detect UTF-8.
const csvOf = (lines) => `\ufeff${lines.map((cells) => `${cells.map(quoted).join(",")}\r\n`).join("")}`;

function accountCells(row) {
  const texts = [row.kind, row.status, row.counterparties.join(", "), row.memo ?? "", row.reference ?? ""];
  return [row.date, timeCell(row.recorded), ...texts.map(asText), row.amount, row.balance, row.held, row.currency, row.transfer, forcedCell(row)];
}

function recordCells({ timestamp, kind, payload, id, index }) {
  const time = timeCell(timestamp);
  const money = exactAmount(payload);
  if (!money) return [time, asText(kind), "", "", detailsOf(payload), id, index];
  const { [money.name]: _read, currency, ...rest } = payload;
  return [time, asText(kind), money.decimal.replace("+", ""), asText(currency ?? ""), detailsOf(rest), id, index];
}

const forcedCell = ({ forced }) => (forced ? "yes" : "");
const timeCell = (time) => time.slice(0, "2026-12-20T14:30:00".length).replace("T", " ");

function detailsOf(payload) {
  const text = writeJson(payload, 0);
  return text === "{}" ? "" : asText(text);
}

const asText = (text) => text.replace(FORMULA, "$1'");

function quoted(cell) {
  const text = String(cell);
  return /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}
