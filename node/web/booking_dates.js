// Computes a statement by booking date from an account's whole, verified history, like node/proofs/booking_dates.py.

import { fail } from "./proof_basics.js";
import { dayOf, larger, rangeOf } from "./date_warnings.js";

const LAST_DAY = "9999-99-99";

const isDay = (text) => typeof text === "string" && /^[0-9]{4}-[0-9]{2}-[0-9]{2}$/.test(text);
const atLeastZero = (units) => (units < 0n ? 0n : units);
const isBefore = (place, other) => place.index < other.index || (place.index === other.index && place.position < other.position);

/** Return the booking date of a disclosed transfer or follow-up, and otherwise null. */
const bookingDate = ({ operation, timestamp }) => (operation && "date" in operation.terms ? operation.terms.date ?? dayOf(timestamp) : null);

/** Collects the entries of a period, and sums the entries that are booked before it. */
class BookingOrder {
  constructor({ from_date: first, to_date: last }, firstLock, isBalanceOnly) {
    this.first = isBalanceOnly ? "~" : first ?? "";
    this.last = last ?? LAST_DAY;
    this.firstLock = firstLock && (isBalanceOnly ? this.last : this.first) <= firstLock.through ? firstLock : null;
    /** `firstLock`, if it reaches the period and a later entry has a date that it locked. */
    this.overriddenLock = null;
    this.recordedHeld = this.recordedClosing = this.highestHeld = this.openingBalance = 0n;
    this.openingHolds = new Map();
    this.within = [];
    this.recordedRange = [0n, 0n];
  }

  /** Add the account's next version. */
  add(field, entry) {
    const [{ state, operation }, date] = [entry, bookingDate(entry)];
    const change = state.held - this.recordedHeld;
    this.recordedHeld = state.held;
    this.highestHeld = larger(this.highestHeld, state.held);
    this.recordedRange = rangeOf([...this.recordedRange, state.balance]);
    if (dayOf(entry.timestamp) <= this.last) this.recordedClosing = state.balance;
    if (!state.amount && !change) return;
    if (!isDay(date)) fail(field, `Version ${state.version} does not disclose its booking date.`);
    if (date > this.last) return;
    if (this.firstLock && date <= this.firstLock.through && isBefore(this.firstLock, entry)) this.overriddenLock = this.firstLock;
    const hold = operation.terms.original ?? operation.id;
    if (date >= this.first) this.within.push({ date, hold, change, entry });
    else {
      this.openingBalance += state.amount;
      if (change) this.openingHolds.set(hold, (this.openingHolds.get(hold) ?? 0n) + change);
    }
  }

  /**
   * Return the opening state, the entries and the closing state, with the balances and held amounts of the booking order.
   *
   * A release can be booked before its hold, but a hold never reserves less than zero.
   */
  finish(newest) {
    const totals = new Map(this.openingHolds);
    let [balance, held] = [this.openingBalance, [...totals.values()].reduce((sum, units) => sum + atLeastZero(units), 0n)];
    const opening = { ...newest, amount: 0n, balance, held };
    const sorted = [...this.within].sort((one, other) => Number(one.date > other.date) - Number(one.date < other.date));
    const entries = sorted.map(({ hold, change, entry }) => {
      const before = totals.get(hold) ?? 0n;
      totals.set(hold, before + change);
      balance += entry.state.amount;
      held += atLeastZero(before + change) - atLeastZero(before);
      return { ...entry, state: { ...entry.state, balance, held } };
    });
    return { opening, entries, closing: { ...opening, balance, held } };
  }

  /** Return the actual balance at the period's end if the period ended by the time `through`, and otherwise null. */
  recordedClosingBalance(through) {
    return dayOf(through) > this.last ? this.recordedClosing : null;
  }
}

/** Warn that entries changed a period after `lock`. Only members can attest that it is the first lock. */
function lockWarning(lock, last, { isAttested }) {
  if (lock === null) return {};
  const dates = last !== null && last <= lock.through ? "The period" : `The period up to ${lock.through}`;
  const closed = `${dates} was first closed ${isAttested ? "on" : "no later than"} ${dayOf(lock.timestamp)} (UTC).`;
  return { changed_after_lock: `${closed} Block ${lock.index} locked it, but it was reopened, and later entries changed it. An adjustment is a legitimate cause.` };
}

export { BookingOrder, bookingDate, isDay, lockWarning };
