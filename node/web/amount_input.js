// Reads a typed amount with a decimal point or a decimal comma, and rejects text that has two readings.

const MAX_DECIMALS = 18;
/** Each form captures the whole part and the fraction. A single group, as in "1,250", matches the first form. */
const FORMS = [
  /^(\d{1,38})(?:[.,](\d+))?$/,
  /^([1-9]\d{0,2}(?:,\d{3}){1,12})(?:\.(\d+))?$/,
  /^([1-9]\d{0,2}(?:\.\d{3}){1,12})(?:,(\d+))?$/,
  /^([1-9]\d{0,2}(?:[\s'\u2019]\d{3}){1,12})(?:[.,](\d+))?$/,
];
const AMBIGUOUS = /^[1-9]\d{0,2}[.,]\d{3}$/;
const WITH_CURRENCY = /^[+\u2212-]?(?:\p{Sc}\s*|([A-Z]{3})\s+)?(\d.*?)\s*(?:\p{Sc}|([A-Za-z]{3}))?$/u;

/** A form's values are incomplete or invalid. */
export class InputError extends Error {}

/** Return each `{amount, currency}` that a search text can mean, without its sign. "1,250" has two readings. */
export function amountsIn(text) {
  const [, before, digits = "", after] = WITH_CURRENCY.exec(text) ?? [];
  const currency = (before ?? after ?? "").toUpperCase();
  return FORMS.map((form) => form.exec(digits)).filter((found) => found && (found[2] ?? "").length <= MAX_DECIMALS)
    .map(([, whole, fraction]) => ({ amount: `${BigInt(whole.replace(/\D/g, ""))}${fraction ? `.${fraction}` : ""}`, currency }));
}

/** Return a typed amount as the API expects it. Throws InputError. */
export function readAmount(text, decimals = MAX_DECIMALS, noun = "the amount") {
  const [, sign, digits] = /^([+-]?)(.*)$/s.exec(text.trim().replace("\u2212", "-"));
  const [, whole, fraction = ""] = FORMS.map((form) => form.exec(digits)).find(Boolean) ?? [];
  // The explorer itself shows an amount with three decimals as "1.250".
  if (AMBIGUOUS.test(digits) && !(decimals === 3 && digits.includes("."))) {
    const short = fraction.replace(/0+$/, "");
    const small = short ? `${whole}.${short}${short.length === 3 && decimals > 3 ? "0" : ""}` : whole;
    throw new InputError(`“${sign}${digits}” is ambiguous. Enter ${sign}${whole}${fraction}${short.length <= decimals ? ` or ${sign}${small}` : " if the separator marks thousands"}.`);
  }
  if (!whole || fraction.length > decimals) throw new InputError(`Enter ${noun} as a ${decimals ? `number with at most ${decimals} decimals` : "whole number"}.`);
  return `${sign.replace("+", "")}${whole.replace(/\D/g, "")}${fraction && `.${fraction}`}`;
}
