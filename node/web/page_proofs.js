// The proofs of the things that the explorer shows: how to fetch each proof, and how to compare it with the page.

import { useState } from "./vendor/preact.js";
import { html } from "./html.js";
import { writeJson } from "./api.js";
import { accountPath, fetchFreshText } from "./history.js";
import { isEqual, showAmount, signOf } from "./money.js";
import { timeRange } from "./period.js";
import { ProofCheck } from "./proof_check.js";
import { fileName, number } from "./format.js";

const proofPath = (id) => `api/v1/ledger/proofs/${id}`;
const RELEASES = ["void", "expire"];
const TEXTS = ["memo", "reference"];
/** A follow-up without its own memo or reference is displayed with those of its original, which its proof does not contain. */
const provedTexts = (operation) => TEXTS.filter((name) => !operation.original || name in operation);
const listOf = (parts) => parts.filter(Boolean).join(", ");
const comparison = (ok, compared, summary) => ({
  ok, summary, detail: ok ? `The ${compared} are identical.` : `The proof differs from this page in at least one of these: ${compared}.`,
});

export function RecordProof({ transaction, receipt, cluster }) {
  const { id } = transaction;
  // A record with a condition or a signature is proved as a decision.
  const read = (query) => fetchFreshText(proofPath(id), query).catch((error) => (error.status === 404 ? fetchFreshText(`${proofPath(id)}/decision`, query) : Promise.reject(error)));
  const compare = ({ transaction: plain, decision, block }) => {
    const proved = plain ?? (decision?.outcome === "recorded" ? { id: decision.id, payload: null, ...decision.operation } : {});
    const ok = textOf(proved) === textOf(transaction) && isSameList(decision?.signed_by ?? [], transaction.signers ?? [], Object.is)
      && isSamePlace(block, receipt);
    return comparison(ok, "user, kind, payload, signers, time and block", `this transaction is in the ledger, as shown above${transaction.author ? ". The proof does not cover the author" : ""}`);
  };
  return html`<${ProofCheck} noun="transaction" file="proof-${id}.json" read=${read} compare=${compare} cluster=${cluster} />`;
}

export function TransferProof({ transfer, cluster }) {
  const { id, kind, postings } = transfer;
  const [choice, setChoice] = useState("none");
  const [withAuthor, setWithAuthor] = useState(false);
  const accounts = [...new Set(postings.filter(({ balance }) => balance !== null).map(({ account }) => account))];
  const recordedAs = transfer.status === "declined" ? "declined" : { hold: "held", increase: "held", void: "voided", expire: "expired" }[kind] ?? "posted";
  const compare = ({ decision, block }) => {
    const { operation, state } = decision ?? {};
    if (!operation) return { ok: false, detail: "The proof withholds the operation, so it cannot be compared with this page." };
    const texts = provedTexts(operation);
    // Without listed postings, a proof discloses the result of at most one account.
    const listed = provedPostings(decision);
    const isPartial = !listed && recordedAs === "posted" && state !== null;
    const hasPostings = isPartial
      ? postings.filter(({ account }) => account === state.account).map((one) => isSamePosting(one, state)).join() === "true"
      : !listed || isSameList(listed, postings, isSamePosting);
    const ok = hasPostings && decision.id === id && (decision.outcome === "empty" ? "posted" : decision.outcome) === recordedAs && decision.reason === transfer.reason
      && operation.type === (kind === "hold" ? "transfer" : kind) && isSamePlace(block, transfer) && dateOf(operation, block.time) === transfer.date
      && [...texts, "original"].every((name) => (operation[name] ?? null) === transfer[name])
      && jsonOf(operation.metadata ?? null) === jsonOf(transfer.metadata) && isSameList(decision.signed_by, transfer.signers, Object.is)
      && decision.forced === Boolean(transfer.forced) && decision.author === (withAuthor ? transfer.author : null);
    const compared = ["outcome", transfer.forced && "override", listed && "postings", isPartial && `posting to ${state?.account}`, ...texts, withAuthor && "author", "metadata, signers, dates and block"];
    const uncovered = [
      ...TEXTS.filter((name) => transfer[name] && !texts.includes(name)).map((name) => `the ${name} of the original transfer`),
      !listed && postings.length > 0 && (isPartial ? "the other postings" : "the postings"),
      transfer.released?.length > 0 && "the released amounts",
      transfer.author && !withAuthor && "the author",
      "the balances, deadlines and remaining amounts on this page, or later changes of the status",
    ];
    return comparison(ok, listOf(compared), `this request was recorded as ${recordedAs}. The proof does not cover ${listOf(uncovered)}`);
  };
  const read = async (query) => {
    const proof = await fetchFreshText(`${proofPath(id)}/decision`, { ...query, account: accounts[choice], ...(withAuthor && { author: true }) });
    return choice === "none" ? { ...proof, text: (await import("./account_proof.js")).withoutBalance(proof.text) } : proof;
  };
  const describe = async (text) => (await import("./account_proof.js")).disclosureOf(text);
  const outcome = recordedAs === "posted" && postings.length === 0 ? "empty" : recordedAs;
  return html`<${ProofCheck} noun="transfer" file="proof-${id}.json" read=${read} compare=${compare} describe=${describe} outcome=${outcome} cluster=${cluster} variant=${`${choice} ${withAuthor}`}>
    <p class="disclose"><label for="disclosed">Disclose the balance of</label>
      <select id="disclosed" value=${choice} onChange=${(event) => setChoice(event.target.value)}>
        <option value="none">No account</option>
        ${accounts.map((name, place) => html`<option value=${place}>${name}</option>`)}</select>
      ${transfer.author && html`<label><input type="checkbox" checked=${withAuthor} onChange=${(event) => setWithAuthor(event.target.checked)} /> Disclose the author</label>`}</p><//>`;
}

