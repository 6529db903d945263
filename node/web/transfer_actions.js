// The actions on a transfer: refund a payment, and capture, increase or release a hold. `actions.js` defines an action.

import { html } from "./html.js";
import { basisOf } from "./actions.js";
import { InputError, readAmount } from "./amount_input.js";
import { AccountLink, Facts, Note } from "./components.js";
import { transferPath } from "./history.js";
import { Money, negate, netPostings, showAmount, signOf, sumOf } from "./money.js";
import { decimalsIn, negated, padded, partOf, partiesOf, shareAmong, sideOf, totalsOf } from "./remainders.js";
import { isInScope, mayForce, mayPay } from "./rights.js";
import { Totals } from "./transfers.js";
import { day, zonedMoment } from "./format.js";

const DEADLINES = [["3600", "In 1 hour"], ["86400", "In 1 day"], ["604800", "In 7 days"], ["2592000", "In 30 days"], ["31536000", "In 365 days"]];

const totalText = (postings) => totalsOf(postings).map(({ amount, currency }) => `${showAmount(amount, "")} ${currency}`).join(" and ");
const allParties = (transfer) => [...partiesOf(transfer, -1), ...partiesOf(transfer, 1)];
const memoOf = ({ memo }) => memo.trim() || undefined;
const restText = (rest, isExact) => (rest.length > 0
  ? html`<${Totals} of=${rest} /> stays on hold.`
  : `The hold ends${isExact ? ", unless it is increased before you confirm. An increase stays on hold" : ""}.`);
const memoField = ({ field }) => field("memo", "Memo (optional)");
const restField = ({ choice }) => choice("rest", "The rest", [["release", "Release it and end the hold"], ["keep", "Keep it on hold"]]);
const forceNote = (kind) => html`<${Note} tone="warn">This ignores ${overridesOf(kind)}, and is recorded as forced. Use it only for money that has already moved.<//>`;

/** Return what a forced operation of a kind ignores. */
export const overridesOf = (kind) => (kind === "capture" ? "floors, ceilings, freezes, and the state and the amount of the hold" : "floors, ceilings and freezes");

/** Return the actions that a token may take on a transfer in its current state. */
export function transferActions(transfer, access, cluster) {
  if (!mayPay(access) || !transfer.remaining || transfer.reason) return [];
  const covers = (sign) => partiesOf(transfer, sign).every((name) => isInScope(access, name));
  const mayEnd = covers(1) && transfer.remaining.length > 0;
  const isExact = cluster?.chain_format >= 3;
  const basis = basisOf(transfer.kind === "hold" ? "hold" : "payment", transferPath(transfer.id), transfer, ["status", "remaining", "expires_at", "ended_by"]);
  const isForceOffered = mayForce(access) && cluster?.chain_format >= 5;
  const isOpen = transfer.status === "held";
  const actions = transfer.kind === "hold"
    ? [
      isOpen && mayEnd && capture(transfer, isExact),
      isOpen && covers(-1) && increase(transfer),
      isOpen && mayEnd && release(transfer, isExact),
      isForceOffered && covers(-1) && covers(1) && forcedCapture(transfer),
    ]
    : [mayEnd && refund(transfer, isExact), mayEnd && isForceOffered && forcedRefund(transfer)];
  return actions.filter(Boolean).map((action) => ({ ...action, basis }));
}

/** The action that previews the request of the form for a new transfer. */
export const newTransfer = (request) => ({
  label: "Review the transfer",
  fields: () => html`<${Facts} rows=${[
    ["Booking date", request.date ? day(request.date) : "Today in UTC"],
    ["Memo", request.memo && html`<bdi>${request.memo}</bdi>`],
    ["Reference", request.reference && html`<bdi>${request.reference}</bdi>`],
  ]} />`,
  plan: () => ({
    operation: { transfer: request },
    summary: `${request.hold_s ? "Hold" : "Transfer"} ${showAmount(request.amount, request.currency)} ${request.currency}`,
    signers: [],
    effect: ({ postings }) => (request.hold_s
      ? html`<${Changes} title="Available" postings=${sideOf(postings, -1).map((one) => ({ ...one, balance: null }))} />
        <p>No balance changes. The money is on hold for <bdi>${request.to}</bdi> until ${zonedMoment(deadlineAfter(request.hold_s))}.</p>`
      : html`<${Changes} postings=${postings} />`),
  }),
});

