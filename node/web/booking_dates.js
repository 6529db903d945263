// Computes a statement by booking date from an account's whole, verified history, like node/proofs/booking_dates.py.

import { fail } from "./proof_basics.js";
import { dayOf, larger, rangeOf } from "./date_warnings.js";

const LAST_DAY = "9999-99-99";

const isDay = (text) => typeof text === "string" && /^[0-9]{4}-[0-9]{2}-[0-9]{2}$/.test(text);
const atLeastZero = (units) => (units < 0n ? 0n : units);

/** Return the booking date of a disclosed transfer or follow-up, and otherwise null. */
const bookingDate = ({ operation, timestamp }) => (operation && "date" in operation.terms ? operation.terms.date ?? dayOf(timestamp) : null);

/** Collects the entries of a period, and sums the entries that are booked before it. */
class BookingOrder {
  constructor({ from_date: first, to_date: last }, isBalanceOnly) {
    this.first = isBalanceOnly ? "~" : first ?? "";
    this.last = last ?? LAST_DAY;
    this.recordedHeld = this.recordedClosing = this.highestHeld = this.openingBalance = 0n;
    this.openingHolds = new Map();
    this.within = [];
    this.recordedRange = [0n, 0n];
    /** The place of the newest entry that is booked in or before the period. */
    this.lastPlace = { index: 0n, position: 0n };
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
    this.lastPlace = entry;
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

  /** Return true if the lock covers the period, and no later entry has changed the period. */
  isLockedBy(lock) {
    const { index, position } = this.lastPlace;
    return lock !== null && this.last <= lock.through && (index < lock.index || (index === lock.index && position < lock.position));
  }
}

export { BookingOrder, bookingDate, isDay };