/** Return the postings that a proof binds and that a page shows for its transfer, or null. */
function provedPostings({ verdict, operation, net_amounts: moved, held_amounts: held }) {
  if (verdict === "itemized" && !RELEASES.includes(operation.type)) return [...moved, ...held];
  return operation.type === "transfer" ? operation.postings ?? [] : null;
}

/** The proof is made for the block that the page shows, so later transfers cannot cause a mismatch. */
export function BalanceProof({ account, cluster }) {
  const { account: name, currency, read_index: index } = account;
  const read = (query) => fetchFreshText(`${accountPath(name)}/proof`, { ...query, by: "time", balance_only: true, size: index + 1 });
  const compare = ({ statement, head }) => {
    const isCurrent = head.size === index + 1 && statement?.by === "time" && statement.to === null && statement.closing !== null;
    const ok = isCurrent && ["account", "currency", "version", "balance", "held", "available", "floor", "ceiling", "frozen", "closed", "threshold"].every((one) => statement.closing[one] === (account[one] ?? null))
      && isSameList(statement.closing.keys, account.keys, Object.is);
    return comparison(ok, "balance, held amount, limits, freeze, keys and version", `the balance was ${showAmount(account.balance, "")} ${currency} as of block ${number(index)}`);
  };
  const describe = () => `This proof discloses the balance of ${name}.`;
  return html`<${ProofCheck} noun="balance" file="balance-${fileName(name)}.proof" describe=${describe} read=${read} compare=${compare} cluster=${cluster} startsAtOnce />`;
}

/**
 * The proof of a statement. It covers the whole period, even if the page has only the first rows.
 *
 * If the page matches, `onVerified` receives for each row the names of the fields that the proof does not bind.
 */
export function StatementProof({ statement, period, cluster, onVerified }) {
  const { account, rows, read_index: index } = statement;
  const byDate = period.by === "date";
  const range = byDate ? { from: period.from, to: period.to, by: "date", short: true } : { ...timeRange(period), by: "time" };
  const read = async (query) => {
    const lines = [];
    let page;
    do {
      page = await fetchFreshText(`${accountPath(account)}/proof`, { ...query, ...range, size: index + 1, after: page && JSON.parse(page.text).next });
      lines.push(`${page.text.trim()}\n`);
    } while (JSON.parse(page.text).next !== null);
    return { ...page, text: lines.join("") };
  };
  const compare = ({ statement: proved, head }) => {
    const expected = proved ? provedRows(transfersIn(proved, statement)) : [];
    const ok = Boolean(proved) && isSamePeriod(proved, range) && proved.locked === Boolean(statement.locked)
      && head.size === index + 1 && Number(period.block || index) === index
      && ["account", "currency", "by", "opening_balance", "closing_balance", "opening_held", "closing_held"].every((name) => proved[name] === statement[name])
      && isSameList(expected.slice(0, statement.next ? rows.length : undefined), rows, isSameRow);
    const unproved = ok ? rows.map((row, place) => unprovedIn(row, expected[place])) : [];
    onVerified(unproved);
    const marked = unproved.some((names) => names.length > 0) ? ", or the values that are marked with \u2020 below" : "";
    const summary = proved?.starts_after_head
      ? `this was the balance as of block ${number(index)}. The period starts after that block, so the proof does not cover the period`
      : `no entry is missing or changed as of block ${number(index)}.${proved?.by === "date" ? datedText(proved) : ""} The proof does not cover status tags such as “Refunded”${marked}`;
    return comparison(ok, byDate ? "period, lock, balances and rows" : "period, balances and rows", summary);
  };
  const describe = () => `This proof discloses the balances and the entries of ${account}.`;
  return html`<${ProofCheck} noun="statement" file="statement-${fileName(account)}.proof" describe=${describe} read=${read} compare=${compare} cluster=${cluster} startsAtOnce />`;
}

