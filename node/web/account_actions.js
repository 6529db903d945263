// The actions on an account: freeze it, unfreeze it and change its limits. `actions.js` defines an action.

import { html } from "./html.js";
import { basisOf } from "./actions.js";
import { InputError, readAmount } from "./amount_input.js";
import { Note } from "./components.js";
import { accountPath } from "./history.js";
import { Money, isEqual, negate, signOf, sumOf } from "./money.js";
import { mayOmitFloor } from "./rights.js";

/** The name and the meaning of each freeze. */
export const FREEZES = new Map([
  ["debits", ["Debits frozen", "The account cannot pay, reserve or refund money. It can receive money, and its open holds can be captured or released."]],
  ["all", ["Frozen", "The account can neither pay nor receive money. Its open holds can be released, but not captured."]],
]);

/** From the weakest freeze to the strongest. */
const STOPS = [["none", "Nothing"], ["debits", "Debits only"], ["all", "Debits and credits"]];

const isBelow = (one, two) => signOf(sumOf([one, negate(two)])) < 0;
const update = ({ account }, changes) => ({ update: { account, ...changes } });

export const Limit = ({ amount, currency }) => (amount ? html`<${Money} amount=${amount} currency=${currency} />` : "none");

export const AccountTags = ({ account: { closed, frozen } }) => html`
  ${closed && html`<span class="tag">closed</span>`}${frozen && html`<span class="tag frozen">${FREEZES.get(frozen)[0].toLowerCase()}</span>`}`;

/** Return the actions that a token may take on an account that it can read. */
export function accountActions(account, access) {
  if (account.closed) return [];
  if (!access.may.includes("manage")) return access.may.includes("transfer") ? [limits(account, ["floor"], access)] : [];
  const level = STOPS.findIndex(([value]) => value === (account.frozen ?? "none"));
  return [freeze(account, "Freeze", STOPS.slice(level + 1)), freeze(account, "Unfreeze", STOPS.slice(0, level)), limits(account, ["floor", "ceiling"], access)].filter(Boolean);
}

const accountBasis = (account) => basisOf("account", accountPath(account.account), account, ["frozen", "floor", "ceiling", "closed"]);

const freeze = (account, label, choices) => choices.length > 0 && {
  label,
  basis: accountBasis(account),
  initial: { frozen: choices[0][0] },
  fields: ({ choice }) => html`<div>${choice("frozen", "Stop", choices)}
    <small class="soft">Currently stopped: ${new Map(STOPS).get(account.frozen ?? "none").toLowerCase()}.</small></div>`,
  plan({ frozen }) {
    if (!choices.some(([value]) => value === frozen)) throw new InputError("Select what to stop.");
    const side = frozen === "debits" ? ` the ${account.frozen ? "credits" : "debits"} of` : "";
    return {
      operation: update(account, { frozen }),
      summary: `${label}${side} ${account.account}`,
      signers: [],
      effect: () => html`<p>${FREEZES.get(frozen)?.[1] ?? "The account can pay and receive money again."}</p>`,
    };
  },
};

function limits(account, names, access) {
  const { currency, decimals, balance, available, frozen } = account;
  const shown = { floor: account.floor ?? "", ceiling: account.ceiling ?? "" };
  const unlessFrozen = (isStopped) => (isStopped ? " after it is unfrozen" : "");
  return {
    label: "Change limits",
    basis: accountBasis(account),
    initial: shown,
    fields: ({ field }) => html`
      ${field("floor", `Floor in ${currency} (the lowest available amount)`, { placeholder: "No floor" })}
      ${names.includes("ceiling") && field("ceiling", `Ceiling in ${currency} (the highest balance)`, { placeholder: "No ceiling" })}`,
    plan(values) {
      // Only edited fields are sent, so that the form does not undo a concurrent change of the other limit.
      const changes = names.filter((name) => values[name] !== shown[name])
        .map((name) => [name, values[name].trim() ? readAmount(values[name], decimals, `the ${name}`) : null])
        .filter(([name, amount]) => (amount && account[name] ? !isEqual(amount, account[name]) : amount !== account[name]));
      if (changes.length === 0) throw new InputError("Enter a new limit. An empty field removes the limit.");
      const { floor, ceiling } = Object.fromEntries(changes);
      const allowsDebt = floor === null || floor?.startsWith("-");
      if (allowsDebt && !mayOmitFloor(access)) throw new InputError("Your token can set only a floor of zero or more.");
      const lowersFloor = floor !== undefined && account.floor !== null && (floor === null || isBelow(floor, account.floor));
      const padded = (amount) => amount && sumOf([amount, balance, negate(balance)]);
      return {
        operation: update(account, Object.fromEntries(changes.map(([name, amount]) => [name, amount ?? "none"]))),
        summary: `Change the limits of ${account.account}`,
        signers: lowersFloor ? [account.account] : [],
        effect: () => html`
          ${changes.map(([name, amount]) => html`<p>The ${name} changes from <${Limit} amount=${account[name]} currency=${currency} /> to <b><${Limit} amount=${padded(amount)} currency=${currency} /></b>.</p>`)}
          ${frozen && html`<${Note} tone="warn"><b>${FREEZES.get(frozen)[0]}.</b> ${FREEZES.get(frozen)[1]}<//>`}
          ${floor === null && html`<${Note} tone="warn">Without a floor, the account can pay any amount${unlessFrozen(frozen)}.<//>`}
          ${floor && (isBelow(available, floor)
            ? html`<${Note} tone="warn">The available amount of <${Money} amount=${available} currency=${currency} /> is below this floor, so debits will be declined.<//>`
            : html`<p>This floor lets the account pay up to <${Money} amount=${sumOf([available, negate(floor)])} currency=${currency} />${unlessFrozen(frozen)}.</p>`)}
          ${ceiling && (isBelow(ceiling, balance)
            ? html`<${Note} tone="warn">The balance of <${Money} amount=${balance} currency=${currency} /> is above this ceiling, so credits and refunds will be declined.<//>`
            : html`<p>This ceiling lets the account receive up to <${Money} amount=${sumOf([ceiling, negate(balance)])} currency=${currency} />${unlessFrozen(frozen === "all")}.</p>`)}`,
      };
    },
  };
}
