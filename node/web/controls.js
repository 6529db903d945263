// What an update or a period lock has changed.
//
// An account can change several times within one block, so its former state comes from the block's decisions. A token with a scope
// cannot read blocks, so it compares the account before and after the block. A block can have megabytes, so it is read only on request.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { fetchJson, writeJson } from "./api.js";
import { ErrorNote } from "./components.js";
import { useQuery } from "./query.js";
import { RESULT, decode, decodeOperation } from "./decision_parts.js";
import { accountPath } from "./history.js";
import { fromMinorUnits, showAmount } from "./money.js";
import { Reader, toPlain } from "./msgpack.js";
import { fromBase64, toHex } from "./proof_basics.js";
import { mayReadAll } from "./rights.js";
import { day, number } from "./format.js";

const BLOCK_TIMEOUT_MS = 60_000;
const SALT_BYTES = 16;
const FIRST_STRING_MARK = 0xa0;
/** The depth at which `Reader` accepts nested binary values. */
const FIELDS = -8;
const ACCOUNT_STATE = "1";
const CONTROLS = { frozen: "Freeze", floor: "Floor", ceiling: "Ceiling", closed: "Closed", threshold: "Required signatures" };
const UNOPENED = { frozen: null, floor: null, ceiling: null, closed: false, threshold: 0, keys: [], metadata: null };

export function Changes(props) {
  const [isOpen, setIsOpen] = useState(false);
  if (isOpen) return html`<${ChangeList} ...${props} />`;
  return html`<div><small><button type="button" class="link" onClick=${() => setIsOpen(true)}>Show changes</button></small></div>`;
}

function ChangeList({ account, index, position, access }) {
  const { data, problem, retry } = useQuery(`changes ${index} ${position}`, () => (mayReadAll(access) ? readChanges(index, position) : readBlockChanges(account, index)));
  if (problem) return html`<${ErrorNote} problem=${problem} retry=${retry} />`;
  return data?.map((line) => html`<small class="change" key=${line}>${line}</small>`) ?? html`<small class="change" role="status">Loading…</small>`;
}

/** Return a function that returns the decision at a position of a block, or undefined if that position has none. */
async function readDecisions(index) {
  const { transaction_count: count, stored_decisions: stored } = await fetchJson(`api/v1/ledger/blocks/${index}`, { timeoutMs: BLOCK_TIMEOUT_MS });
  const first = count - stored.length; // the plain records come first
  return (position) => {
    if (position < first) return undefined;
    const [, , parts] = new Reader("decision", fromBase64(stored[position - first])).value(FIELDS);
    return decodeParts(parts);
  };
}

/** Return the operation in a decision's salted parts, and the state in which it left each changed account. */
export function decodeParts(parts) {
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
async function accountBefore(name, decisionAt, index, position) {
  for (let at = position - 1, decision = decisionAt(at); decision; at -= 1, decision = decisionAt(at)) {
    const found = decision.accounts.find(({ account }) => account === name);
    if (found) return found;
  }
  return readAccount(name, index - 1);
}

/** Return an account's metadata as it was just before a position. A decision has the metadata only if it opened the account or set them. */
async function metadataBefore(name, decisionAt, index, position) {
  for (let at = position - 1, decision = decisionAt(at); decision; at -= 1, decision = decisionAt(at)) {
    const { operation: { terms, payload }, accounts } = decision;
    const isSet = terms.options?.sets_metadata || terms.type === "open";
    if (isSet && accounts.some(({ account }) => account === name)) return toPlain(payload);
  }
  return (await readAccount(name, index - 1)).metadata;
}

const readAccount = (name, index) => fetchJson(accountPath(name), { query: { at_index: index, consistency: "local" } });

/** Describe each key whose value differs. Values are written as JSON, so that 17 differs from "17". */
function metadataChanges(before, after) {
  const [old, now] = [before, after].map((metadata) => new Map(Object.entries(metadata ?? {}).map(([key, value]) => [key, writeJson(value, 0)])));
  return [...new Set([...old.keys(), ...now.keys()])].filter((key) => old.get(key) !== now.get(key))
    .map((key) => `Metadata ${key}: ${old.get(key) ?? "none"} → ${now.get(key) ?? "none"}`);
}

/** Describe what an accepted update or period lock has changed, in one line for each field. */
async function readChanges(index, position) {
  const decisionAt = await readDecisions(index);
  const { operation: { terms, payload }, accounts: [after] } = decisionAt(position);
  if (terms.type === "lock_period") return [terms.through ? `Set to ${day(terms.through)}` : "Lifted"];
  if (!after) return ["Nothing changed"];
  const before = await accountBefore(after.account, decisionAt, index, position);
  const metadata = terms.options?.sets_metadata ? metadataChanges(await metadataBefore(after.account, decisionAt, index, position), toPlain(payload)) : [];
  return describeChanges(before, after, metadata);
}

/** Describe what all operations of a block have changed in an account. */
async function readBlockChanges(name, index) {
  const orUnopened = (problem) => (problem.status === 404 ? UNOPENED : Promise.reject(problem));
  const [before, after] = await Promise.all([readAccount(name, index - 1).catch(orUnopened), readAccount(name, index)]);
  return [`All changes in block ${number(index)}:`, ...describeChanges(before, after, metadataChanges(before.metadata, after.metadata))];
}

function describeChanges(before, after, metadataLines) {
  const show = (field, value) => {
    if (field === "closed") return value ? "yes" : "no";
    return value !== null && ["floor", "ceiling"].includes(field) ? showAmount(value, after.currency) : (value ?? "none");
  };
  const onlyIn = (first, second) => first.keys.filter((key) => !second.keys.includes(key));
  const lines = [
    ...Object.entries(CONTROLS).filter(([field]) => before[field] !== after[field])
      .map(([field, title]) => `${title}: ${show(field, before[field])} → ${show(field, after[field])}`),
    ...onlyIn(after, before).map((key) => `Key added: ${key}`),
    ...onlyIn(before, after).map((key) => `Key removed: ${key}`),
    ...metadataLines,
  ];
  return lines.length > 0 ? lines : ["Nothing changed"];
}
