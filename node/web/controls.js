// How an operation relates to the controls of its accounts: the keys that signed it, and what an update changed.
//
// An account can change several times within one block, so this module reads the block's decisions. That needs a token without a scope.

import { html } from "./html.js";
import { fetchJson } from "./api.js";
import { Code, ErrorNote, useQuery } from "./components.js";
import { RESULT, decode, decodeOperation } from "./decision_parts.js";
import { accountPath } from "./history.js";
import { fromMinorUnits, showAmount } from "./money.js";
import { Reader } from "./msgpack.js";
import { fromBase64, toHex } from "./proof_basics.js";
import { day } from "./format.js";

const SALT_BYTES = 16;
const FIRST_STRING_MARK = 0xa0;
/** The depth at which `Reader` accepts nested binary values. */
const FIELDS = -8;
const ACCOUNT_STATE = "1";
const CONTROLS = { frozen: "Freeze", floor: "Floor", ceiling: "Ceiling", closed: "Closed", threshold: "Required signatures" };

/** The last block that was read, because the rows of a page often share it. */
let lastBlock = {};

/** Return a function that returns the decision at a position of a block, or undefined if that position has none. */
function readDecisions(index) {
  if (lastBlock.index !== index) {
    const loading = fetchJson(`api/v1/ledger/blocks/${index}`).then(({ transaction_count: count, stored_decisions: stored }) => {
      const decoded = {};
      const first = count - stored.length; // the plain records come first
      return (position) => (position < first ? undefined : (decoded[position] ??= decodeDecision(stored[position - first])));
    });
    loading.catch(() => (lastBlock = {}));
    lastBlock = { index, loading };
  }
  return lastBlock.loading;
}

/** Return a stored decision's operation, and the state in which it left each changed account. */
function decodeDecision(text) {
  const [, , parts] = new Reader("decision", fromBase64(text)).value(FIELDS);
  const [request, ...rest] = parts.map((part) => part.subarray(SALT_BYTES));
  const results = rest.filter((part) => part[0] < FIRST_STRING_MARK).map((part) => decode("result", part, RESULT));
  return { operation: decodeOperation("operation", request), accounts: results.filter(({ type }) => type === ACCOUNT_STATE).map(accountOf) };
}

/** Convert a stored state to the fields of an account in the HTTP API. */
function accountOf({ name, currency, decimals, version, floor, closed, signers, controls }) {
  const amount = (units = null) => (units === null ? null : fromMinorUnits(String(units), Number(decimals)));
  return {
    account: name, currency, version: Number(version), closed, floor: amount(floor), ceiling: amount(controls?.ceiling), frozen: controls?.frozen ?? null,
    keys: signers?.keys.map(toHex) ?? [], threshold: Number(signers?.threshold ?? 0),
  };
}

/** Return an account as it was just before a position. */
async function accountBefore(name, index, position) {
  const decisionAt = await readDecisions(index);
  for (let at = position - 1; decisionAt(at); at -= 1) {
    const found = decisionAt(at).accounts.find(({ account }) => account === name);
    if (found) return found;
  }
  return fetchJson(accountPath(name), { query: { at_index: index - 1, consistency: "local" } });
}

/** Return the signers of an accepted transfer that none of its accounts listed at that time. */
async function unlistedKeys({ index, position, signers, postings, requested }) {
  const accounts = [...(await readDecisions(index))(position).accounts];
  const unlisted = () => signers.filter((key) => !accounts.some(({ keys }) => keys.includes(key)));
  // A hold's payee and a source that gave nothing have no state in the decision.
  for (const name of [...postings.map(({ account }) => account), ...(requested ? [...requested.sources, requested.to] : [])]) {
    if (unlisted().length > 0 && !accounts.some(({ account }) => account === name)) {
      try {
        accounts.push(await accountBefore(name, index, position));
      } catch (problem) {
        if (problem.status !== 404) throw problem; // a posting of zero can name any account
      }
    }
  }
  return unlisted();
}

/** The keys that signed a transfer. A key is no approval unless one of the accounts lists it. */
export function Signers({ transfer, access }) {
  const isChecked = access.users.length === 0 && !transfer.reason;
  const { data, problem, retry } = useQuery(`unlisted keys ${transfer.id}`, async () => (isChecked ? unlistedKeys(transfer) : []));
  return html`
    ${transfer.signers.map((key) => html`<p key=${key}><${Code} text=${key} what="the key" isWhole />
      ${data?.includes(key) && html` <span class="tag declined">not a key of these accounts</span>`}</p>`)}
    ${!(isChecked && data) && html`<p class="soft">Any key can sign. These keys have not been compared with the keys of the accounts.</p>`}
    ${problem && html`<${ErrorNote} problem=${problem} retry=${retry} />`}`;
}

/** Describe what an accepted update or period lock has changed, in one line for each field. */
async function readChanges(index, position) {
  const { operation: { terms }, accounts: [after] } = (await readDecisions(index))(position);
  if (terms.type === "lock_period") return [terms.through ? `Set to ${day(terms.through)}` : "Lifted"];
  if (!after) return ["Nothing changed"];
  const before = await accountBefore(after.account, index, position);
  const show = (field, value) => {
    if (field === "closed") return value ? "yes" : "no";
    return value !== null && ["floor", "ceiling"].includes(field) ? showAmount(value, after.currency) : (value ?? "none");
  };
  const onlyIn = (first, second) => first.keys.filter((key) => !second.keys.includes(key));
  return [
    ...Object.entries(CONTROLS).filter(([field]) => before[field] !== after[field])
      .map(([field, title]) => `${title}: ${show(field, before[field])} → ${show(field, after[field])}`),
    ...onlyIn(after, before).map((key) => `Key added: ${key}`),
    ...onlyIn(before, after).map((key) => `Key removed: ${key}`),
    ...(terms.options?.sets_metadata ? ["Metadata replaced"] : []),
  ];
}

export function Changes({ index, position }) {
  const { data, problem } = useQuery(`changes ${index} ${position}`, () => readChanges(index, position));
  if (problem) return html`<small class="change">The details could not be loaded.</small>`;
  return data?.map((line) => html`<small class="change" key=${line}>${line}</small>`);
}
