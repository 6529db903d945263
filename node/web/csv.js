// Writes a history as CSV (RFC 4180). The output must match that of node/cli/statement.py.

import { exactAmount } from "./money.js";
import { writeJson } from "./api.js";

const NAMES = ["time_utc", "kind", "amount", "currency", "details", "id", "block"];
/** Matches the start of a spreadsheet formula, including after `;` or a tab, which some spreadsheets treat as separators. */
const FORMULA = /(^|[;\t\r\n])(?= *[=+\-@\t\r\uff1d\uff0b\uff0d\uff20])/g;

/** Return the CSV text for `rows`. The input is newest first and the output is oldest first. */
export function csvOf(rows) {
  const lines = [NAMES, ...rows.map(cellsOf).reverse()];
  // Excel needs the byte order mark to detect UTF-8.
  return `\ufeff${lines.map((cells) => `${cells.map(quoted).join(",")}\r\n`).join("")}`;
}

function cellsOf({ timestamp, kind, payload, id, index }) {
  const time = timestamp.slice(0, "2026-12-20T14:30:00".length).replace("T", " ");
  const money = exactAmount(payload);
  if (!money) return [time, asText(kind), "", "", detailsOf(payload), id, index];
  const { [money.name]: _read, currency, ...rest } = payload;
  return [time, asText(kind), money.decimal.replace("+", ""), asText(currency ?? ""), detailsOf(rest), id, index];
}

function detailsOf(payload) {
  const text = writeJson(payload, 0);
  return text === "{}" ? "" : asText(text);
}

const asText = (text) => text.replace(FORMULA, "$1'");

function quoted(cell) {
  const text = String(cell);
  return /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

export function statementCsv() {}