const refund = (payment, isExact) => ({
  label: "Refund",
  isMain: true,
  initial: initialPart(payment),
  fields: (form) => html`${amountField(payment, form, "can be refunded")}${memoField(form)}`,
  plan(values) {
    const { part, rest, terms } = readPart(payment, values, { isExact, isOpposite: true });
    return {
      operation: { reverse: terms },
      summary: `Refund ${totalText(part)}`,
      signers: sideOf(part, 1).map(({ account }) => account),
      effect: ({ postings }) => html`<${Changes} postings=${postings} />
        <p>${rest.length ? html`Afterwards, <${Totals} of=${rest} /> can still be refunded.` : "Afterwards, the payment is refunded in full."}</p>`,
    };
  },
});

const capture = (hold, isExact) => ({
  label: "Capture",
  isMain: true,
  initial: { ...initialPart(hold), rest: "release" },
  fields: (form) => html`${amountField(hold, form, "is on hold")}
    ${isDivisible(hold) && restField(form)}${memoField(form)}`,
  plan(values) {
    // Even a capture of the whole amount can leave a rest, because another client can increase the hold.
    const keepsRest = values.rest === "keep";
    const { part, rest, terms } = readPart(hold, values, { isExact: isExact || keepsRest, isForward: true });
    return {
      operation: { capture: { ...terms, final: !keepsRest } },
      summary: `Capture ${totalText(part)}`,
      signers: signersOfPart(hold, rest),
      effect: ({ postings }) => html`<${Changes} postings=${postings} />
        <p>${captureText(rest, keepsRest)}</p>`,
    };
  },
});

function forcedRefund(payment) {
  const { initial, fields, plan } = refund(payment, true);
  return {
    label: "Forced refund",
    initial,
    fields: (form) => html`${forceNote("reverse")}${fields(form)}`,
    plan(values) {
      const { operation, summary, ...preview } = plan(values);
      return { ...preview, operation: { reverse: { ...operation.reverse, force: true } }, summary: `${summary} by force` };
    },
  };
}

/** A capture of any amount, even after the hold has ended. A hold in several currencies is captured as a whole. */
function forcedCapture(hold) {
  const isReserved = hold.remaining.length > 0;
  const model = netPostings(isReserved ? hold.remaining : hold.postings).filter(({ amount }) => signOf(amount) !== 0);
  const takesAmount = totalsOf(model).length <= 1;
  const currency = hold.requested?.currency ?? (model[0] ?? hold.postings[0]).currency;
  const reserved = totalsOf(hold.remaining)[0]?.amount ?? "0";
  const payers = partiesOf(hold, -1);
  const termsOf = (amount) => {
    if (takesAmount && partiesOf(hold, 1).length <= 1) return { amount };
    const part = takesAmount ? scaledPart(model, amount, payers.at(-1)) : model;
    return { postings: part.map((posting) => ({ account: posting.account, amount: posting.amount, currency: posting.currency })) };
  };
  return {
    label: "Forced capture",
    initial: { amount: isReserved ? reserved : "", rest: "release", memo: "" },
    fields: (form) => html`${forceNote("capture")}
      <div>${takesAmount && form.field("amount", `Amount in ${currency}`, { inputmode: "decimal" })}
        <small class="soft">${isReserved ? html`<${Totals} of=${totalsOf(hold.remaining)} />` : "Nothing"} is on hold.
          ${sideOf(model, 1).length > 1 && takesAmount && " The payees share the amount in proportion."}</small></div>
      ${isReserved && takesAmount && restField(form)}${memoField(form)}`,
    plan(values) {
      const amount = takesAmount ? readPositive(values.amount, model.length > 0 ? decimalsIn(model) : undefined) : reserved;
      const left = sumOf([reserved, negate(amount)]);
      const rest = signOf(left) > 0 ? [{ amount: left, currency }] : [];
      const isAbove = !isReserved || signOf(left) < 0;
      const keepsRest = values.rest === "keep";
      const total = takesAmount ? [padded(amount, currency)] : model;
      const excess = isReserved ? [{ amount: negate(left), currency }] : totalsOf(total);
      return {
        operation: { capture: { original: hold.id, ...termsOf(amount), final: !keepsRest, force: true, memo: memoOf(values) } },
        summary: `Capture ${totalText(total)} by force`,
        signers: isAbove ? payers : signersOfPart(hold, rest),
        effect: ({ postings }) => html`<${Changes} postings=${postings} />
          <p>${isAbove ? html`<${Totals} of=${excess} /> is debited without a reservation.` : captureText(rest, keepsRest)}</p>`,
      };
    },
  };
}

