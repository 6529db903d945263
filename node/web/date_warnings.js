// Finds the booking dates that make a valid proof misleading, like node/proofs/date_warnings.py. Each function returns its
// warnings as messages by code.

import { isoOf } from "./proof_basics.js";

const LATE_DAYS = 45n;
const LATE_US = LATE_DAYS * 86_400_000_000n;

const dayOf = (micros) => isoOf(micros).split("T")[0];

/** Return the lowest and the highest of some BigInt values. */
const rangeOf = (values) => values.reduce(([low, high], one) => [one < low ? one : low, one > high ? one : high], [values[0], values[0]]);

const larger = (one, other) => (one > other ? one : other);

/** Warn if a balance by booking date is outside the range of the recorded balances. `show` formats units with their currency. */
function balanceWarning(dated, recorded, show) {
  const [[low, high], [lowest, highest]] = [dated, recorded].map(rangeOf);
  if (low >= lowest && high <= highest) return {};
  const [shown, side, bound] = high > highest ? [high, "above", highest] : [low, "below", lowest];
  return { balance_never_held: `The account never had a balance of ${show(shown)}. That figure results only from booking dates. The recorded balance was never ${side} ${show(bound)}.` };
}

/** Warn if the highest held amount by booking date exceeds the highest recorded held amount. */
const heldWarning = (dated, recorded, show) => (dated <= recorded ? {} : {
  amount_never_reserved: `Holds never reserved ${show(dated)} at one time. That figure results only from booking dates. The recorded held amount was never above ${show(recorded)}.`,
});

const periodWarning = (day, last) => ((day ?? "") <= dayOf(last) ? {} : {
  future_period: `The period includes ${day}, but the proof's last block is from ${dayOf(last)} (UTC). The proof does not show what the account held on a later day.`,
});

/** Warn if a proof whose balance no entry supports is for a day before its last block. */
const fundsWarning = (day, last) => (day === null || day >= dayOf(last) ? {} : {
  funds_not_proved: `The proof does not show that the account had this balance on ${day}. The figure results from booking dates, and the proof lists no transfer. For a proof of funds, request a proof by recording time.`,
});

const transferWarning = (date, last) => ((date ?? "") <= dayOf(last) ? {} : {
  future_transfer: `A transfer is dated ${date}, but it was already recorded by ${dayOf(last)} (UTC). The sender chose that booking date.`,
});

/** Counts the entries that were recorded long after the dates on which they affect a period. */
class LateEntries {
  constructor({ from_date: first, to_date: last }, isBalanceOnly) {
    this.last = last ?? "~";
    this.first = isBalanceOnly ? this.last : first ?? "";
    this.count = this.latest = 0n;
  }

  /** Count an entry if it is late. `date` is null if the entry is not a transfer. */
  add(date, timestamp) {
    if (date === null || date > this.last || larger(date, this.first) >= dayOf(larger(timestamp - LATE_US, 0n))) return;
    this.count += 1n;
    this.latest = larger(this.latest, timestamp);
  }

  warning() {
    if (this.count === 0n) return {};
    const entries = this.count === 1n ? "1 entry was" : `${this.count} entries were`;
    return { recorded_late: `${entries} recorded more than ${LATE_DAYS} days after the booking date, as late as ${dayOf(this.latest)} (UTC). The sender chooses the booking date. Migrated or corrected books are a legitimate cause.` };
  }
}

/** Warn if one transfer's booking date is after its block, or long before its block. */
function decisionWarnings(date, timestamp) {
  const late = new LateEntries({}, false);
  late.add(date ?? null, timestamp);
  return { ...transferWarning(date, timestamp), ...late.warning() };
}

export { LateEntries, balanceWarning, dayOf, decisionWarnings, fundsWarning, heldWarning, larger, periodWarning, rangeOf, transferWarning };
