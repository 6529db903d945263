// The marks on a transfer's approvals. They follow the rules of the journal's tags in cluster/bookkeeping/reports/approvals.py.
//
// Keys and updates come from the proofs of single decisions, which are much smaller than their blocks.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { fetchJson } from "./api.js";
import { Code, ErrorNote, Note } from "./components.js";
import { useQuery } from "./query.js";
import { decodeParts } from "./controls.js";
import { transferPath } from "./history.js";
import { netPostings, signOf } from "./money.js";
import { fromHex } from "./proof_basics.js";

/** The number of requests that a page sends for its marks without a click. */
const AUTOMATIC_READS = 20;
const FOLLOW_UPS_PER_PAGE = 100;

class TooManyReads extends Error {}

/** Query the marks of a transfer. If they need many requests, `data.isDeferred` is true until `readAll` is called. */
export function useMarks(transfer, access) {
  const [wantedId, setWantedId] = useState(null);
  const limit = wantedId === transfer.id ? Infinity : AUTOMATIC_READS;
  const load = async () => {
    let count = 0;
    const read = (path, query) => {
      count += 1;
      if (count > limit) throw new TooManyReads();
      return fetchJson(path, { query: { ...query, consistency: "local", min_index: transfer.index } });
    };
    try {
      return transfer.reason ? {} : await readMarks(transfer, access.users.length === 0, read);
    } catch (problem) {
      if (problem instanceof TooManyReads) return { isDeferred: true };
      throw problem;
    }
  };
  const query = useQuery(`marks ${transfer.id} ${limit} ${transfer.kind === "hold" && JSON.stringify(transfer.remaining)}`, load);
  return { ...query, data: query.isLoading ? undefined : query.data, readAll: () => setWantedId(transfer.id) };
}

/** The warnings about a transfer's groups and increases, or the reason why they are missing. */
export function MarkNotes({ marks: { data = {}, problem, retry, readAll }, transfer }) {
  if (problem) return html`<${ErrorNote} problem=${{ message: `The approvals could not be checked: ${problem.message}` }} retry=${retry} />`;
  if (data.isDeferred) {
    return html`<${Note} tone="warn">The approvals of this transfer have not been checked, because that takes many requests.${" "}
      <button type="button" class="link" onClick=${readAll}>Check the approvals</button><//>`;
  }
  const subject = transfer.kind === "capture" ? "This capture, its hold or an increase" : "This transfer";
  return html`
    ${data.changed?.length > 0 && html`<${Note} tone="warn">${subject} is part of a group that also changed ${data.changed.join(" and ")}.<//>`}
    ${data.hasUnsignedIncrease && html`<${Note} tone="warn">The hold was increased without some of the keys that signed it.<//>`}`;
}

/** Keys that signed. `unlisted` is undefined if they have not been compared with the keys of the debited accounts. */
export const Signers = ({ keys, unlisted }) => html`
  ${keys.map((key) => html`<p key=${key}><${Code} text=${key} what="the key" isWhole />
    ${unlisted?.includes(key) && html` <span class="tag declined">not a key of a debited account</span>`}</p>`)}
  ${!unlisted && html`<p class="soft">Any key can sign. These keys have not been compared with the keys of the accounts.</p>`}`;

async function readMarks(transfer, mayCompare, read) {
  const isCapture = transfer.kind === "capture";
  const isSignedHold = transfer.kind === "hold" && transfer.signers.length > 0;
  let reservations = [];
  if (isCapture) reservations = await readReservations(await read(transferPath(transfer.original)), transfer.id, read);
  if (isSignedHold) reservations = await readReservations(transfer, null, read);
  // The signers of a hold have not approved a forced capture.
  const signers = (isCapture && transfer.forced ? null : reservations[0]?.signers) ?? [];
  const holdKeys = signers.filter((key) => reservations.every((step) => step.signers.includes(key)));
  const payers = payersOf(transfer);
  const unlisted = (keys, steps) => (mayCompare && payers.length > 0 ? unlistedKeys(keys, payers, steps, read) : undefined);
  return {
    hasUnsignedIncrease: holdKeys.length < signers.length,
    unlisted: await unlisted(transfer.signers, [transfer]),
    ...(isCapture && { holdKeys, unlistedOfHold: await unlisted(holdKeys, reservations) }),
    changed: await readChangedControls(isCapture ? [...reservations, transfer] : [transfer], read),
  };
}

const payersOf = ({ postings }) => netPostings(postings).filter(({ amount }) => signOf(amount) < 0).map(({ account }) => account);

/** Return a hold and its increases that reserved money, up to the follow-up `lastId`. */
async function readReservations(hold, lastId, read) {
  const steps = [hold];
  let after = "";
  while (after !== null) {
    const page = await read(`${transferPath(hold.id)}/follow-ups`, { after, limit: FOLLOW_UPS_PER_PAGE });
    for (const step of page.transfers) {
      if (step.id === lastId) return steps;
      if (step.kind === "increase" && step.postings.length > 0) steps.push(step);
    }
    after = page.next;
  }
  return steps;
}

/** Return the keys that no payer listed at all of the steps that took or reserved its money. */
async function unlistedKeys(keys, payers, steps, read) {
  let unlisted = keys;
  for (const payer of payers) {
    let listed = unlisted;
    for (const step of steps) {
      if (listed.length === 0 || !payersOf(step).includes(payer)) continue;
      const { accounts: [state] } = await readDecision(step.id, payer, read);
      listed = listed.filter((key) => state.keys.includes(key));
    }
    unlisted = unlisted.filter((key) => !listed.includes(key));
  }
  return unlisted;
}

/** Name the kinds of controls that the groups of the steps have changed. */
async function readChangedControls(steps, read) {
  let hasAccount = false;
  let hasLock = false;
  for (const step of steps.filter(({ group }) => group)) {
    for (const { id, kind, account } of (await read(`api/v1/ledger/groups/${step.id}`)).members) {
      hasLock ||= kind === "lock_period";
      hasAccount ||= kind === "update" && isControlChange(await readDecision(id, account, read));
    }
  }
  return [hasAccount && "an account", hasLock && "the period lock"].filter(Boolean);
}

function isControlChange({ operation: { terms: { sets_floor: setsFloor, closed, signers, options = {} } }, accounts }) {
  return accounts.length > 0 && (setsFloor || closed !== null || Boolean(signers) || "ceiling" in options || "frozen" in options);
}

/** Return an operation, and the state in which it left an account if it changed that account. */
async function readDecision(id, account, read) {
  const { decision: { operation, results } } = await read(`api/v1/ledger/proofs/${id}/decision`, { account });
  return decodeParts([operation, ...results].map(fromHex));
}