/** Return postings that are worth `amount`, in the proportions of `model`. `lastPayer` gives what exceeds the model. */
function scaledPart(model, amount, lastPayer) {
  const [{ amount: total, currency }] = totalsOf(model);
  const excess = sumOf([amount, negate(total)]);
  if (signOf(excess) < 0) return partOf(model, amount, true);
  return netPostings([...model, { account: lastPayer, amount: negate(excess), currency }, ...shareAmong(sideOf(model, 1), excess)]);
}

const captureText = (rest, keepsRest) => (keepsRest ? restText(rest, true) : html`The hold ends${rest.length > 0 && html`, and <${Totals} of=${rest} /> is released`}.`);

const release = (hold, isExact) => ({
  label: "Release",
  initial: initialPart(hold),
  fields: (form) => html`${amountField(hold, form, "is on hold")}${memoField(form)}`,
  plan(values) {
    const { part, rest, terms } = readPart(hold, values, { isExact });
    return {
      operation: { void: terms },
      summary: `Release ${totalText(part)}`,
      signers: signersOfPart(hold, rest),
      effect: () => html`<${Changes} title="Available" postings=${negated(sideOf(part, -1))} />
        <p>No balance changes. ${restText(rest, isExact)}</p>`,
    };
  },
});

function increase(hold) {
  const payers = partiesOf(hold, -1);
  const currency = hold.requested?.currency ?? hold.postings[0].currency;
  const takesAmount = hold.postings.every((posting) => posting.currency === currency);
  const addedBy = ({ amount: text, payer }) => {
    const credits = sideOf(hold.remaining, 1);
    const amount = readPositive(text, credits.length ? decimalsIn(hold.remaining) : undefined);
    return [{ account: payer, amount: negate(amount), currency }, ...(credits.length ? shareAmong(credits, amount) : [{ account: hold.requested.to, amount, currency }])];
  };
  const deadlines = [["", `Unchanged: ${zonedMoment(hold.expires_at)}`], ...DEADLINES.filter(([seconds]) => deadlineAfter(seconds) > Date.parse(hold.expires_at))];
  return {
    label: "Increase",
    initial: { amount: "", payer: payers.at(-1), deadline: "", memo: "" },
    fields: (form) => html`
      ${takesAmount && form.field("amount", `Additional amount in ${currency}`, { inputmode: "decimal" })}
      ${takesAmount && payers.length > 1 && form.choice("payer", "Reserve it in", payers.map((name) => [name, name]))}
      ${form.choice("deadline", "Expires", deadlines)}
      ${memoField(form)}`,
    plan(values) {
      if (!deadlines.some(([seconds]) => seconds === values.deadline)) throw new InputError("Select when the hold expires.");
      const added = values.amount.trim() ? addedBy(values) : [];
      if (added.length === 0 && !values.deadline) throw new InputError(takesAmount ? "Enter an amount, or select a later expiry." : "Select a later expiry.");
      return {
        operation: { increase: { original: hold.id, postings: added.length ? added : undefined, hold_s: Number(values.deadline) || undefined, memo: memoOf(values) } },
        summary: added.length ? `Increase by ${totalText(added)}` : "Extend the hold",
        signers: payers,
        effect: ({ postings }) => html`${added.length > 0 && html`<${Changes} title="Available" postings=${sideOf(postings, -1).map((one) => ({ ...one, balance: null }))} />`}
          <p>No balance changes. Afterwards, <${Totals} of=${totalsOf([...hold.remaining, ...postings])} /> is on hold
            until ${zonedMoment(values.deadline ? deadlineAfter(values.deadline) : hold.expires_at)}.</p>`,
      };
    },
  };
}

