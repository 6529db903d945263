// Mistakes that must not compile. This file never runs.
import { type DeclinedError, type Ledger, type Transfer, verifyWebhook } from "bitnexus-ledger-client";

export async function mistakes(ledger: Ledger, transfer: Transfer, decline: DeclinedError) {
  const route = { from: "ada", to: "shop", currency: "EUR" };
  // @ts-expect-error: a misspelled status
  console.log(transfer.status === "decline");
  // @ts-expect-error: a misspelled reason
  console.log(decline.reason === "insufficient_fund");
  // @ts-expect-error: a misspelled status in a batch
  console.log((await ledger.batch([]))[0].status === "decline");
  // @ts-expect-error: a numeric amount
  await ledger.transfer({ ...route, amount: 19.99 });
  // @ts-expect-error: no amount
  await ledger.transfer(route);
  // @ts-expect-error: an unknown field
  await ledger.transfer({ ...route, amount: "1", hold: 60 });
  // @ts-expect-error: null would be an unlimited overdraft
  await ledger.openAccount({ account: "ada", currency: "EUR", floor: null });
  // @ts-expect-error: null would refund everything
  await ledger.reverse({ original: "order-1", amount: null });

  const event = verifyWebhook("", new Headers(), "");
  // @ts-expect-error: a truncated webhook has no postings
  if (event.type === "transfer.posted") console.log(event.data.postings);
  if (!event.truncated && event.type === "transfer.posted") console.log(event.data.postings);
}
