// Checks the entries of a short statement proof against the figures that members have signed, like node/proofs/short_period.py.

import { encode, fail, toHex } from "./proof_basics.js";
import { asList, asText, asUnsigned, readShape } from "./proof_json.js";
import { sha256 } from "./proof_crypto.js";
import { namesOf, parseHead } from "./proof.js";
import { asMicros, orNull, when } from "./decision_parts.js";
import { larger, rangeOf } from "./date_warnings.js";
import { bookingDate, isDay } from "./booking_dates.js";

const SHARED = ["timestamp_us", "currency", "decimals", "recorded_balance", "opening_balance", "opening_held", "closing_balance", "closing_held"];

const asSum = (value) => (/^(0|-?[1-9][0-9]{0,59})$/.test(asText(value)) ? BigInt(value) : undefined);
const asCursor = orNull(when((value) => /^[0-9]{4}-[0-9]{2}-[0-9]{2}\.[0-9]{1,18}\.[0-9]{1,9}$/.test(asText(value))));
const SUMMARY = {
  timestamp_us: asMicros, currency: asText, decimals: when((value) => asUnsigned(value) <= 18n),
  opening_balance: asSum, opening_held: asSum, closing_balance: asSum, closing_held: asSum, recorded_balance: asSum, lowest: asSum, highest: asSum,
  highest_held: asSum, after: asCursor, next: asCursor,
  rows: asList((value, place) => readShape(value, { version: asUnsigned, date: when(isDay), held: asSum }, place)),
  note: asText,
};

/** Follows a period from its opening to its closing balance. */
class ShortPeriod {
  constructor({ booking, summary }, lock, firstLock) {
    Object.assign(this, { booking, summary, lock, firstLock, balance: summary.opening_balance, held: summary.opening_held });
    /** The signers of the note that has the fewest signatures. */
    this.attesters = null;
    this.datedRange = [this.balance];
    this.recordedRange = [0n];
    this.highestDatedHeld = this.held;
    this.highestHeld = 0n;
    this.last = { date: "", version: 0n };
  }

  /** Check a page's note, and that the page directly follows the previous page. */
  async startPage(page, head, roster) {
    const { summary } = page;
    const note = parseHead(summary.note, "summary.note");
    if (note.text !== await periodText(page, head, this, roster)) fail("summary.note", "The signed note does not match the proof's members, period, lock or figures.");
    const signers = await namesOf(note, roster, "summary.note");
    const follows = summary.after !== null && summary.after === this.summary.next;
    if (!(this.attesters ? follows : summary.after === null)) fail("summary.after", "A page is missing, repeated or out of order.");
    if (SHARED.some((name) => summary[name] !== this.summary[name])) fail("summary", "The pages belong to different statements.");
    const count = page.blocks.reduce((sum, { entries }) => sum + entries.length, 0);
    if (count !== summary.rows.length || (count && page.balance_only)) fail("blocks", "The proof does not contain exactly the entries that the signed note lists.");
    Object.assign(this, { summary, rows: summary.rows.values() });
    if (this.attesters === null || signers.length < this.attesters.length) this.attesters = signers;
    this.recordedRange = rangeOf([...this.recordedRange, summary.lowest, summary.highest]);
    this.highestHeld = larger(this.highestHeld, summary.highest_held);
  }

  /** Check the page's next entry. Return it with its booking date and its state in booking order. */
  add(field, entry) {
    const [{ state }, { value: row }, { summary, booking, lock, last }] = [entry, this.rows.next(), this];
    const isListed = state.version === row.version && state.currency === summary.currency && state.decimals === summary.decimals;
    if (!isListed || entry.timestamp > summary.timestamp_us || (entry.operation && bookingDate(entry) !== row.date)) {
      fail(field, `Version ${state.version} contradicts the signed note.`);
    }
    const isWithin = (booking.from_date ?? "") <= row.date && row.date <= (booking.to_date ?? row.date);
    if (!isWithin || row.date < last.date || (row.date === last.date && row.version <= last.version)) fail(field, `Version ${row.version} is outside the period or out of order.`);
    if (lock && row.date <= lock.through && (entry.index > lock.index || (entry.index === lock.index && entry.position > lock.position))) {
      fail(field, `Version ${row.version} shows that the lock was not in force.`);
    }
    Object.assign(this, { last: row, balance: this.balance + state.amount, held: row.held });
    this.datedRange = rangeOf([...this.datedRange, this.balance]);
    this.highestDatedHeld = larger(this.highestDatedHeld, this.held);
    return { ...entry, date: row.date, state: { ...state, balance: this.balance, held: this.held } };
  }

  /** Check that the last page was added, and that the entries lead to the closing amounts. */
  finish() {
    if (this.summary.next !== null) fail("summary.next", "The last page is missing.");
    if (this.balance !== this.summary.closing_balance || this.held !== this.summary.closing_held) fail("summary", "The entries do not lead to the closing amounts.");
  }
}

async function periodText({ cluster_id: id, account, balance_only: isBalance, booking, summary }, head, { lock, firstLock }, roster) {
  const rows = summary.rows.map(({ version, date, held }) => `${version} ${date} ${held}\n`).join("");
  const [, size, root] = head.text.split("\n");
  return [
    [`bitnexus-period/${toHex(id)}`], [size], [root],
    ["account", toHex(encode(account)), summary.currency, summary.decimals],
    ["members", roster.latest.index],
    ["time", summary.timestamp_us],
    [isBalance ? "balance" : "statement", booking.from_date, booking.to_date],
    ["opening", summary.opening_balance, summary.opening_held],
    ["closing", summary.closing_balance, summary.closing_held],
    ["recorded", summary.recorded_balance, summary.lowest, summary.highest, summary.highest_held],
    ["lock", lock?.index, lock?.position],
    ["rows", summary.after, summary.next, toHex(await sha256(encode(rows)))],
    ...(firstLock ? [["first-lock", firstLock.index, firstLock.position]] : []),
  ].map((line) => `${line.map((one) => one ?? "-").join(" ")}\n`).join("");
}

export { SUMMARY, ShortPeriod };
