// Adds decimal strings exactly. A JavaScript number would round them.
import type { CurrencySum } from "./generated.js";

/** Returns one sum for each currency, sorted by currency. A sum has as many decimals as its most precise part. */
export function sumByCurrency(parts: CurrencySum[]): CurrencySum[] {
  const sums = new Map<string, string>();
  for (const { currency, balance } of parts) sums.set(currency, add(sums.get(currency) ?? "0", balance));
  return [...sums].map(([currency, balance]) => ({ currency, balance })).sort((one, two) => (one.currency < two.currency ? -1 : 1));
}

function add(...amounts: string[]): string {
  const parts = amounts.map((amount) => amount.split("."));
  const decimals = Math.max(...parts.map(([, fraction = ""]) => fraction.length));
  const units = parts.reduce((sum, [whole, fraction = ""]) => sum + BigInt(whole + fraction.padEnd(decimals, "0")), 0n);
  const digits = String(units < 0n ? -units : units).padStart(decimals + 1, "0");
  return (units < 0n ? "-" : "") + (decimals ? `${digits.slice(0, -decimals)}.${digits.slice(-decimals)}` : digits);
}