const datedText = ({ recorded_balance: recorded, currency, lock, locked, attestation = "" }) => ` ${attestation} The recorded balance at the proof's last block was ${showAmount(recorded, "")} ${currency}. ${locked
  ? `The period was closed: block ${number(lock.index)} locked it. It can change only if that lock is lifted.`
  : "The period can still change, because no lock covers it."}`;

/** The verifier omits each end of the period that lies beyond the proof's last block. */
function isSamePeriod(proved, range) {
  if (proved.by !== range.by) return false;
  if (proved.by === "date") return !proved.balance_only && ["from", "to"].every((end) => proved[end] === (range[end] || null));
  const isSame = (end) => Object.is(Date.parse(proved[end]), Date.parse(range[end]));
  const isBeyond = (end) => proved[end] === null && Date.parse(range[end]) >= Date.parse(proved.through);
  return (proved.starts_after_head ? isBeyond("from") : !proved.balance_only && isSame("from")) && (isSame("to") || isBeyond("to"));
}

/** Return the proved entries that a statement must list. If a proof withholds an operation, the entry's effect decides. */
function transfersIn({ entries }, { rows, opening_held: openingHeld }) {
  const shown = new Set(rows.map(({ version }) => version));
  return entries.filter(({ operation, state }, place) => (operation
    ? !["open", "update"].includes(operation.type)
    : shown.has(state.version) || signOf(state.amount) !== 0 || state.held !== (entries[place - 1]?.state.held ?? openingHeld)));
}

/** Return the rows of a statement according to its proved entries. A field that the proof does not bind is undefined. */
function provedRows(entries) {
  const operations = new Map(entries.map(({ id, operation }) => [id, operation]));
  // A follow-up inherits the texts of its original, which may be outside the period.
  const inherited = (operation, name) => (operation ? operation[name] ?? (operation.original ? inherited(operations.get(operation.original), name) : null) : undefined);
  return entries.map(({ id, time, date, state: { account, version, amount, balance, held, currency }, operation, forced, postings: itemized }) => {
    const postings = RELEASES.includes(operation?.type) ? [] : operation && (itemized ?? operation.postings);
    return {
      transfer: id, timestamp: time, version, amount, balance, held, currency,
      kind: operation?.type === "transfer" && "hold_s" in operation ? "hold" : operation?.type,
      date: date ?? undefined,
      forced: forced ?? undefined,
      memo: inherited(operation, "memo"),
      reference: inherited(operation, "reference"),
      counterparties: postings ? [...new Set(postings.map((one) => one.account))].filter((name) => name !== account) : undefined,
    };
  });
}

const isSameRow = (proved, row) => Object.entries(proved).every(([name, value]) => value === undefined || jsonOf(value) === jsonOf(name === "forced" ? Boolean(row.forced) : row[name]));

/** Return the fields that a row shows and its proof does not bind. */
const unprovedIn = (row, proved) => ["kind", "memo", "reference", "counterparties"].filter((name) => proved[name] === undefined && row[name] !== null && row[name]?.length !== 0);

const dateOf = (operation, time) => operation.date ?? time.slice(0, "2026-12-20".length);
const isSamePlace = (block, shown) => block.time === shown.timestamp && block.index === shown.index && block.position === shown.position;
const isSameList = (one, two, isSame) => one.length === two.length && one.every((item, place) => isSame(item, two[place]));
const isSamePosting = (one, two) => one.account === two.account && one.currency === two.currency && isEqual(one.amount, two.amount);

const textOf = ({ id, user_id: user, kind, payload }) => jsonOf([id, user, kind, payload]);

/** Serialize a value with sorted keys, for comparison. */
function jsonOf(document) {
  const sort = (value) => {
    // Browsers without JSON.rawJSON round large integers when parsing, so round the proved value too.
    if (typeof value === "bigint" && !JSON.rawJSON) return Number(value);
    if (value === null || typeof value !== "object") return value;
    if (Array.isArray(value)) return value.map(sort);
    return Object.keys(value).sort().map((name) => [name, sort(value[name])]);
  };
  return writeJson(sort(document), 0);
}
