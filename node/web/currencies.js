// The usual number of decimal places of a currency.

/** The ISO 4217 currencies that do not have two decimals. `Intl` differs from the standard, for example for IQD. */
const CODES_BY_DECIMALS = [
  [0, /^(BIF|CLP|DJF|GNF|ISK|JPY|KMF|KRW|PYG|RWF|UGX|UYI|VND|VUV|XAF|XOF|XPF)$/i],
  [3, /^(BHD|IQD|JOD|KWD|LYD|OMR|TND)$/i],
  [4, /^(CLF|UYW)$/i],
];

export function decimalsOf(currency) {
  return CODES_BY_DECIMALS.find(([, codes]) => codes.test(currency))?.[0] ?? 2;
}

/** Append zeros to a decimal until it has `places` decimal places. By default, only a code of three capital letters has any. */
export function padAmount(decimal, currency, places = /^[A-Z]{3}$/.test(currency) ? decimalsOf(currency) : 0) {
  const [whole, fraction = ""] = decimal.split(".");
  const digits = fraction.padEnd(places, "0");
  return digits ? `${whole}.${digits}` : whole;
}