const deadlineAfter = (seconds) => Date.now() + 1000 * Number(seconds);
const isDivisible = ({ remaining }) => totalsOf(remaining).length === 1;
const initialPart = ({ remaining }) => ({ amount: totalsOf(remaining)[0].amount, memo: "" });
const signersOfPart = (hold, rest) => (rest.length > 0 && allParties(hold).length > 2 ? partiesOf(hold, -1) : []);

function amountField(transfer, { field }, state) {
  const totals = totalsOf(transfer.remaining);
  return html`<div>${isDivisible(transfer) && field("amount", `Amount in ${totals[0].currency}`, { inputmode: "decimal" })}
    <small class="soft"><${Totals} of=${totals} /> ${state}.${isDivisible(transfer) && sideOf(transfer.remaining, 1).length > 1 && " A smaller amount is shared among the payees in proportion."}</small></div>`;
}

function readPositive(text, decimals) {
  const amount = readAmount(text, decimals);
  if (signOf(amount) <= 0) throw new InputError("Enter an amount above zero.");
  return amount;
}

/**
 * Return the `part` of a remainder that a form selects, the totals of the `rest`, and the `terms` of the follow-up.
 *
 * With `isExact`, the terms also list a whole remainder, so that a concurrent change cannot alter the amount that was confirmed.
 */
function readPart(transfer, values, { isExact, isForward = false, isOpposite = false }) {
  const { id, remaining } = transfer;
  const [{ amount: total, currency }] = totalsOf(remaining);
  const isWhole = !isDivisible(transfer) || values.amount === total;
  const amount = isWhole ? total : readPositive(values.amount, decimalsIn(remaining));
  const left = sumOf([total, negate(amount)]);
  if (signOf(left) < 0) throw new InputError(`Enter at most ${totalText(remaining)}.`);
  const rest = signOf(left) > 0 ? [{ amount: left, currency }] : [];
  const part = (rest.length ? partOf(remaining, amount, isForward) : remaining).map((one) => ({ account: one.account, amount: one.amount, currency: one.currency }));
  // Chain format 2 accepts an amount in the capture of a hold with two accounts, but no postings.
  const stated = allParties(transfer).length === 2 ? { amount } : { postings: isOpposite ? negated(part) : part };
  return { part, rest, terms: { original: id, memo: memoOf(values), ...((isExact || rest.length > 0) && stated) } };
}

/** The change of each account, and its balance afterwards if the token may read it. */
const Changes = ({ postings, title = "Change" }) => html`
  <table class="changes">
    <thead><tr><th scope="col">Account</th><th scope="col" class="n">${title}</th></tr></thead>
    <tbody>${postings.map(({ account, amount, currency, balance }) => html`<tr><td><${AccountLink} account=${account} /></td>
      <td class="n"><b><${Money} amount=${amount} currency=${currency} isChange /></b>${balance && html`<small>New balance <${Money} amount=${balance} /></small>`}</td></tr>`)}</tbody>
  </table>`;
