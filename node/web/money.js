// Parses, adds and formats amounts as exact decimals. docs/concepts/records.md defines the amount of a plain record.

import { html } from "./html.js";
import { decimalsOf, padAmount } from "./currencies.js";
import { groupDigits } from "./format.js";

const DECIMAL = /^[+-]?\d{1,40}(\.\d{1,40})?$/;
const MAX_CURRENCY_LETTERS = 64;
/** A longer amount may wrap. */
const SHORT_AMOUNT = 16;

/** Return `{amount, currency}` formatted for display, or null if the payload has no amount. */
export function amountOf(payload) {
  if (!isObject(payload)) return null;
  const currency = typeof payload.currency === "string" ? payload.currency : "";
  const amount = exactAmount(payload)?.decimal ?? roundedAmount(payload);
  return amount === null ? null : { amount: showAmount(amount, currency), currency };
}

/** Return `{name, decimal}`, where `name` is the payload key that was read, or null if there is no exact amount. */
export function exactAmount(payload) {
  if (!isObject(payload)) return null;
  const { amount, amount_cents: cents, currency = null } = payload;
  if (currency !== null && (typeof currency !== "string" || [...currency].length > MAX_CURRENCY_LETTERS)) return null;
  if (isInteger(amount) || (typeof amount === "string" && DECIMAL.test(amount))) return { name: "amount", decimal: String(amount) };
  return isInteger(cents) ? { name: "amount_cents", decimal: fromMinorUnits(String(cents), decimalsOf(currency ?? "")) } : null;
}

/** Format a decimal with digit grouping and at least as many decimal places as its currency has. */
export function showAmount(decimal, currency) {
  const sign = decimal.startsWith("-") ? "\u2212" : "";
  return sign + groupDigits(padAmount(decimal.replace(/^[+-]/, ""), currency));
}

/** Return the exact sum of decimal strings, with the largest number of decimal places among them. */
export function sumOf(decimals) {
  const parts = decimals.map((decimal) => decimal.split("."));
  const places = parts.reduce((most, [, fraction = ""]) => Math.max(most, fraction.length), 0);
  const units = parts.reduce((sum, [whole, fraction = ""]) => sum + BigInt(whole + fraction.padEnd(places, "0")), 0n);
  return fromMinorUnits(String(units), places);
}

/** Group items by a text key. Returns `[key, items]` pairs, sorted by key. */
export function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return [...groups].sort(([one], [two]) => (one < two ? -1 : 1));
}

export const byCurrency = (items) => groupBy(items, ({ currency }) => currency);

/** Return one posting per account and currency, with the sum of its amounts. Postings can cancel each other. */
export function netPostings(postings) {
  const net = new Map();
  for (const posting of postings) {
    const key = `${posting.currency} ${posting.account}`;
    net.set(key, { ...posting, amount: sumOf([net.get(key)?.amount ?? "0", posting.amount]) });
  }
  return [...net.values()];
}

/** Return -1, 0 or 1. */
export const signOf = (decimal) => Math.sign(Number(decimal));

export const negate = (decimal) => (decimal.startsWith("-") ? decimal.slice(1) : `-${decimal}`);

export const isEqual = (one, two) => signOf(sumOf([one, negate(two)])) === 0;

/** An amount of an account or a transfer, with exactly the digits that the node sent. `isChange` marks a credit with a plus sign. */
export function Money({ amount, currency, isChange = false }) {
  const isCredit = isChange && signOf(amount) > 0;
  const text = `${isCredit ? "+" : ""}${showAmount(amount, "")}`;
  const isLong = text.length > SHORT_AMOUNT;
  const digits = isLong ? text.split(/(?=\.)/).map((part) => html`<span>${part}</span>`) : text;
  return html`<span class="money ${isCredit ? "credit" : ""} ${isLong ? "long" : ""}">${digits}${currency && html` <small>${currency}</small>`}</span>`;
}

/** Explains why a bank account with money has a negative balance. */
export const SignNote = () => html`
  <p class="soft sign-note screen-only">A debit lowers a balance. If deposits debit a bank account, its negative balance is money at the bank.</p>`;

const roundedAmount = ({ amount }) => (typeof amount === "number" && DECIMAL.test(String(amount)) ? String(amount) : null);

const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);

const isInteger = (value) => typeof value === "bigint" || Number.isSafeInteger(value);

export function fromMinorUnits(text, decimals) {
  if (decimals === 0) return text;
  const sign = text.startsWith("-") ? "-" : "";
  const digits = text.replace("-", "").padStart(decimals + 1, "0");
  return `${sign}${digits.slice(0, -decimals)}.${digits.slice(-decimals)}`;
}
