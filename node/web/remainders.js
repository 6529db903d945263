// Computes the sides of a transfer, its totals and the parts of its remainder (docs/concepts/payments.md), as exact decimals.

import { byCurrency, fromMinorUnits, negate, netPostings, showAmount, signOf, sumOf } from "./money.js";

const placesOf = (decimal) => decimal.split(".")[1]?.length ?? 0;
const sum = (units) => units.reduce((one, two) => one + two, 0n);

/** The net postings that debit (`sign` is -1) or credit (1) an account. */
export const sideOf = (postings, sign) => netPostings(postings).filter(({ amount }) => signOf(amount) === sign);

/** The sum of the net credits in each currency, as `{amount, currency}`. */
export const totalsOf = (postings) => byCurrency(sideOf(postings, 1)).map(([currency, credits]) => ({ amount: sumOf(credits.map(({ amount }) => amount)), currency }));

export const negated = (postings) => postings.map((posting) => ({ ...posting, amount: negate(posting.amount) }));

/** The accounts that a transfer debits (-1) or credits (1). They include each listed source, even if it gave nothing. */
export function partiesOf({ postings, requested }, sign) {
  if (requested) return sign < 0 ? requested.sources : [requested.to];
  return sideOf(postings, sign).map(({ account }) => account);
}

/** The net postings that have been refunded of a posted transfer or a capture. */
export function refundedOf({ kind, reason, postings, remaining }) {
  if (reason || !remaining || !["transfer", "capture"].includes(kind)) return [];
  return netPostings([...postings, ...negated(remaining)]).filter(({ amount }) => signOf(amount) !== 0);
}

/** Pad an amount to the usual decimals of its currency. The amounts of a request have no trailing zeros. */
export const padded = (amount, currency) => ({ amount: sumOf([amount, showAmount("0", currency)]), currency });

/** The fewest decimals among the amounts of some postings. */
export const decimalsIn = (postings) => Math.min(...postings.map(({ amount }) => placesOf(amount)));

/** Share a positive `amount` among credits in proportion. The units that rounding leaves go to the largest remainders, as in `bitnexus.split`. */
export function shareAmong(credits, amount) {
  const [places, finest] = [decimalsIn(credits), Math.max(...credits.map((credit) => placesOf(credit.amount)))];
  const [units, weights] = [toUnits(amount, places), credits.map((credit) => toUnits(credit.amount, finest))];
  const total = sum(weights);
  const shares = weights.map((weight) => ({ units: (units * weight) / total, rest: (units * weight) % total }));
  const left = Number(units - sum(shares.map((share) => share.units)));
  for (const share of [...shares].sort((one, two) => Number(two.rest - one.rest)).slice(0, left)) share.units += 1n;
  return credits.map(({ account, currency }, place) => ({ account, amount: fromMinorUnits(String(shares[place].units), places), currency }))
    .filter((credit) => signOf(credit.amount) > 0);
}

/**
 * Return the part of a remainder in one currency that is worth `amount`, with the signs of the remainder.
 *
 * The payees share it in proportion. The payers are taken in order, or in reverse order unless `isForward` is set.
 */
export function partOf(remaining, amount, isForward) {
  const payers = sideOf(remaining, -1);
  const debits = [];
  let needed = amount;
  for (const { account, amount: most, currency } of isForward ? payers : payers.reverse()) {
    const taken = signOf(sumOf([needed, most])) > 0 ? most : negate(needed);
    if (signOf(taken) !== 0) debits.push({ account, amount: sumOf([taken, most, negate(most)]), currency });
    needed = sumOf([needed, taken]);
  }
  return [...debits, ...shareAmong(sideOf(remaining, 1), amount)];
}

function toUnits(decimal, places) {
  const [whole, fraction = ""] = decimal.split(".");
  return BigInt(whole + fraction.padEnd(places, "0"));
}
