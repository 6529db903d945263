// Verifies the proofs of decisions, balances and statements (docs/reference/spec/formats.md) without trusting any node.
//
// This module must accept exactly the proofs that node/proofs/decisions.py and statements.py accept, and applies the
// same rules in the same order. Amounts are returned as decimal strings.

import { LATEST_US, encode, fail, isEqual, isoOf, join, list, showTime, toHex } from "./proof_basics.js";
import { ANCHOR, MAX_PROOF_BYTES, SEALED, asHash, asHex, asList, asObjects, asText, asUnsigned, decodeText, readProof, readShape } from "./proof_json.js";
import { toFields, toJson, toPlain } from "./msgpack.js";
import { isIncluded, isSigned, leafOf, sha256 } from "./proof_crypto.js";
import { checkProof, describeBlock, describeHead, inSteps, namesOf, parseHead, readBlock, verifyAnchor, verifySigner } from "./proof.js";
import { AUTHOR, LEAF, RESULT, asBoolean, asMicros, decode, decodeOperation, describeOperation, orNull, when } from "./decision_parts.js";
import { BookingOrder, bookingDate, isDay, lockWarning } from "./booking_dates.js";
import { LateEntries, balanceWarning, decisionWarnings, fundsWarning, heldWarning, larger, periodWarning, transferWarning } from "./date_warnings.js";
import { SUMMARY, ShortPeriod } from "./short_period.js";

const UNLISTED = "The proof does not show when earlier transfers were recorded, so the";
const AUTHOR_FORMAT = "bitnexus-decision/2";
const DECISION_FORMATS = ["bitnexus-decision/1", AUTHOR_FORMAT];
const STATEMENT_FORMAT = "bitnexus-statement/1";
const DATED_FORMAT = "bitnexus-statement/2";
const SHORT_FORMAT = "bitnexus-statement/3";
const CHANGED_DATED_FORMAT = "bitnexus-statement/4";
const CHANGED_SHORT_FORMAT = "bitnexus-statement/5";
const SHORT_FORMATS = [SHORT_FORMAT, CHANGED_SHORT_FORMAT];
const STATEMENT_FORMATS = [STATEMENT_FORMAT, DATED_FORMAT, CHANGED_DATED_FORMAT, ...SHORT_FORMATS];
const SALT_BYTES = 16;
/** Matches an account's state or decline facts in hex: the salt, the array's header, the type, and a name that is not nil. */
const ACCOUNT_RESULT = /^.{32}9.0[13](?!c0|$)/;
const SIGNATURE_TAG = encode("bitnexus-transaction/1\n");
const MAX_SIGNATURES = 32;
const MAX_DECIMALS = 18;
const EFFECTIVE = ["accepted", "itemized"];
const OUTCOME_OF = {
  open: "applied", update: "applied", lock_period: "applied", condition: "recorded", record: "recorded", increase: "held", void: "voided", expire: "expired",
};
const AMOUNT_LABELS = { posted: "posting", held: "reserved", declined: "requested" };
const FINAL_OUTCOMES = ["posted", "recorded", "applied"];
const SUMMARIES = {
  posted: "The proof is valid: this transfer was posted",
  recorded: "The proof is valid: this record is in the ledger. It is not a transfer between accounts",
  applied: "The proof is valid: this account operation was accepted. It moved no money",
  declined: "Not a payment: this request was declined",
  held: "Not a payment: this hold only reserved money",
  voided: "Not a payment: a hold was voided",
  expired: "Not a payment: a hold expired",
  undisclosed: "Not a payment: the proof withholds the operation or its amounts",
  empty: "Not a payment: this transfer was accepted, but it moved no money",
};
const REVERSED = "The proof is valid: this reversal was posted. It returned the money of an earlier transfer";
const FORCED = ". This operation was FORCED: it could override floors, ceilings, freezes and the state of a hold";
const GROUPED = ". It is one operation of a group. The proof does not show the other operations";

/** Verify a proof of any format, given as text or bytes. Resolves like checkProof, checkDecision or checkStatement. */
export async function checkFile(proof, clusterId, options) {
  const start = typeof proof === "string" ? proof.slice(0, MAX_PROOF_BYTES) : new TextDecoder().decode(proof.slice(0, MAX_PROOF_BYTES));
  // Removing NUL characters makes the format readable in UTF-16 too.
  const [, format] = /"format"\s*:\s*"([^"]*)"/.exec(start.replaceAll("\0", "")) ?? [];
  const check = DECISION_FORMATS.includes(format) ? checkDecision : STATEMENT_FORMATS.includes(format) ? checkStatement : checkProof;
  return check(proof, clusterId, options);
}

/**
 * Verify the proof of a transfer, an account operation or a conditional or signed record (`/ledger/proofs/{id}/decision`).
 *
 * Resolves to `{ ok, steps, summary, warnings, decision, block, head }`. Only `decision.net_amounts` shows that money moved. For an
 * authentic decline, hold, void, expiry or withheld operation, `decision` is set but `ok` is false, unless `allow` lists
 * the outcome. For an invalid proof, only `ok` and `steps` are set. `decision.signed_by` lists the clients' keys whose
 * signatures were verified. `decision.author` is the token name that a node recorded, or null if the proof does not disclose it.
 * `decision.forced` is true if the operation has `force`, and null if the operation is withheld.
 */
export async function checkDecision(given, clusterId, { allow = [], policy } = {}) {
  return inSteps(async (step) => {
    const proof = await step("The file is a proof", () => {
      const read = readProof(given, DECISION);
      return [`Its format is ${read.format}.`, read];
    });
    const { head, roster } = await verifyAnchor(step, proof, clusterId, policy);
    const signer = await verifySigner(step, head, roster);
    const block = await step("The block is in the chain, and a member sealed it", () => readBlock("block", proof.block, proof, head, roster));
    const decision = await step("The decision is in that block, unchanged", async () => {
      const read = await readDisclosure("decision", proof.decision, block);
      if (proof.id !== read.id) fail("id", `The decision's id, ${read.id}, differs from the id stated in the proof.`);
      if (proof.verdict !== read.verdict) fail("verdict", `The decision's verdict, ${read.verdict}, differs from the verdict stated in the proof.`);
      const author = await readAuthor(proof);
      const signed = signedBy(read).length;
      const signatures = signed === 1 ? " The client's signature is valid." : ` The ${signed} signatures of clients are valid.`;
      return [`Its verdict is ${read.verdict}.${signed ? signatures : ""}`, describeDecision(read, author)];
    });
    const summary = decision.outcome === "posted" && decision.operation?.type === "reverse" ? REVERSED : SUMMARIES[decision.outcome];
    return {
      ok: [...FINAL_OUTCOMES, ...allow].includes(decision.outcome),
      summary: summary + (decision.forced ? FORCED : "") + (decision.operation?.group ? GROUPED : ""),
      warnings: decisionWarnings(decision.operation?.date, block.timestamp),
      decision,
      block: describeBlock(block, proof.decision.position),
      head: { ...describeHead(head), signer },
    };
  });
}

/**
 * Verify a statement proof or a balance proof: the pages of `/ledger/accounts/{account}/proof`, each on its own line.
 *
 * Resolves to `{ ok, steps, summary, warnings, statement, head }`. The caller must check that `statement.account`, `by`, `from` and `to`
 * are the expected values. If `by` is "date", `from` and `to` are booking dates. For an invalid proof, only `ok` and `steps` are set.
 */
export async function checkStatement(given, clusterId, { policy } = {}) {
  return inSteps(async (step) => {
    const [first, ...rest] = await step("The file is a proof", () => {
      const lines = decodeText(given).split("\n").filter((line) => /[^\r]/.test(line));
      if (lines.length === 0) fail("$", "The file is empty.");
      const page = readPage(lines[0]);
      return [`Its format is ${page.format}.`, [page, ...lines.slice(1)]];
    });
    const statement = new Statement(first, policy);
    await statement.enter(step, first, clusterId);
    const isShort = SHORT_FORMATS.includes(first.format);
    await step(`Each entry is in the chain and ${isShort ? "matches the signed note" : "follows the previous entry"}`, async () => {
      await statement.add(first);
      for (const line of rest) {
        const page = readPage(line);
        await statement.enter(async (_, check) => (await check())[1], page, clusterId);
        await statement.add(page);
      }
      if (isShort) return [statement.entries.length > 0 ? "The entries are booked in the period, and are listed in order." : "The proof has no entries."];
      return ["The versions are consecutive, and each balance is the previous balance plus the entry's amount."];
    });
    const { warnings, ...described } = await (isShort
      ? step("Members attest the balances", () => statement.finishShort())
      : step("No later entry is missing", () => statement.finish()));
    const title = isShort ? "Members attest which lock is in force" : "The period is computed from the account's whole history";
    if (described.by === "date") await step(title, () => [lockText(described)]);
    return { summary: summaryOf(described), warnings, statement: described, head: { ...describeHead(statement.head), signer: statement.signer } };
  });
}

/** Remove every result that describes an account from the text of a decision's proof. A valid proof stays valid. */
export function withoutBalance(text) {
  const proof = JSON.parse(text);
  proof.decision.results = proof.decision.results.filter((part) => !ACCOUNT_RESULT.test(part));
  return JSON.stringify(proof);
}

/** Describe whose balance a decision's proof discloses, and what its author proves. This verifies nothing, so it also works without Web Crypto. */
export function disclosureOf(given) {
  const { author, verdict, decision: { operation, results } } = readProof(given, DECISION);
  const own = results.map((part) => decode("decision.results", part.subarray(SALT_BYTES), RESULT)).find((one) => one.name ?? one.available);
  const terms = operation && decodeOperation("decision.operation", operation.subarray(SALT_BYTES)).terms;
  const { draw, if_available: bounds } = terms?.options ?? {};
  const lacksPostings = !own && verdict === "accepted" && ["capture", "reverse"].includes(terms?.type);
  return [
    own ? `This proof discloses the balance of ${own.name ?? own.account}.` : "This proof discloses no account's balance.",
    lacksPostings && "It lists no postings, so add the proof of the original, or disclose an account.",
    draw && "The amounts of a transfer from sources or up to a bound can reveal a balance.",
    bounds && `Its conditions reveal bounds on the balance of ${bounds.map(({ account }) => account).join(", ")}.`,
    author && `It shows that a node recorded the token ${decodeAuthor(author)} as the author. Only the signatures of account keys prove who acted.`,
  ].filter(Boolean).join(" ");
}

function readPage(line) {
  const page = readProof(line, PAGE);
  return page.blocks.length > 0 || SHORT_FORMATS.includes(page.format) ? page : fail("$", "Invalid proof: a page has no blocks.");
}

function statementFormat(booking, isShort) {
  if (!booking) return STATEMENT_FORMAT;
  if (!booking.first_lock) return isShort ? SHORT_FORMAT : DATED_FORMAT;
  return isShort ? CHANGED_SHORT_FORMAT : CHANGED_DATED_FORMAT;
}

function summaryOf({ by, balance_only: isBalance }) {
  if (isBalance) return `The proof is valid: this was the account's balance${by === "date" ? " by booking date" : ""}`;
  return "The proof is valid: this statement is complete through the time shown";
}

function lockText({ lock, locked, short }) {
  if (!short) return "A whole-history proof cannot show that a period is closed, or that it stayed closed. Request a short proof for that.";
  if (!locked) return "The period can still change: the proof shows no lock that covers it.";
  return `The period was closed: block ${lock.index} locked the dates through ${lock.through}. It can change only if that lock is lifted.`;
}

/** Serialize a field of a page with sorted keys, for comparison. */
const textOf = (value) => JSON.stringify(value, (_, one) => (typeof one === "bigint" ? String(one) : one?.constructor === Object ? Object.keys(one).sort().map((name) => one[name]) : one));

/** The verified part of a statement. */
class Statement {
  constructor(first, policy) {
    this.policy = policy;
    this.first = first;
    this.end = first.to_us ?? LATEST_US;
    this.start = first.balance_only ? this.end + 1n : first.from_us ?? 0n;
    this.entries = [];
    this.lastDate = "";
    this.head = this.previous = this.opening = this.through = this.attestedBy = this.noteTime = this.order = this.short = this.late = this.lock = this.firstLock = null;
  }

  /** Verify a page's head and members, and that the page belongs to the same statement as the previous page. */
  async enter(step, page, clusterId) {
    const { head, roster } = await verifyAnchor(step, page, clusterId, this.policy, this.head === null);
    head.witnesses ??= this.head?.witnesses; // Only the first page needs cosignatures, because all pages have the same head.
    this.signer = await verifySigner(step, head, roster);
    const differing = ["account", "balance_only", "from_us", "to_us", "booking", "format"].find((name) => textOf(page[name]) !== textOf(this.first[name]));
    const isSameHead = this.head === null || (head.size === this.head.size && isEqual(head.root, this.head.root));
    if (differing || !isSameHead) fail(differing ?? "head", "The pages belong to different statements.");
    Object.assign(this, { head, roster });
  }

  async add(page) {
    if (page.from_us !== null && (page.balance_only || page.from_us > this.end)) fail("from_us", "The start of the period is invalid.");
    const isShort = SHORT_FORMATS.includes(page.format);
    if (page.format !== statementFormat(page.booking, isShort) || isShort !== ("summary" in page) || (isShort && page.newest !== null)) {
      fail("format", "The format does not match the fields booking, summary and newest.");
    }
    if (page === this.first && page.booking) await this.startBooking(page);
    await this.short?.startPage(page, this.head, this.roster);
    for (const [number, part] of page.blocks.entries()) {
      const [, block] = await readBlock(`blocks[${number}]`, part, page, this.head, this.roster);
      for (const [place, given] of part.entries.entries()) {
        const field = `blocks[${number}].entries[${place}]`;
        const entry = { ...(await readDisclosure(field, given, block)), index: block.index, position: given.position, timestamp: block.timestamp };
        if (!EFFECTIVE.includes(entry.verdict) || entry.state?.name !== page.account) fail(field, `An entry does not belong to the account ${page.account}.`);
        if (this.short) {
          const listed = this.short.add(field, entry);
          this.late.add(listed.date, entry.timestamp);
          this.entries.push(describeEntry(listed));
          continue;
        }
        this.late?.add(bookingDate(entry), entry.timestamp);
        const isFirst = this.previous === null;
        this.follow(field, entry);
        if (this.through !== null) fail(field, "An entry follows the end of the statement.");
        if (this.order === null) this.place(field, entry);
        else if (isFirst && entry.state.version !== 1n) fail(field, "A proof by booking date must start at version 1.");
        else this.order.add(field, entry);
      }
    }
    if (page.newest !== null) await this.close(page);
  }

  /** Check the period of a proof by booking date, and that a block of the chain has recorded its lock. */
  async startBooking(page) {
    const { from_date: first, to_date: last, lock, first_lock: firstLock } = page.booking;
    const hasTimes = page.from_us !== null || page.to_us !== null;
    if (hasTimes || (first !== null && (page.balance_only || first > (last ?? first)))) fail("booking", "The period is invalid.");
    if (lock !== null) this.lock = await this.readLock("booking.lock", lock, page);
    if (firstLock) this.firstLock = await this.readLock("booking.first_lock", firstLock, page);
    this.late = new LateEntries(page.booking, page.balance_only);
    if (page.summary) this.short = new ShortPeriod(page, this.lock, this.firstLock);
    else this.order = new BookingOrder(page.booking, this.firstLock, page.balance_only);
  }

  async readLock(field, lock, page) {
    const [, block] = await readBlock(field, lock, page, this.head, this.roster);
    const { verdict, lockedThrough: through } = await readDisclosure(`${field}.decision`, lock.decision, block);
    if (verdict !== "accepted" || !isDay(through)) fail(field, "The proof's lock is not an accepted period lock.");
    return { through, index: block.index, position: lock.decision.position, timestamp: block.timestamp };
  }

  /** Check that an entry directly follows the previous entry. */
  follow(field, entry) {
    const [{ state }, earlier] = [entry, this.previous];
    if (earlier !== null) {
      const before = earlier.state;
      if (state.version !== before.version + 1n) {
        fail(field, `Version ${state.version} follows version ${before.version}, so an entry is missing or out of order.`);
      }
      const isLater = entry.index > earlier.index || (entry.index === earlier.index && entry.position > earlier.position);
      const isSameUnit = state.currency === before.currency && state.decimals === before.decimals;
      if (!isLater || entry.timestamp < earlier.timestamp || !isSameUnit || state.balance !== before.balance + state.amount) {
        fail(field, `Version ${state.version} contradicts the previous entry.`);
      }
    } else if (state.version === 1n && (state.amount || state.balance)) fail(field, "The account does not open with a balance of zero.");
    this.previous = entry;
    if ((bookingDate(entry) ?? "") > this.lastDate) this.lastDate = bookingDate(entry);
  }

  /** Assign an entry to the opening, the period or the end. */
  place(field, entry) {
    const isFirst = this.opening === null && this.entries.length === 0;
    if (entry.timestamp < this.start) {
      if (!isFirst) fail(field, "The proof has more than one entry before the period.");
      this.opening = describeEntry(entry);
    } else if (isFirst && entry.state.version !== 1n) {
      fail(field, `The statement starts at version ${entry.state.version}, so earlier entries of the period may be missing.`);
    } else if (entry.timestamp > this.end) this.through = this.end;
    else this.entries.push(describeEntry(entry));
  }

  /** Check a member's note that the last entry is the account's newest entry. */
  async close(page) {
    const { state, timestamp } = this.previous;
    const note = parseHead(page.newest, "newest");
    const time = BigInt(/\n([0-9]{1,18})\n$/.exec(note.text)?.[1] ?? -1);
    const [, size, root] = this.head.text.split("\n");
    const expected = [`bitnexus-newest/${toHex(page.cluster_id)}`, size, root, toHex(encode(state.name)), state.version, time, ""].join("\n");
    if (this.through !== null || note.text !== expected || time < timestamp || time > LATEST_US) {
      fail("newest", `The signed note does not state that version ${state.version} is the newest at this head.`);
    }
    this.attestedBy = await namesOf(note, this.roster, "newest");
    this.noteTime = time;
    this.through = time < this.end ? time : this.end;
  }

  finish() {
    const { version, currency, decimals } = this.previous.state;
    if (this.through === null) fail("newest", `The statement stops at version ${version}, so later entries may be missing.`);
    // Nothing signs the period, so an end of it that the entries and the note do not reach is not reported.
    const { account, from_us: start, to_us: end } = this.first;
    const startsAfterHead = start !== null && start > this.through;
    const [from, to] = [startsAfterHead ? null : start, this.noteTime !== null && this.noteTime <= this.end ? null : end];
    const closing = (this.entries.at(-1) ?? this.opening)?.state ?? null;
    const zero = formatUnits(0n, decimals);
    const detail = this.attestedBy === null
      ? "The account's next entry was recorded after the period."
      : `${list(this.attestedBy)} signed that version ${version} is the newest as of block ${this.head.size - 1n}. Later blocks are not covered.`;
    return [`It is proved through ${showTime(isoOf(this.through))}. ${detail}${startsAfterHead ? " The period in the file starts later, so nothing is proved about that period." : ""}`, {
      account, currency, closing,
      balance_only: this.first.balance_only || startsAfterHead,
      starts_after_head: startsAfterHead,
      from: from === null ? null : isoOf(from),
      to: to === null ? null : isoOf(to),
      through: isoOf(this.through),
      opening_balance: this.opening?.state.balance ?? zero,
      closing_balance: closing?.balance ?? zero,
      opening_held: this.opening?.state.held ?? zero,
      closing_held: closing?.held ?? zero,
      entries: this.entries,
      attested_by: this.attestedBy?.[0] ?? null,
      by: "time",
      lock: null,
      locked: false,
      recorded_balance: null,
      recorded_closing_balance: null,
      short: false,
      attesters: [],
      member_count: null,
      warnings: transferWarning(this.lastDate, this.noteTime ?? this.previous.timestamp),
      ...(this.order && this.inBookingOrder()),
    }];
  }

  finishShort() {
    const { short, lock, entries, first: { account, balance_only: isBalance, booking: { from_date: from, to_date: to } } } = this;
    short.finish();
    const { attesters, summary, summary: { currency, decimals, timestamp_us: time } } = short;
    const amounts = ["opening_balance", "opening_held", "closing_balance", "closing_held", "recorded_balance"].map((name) => [name, formatUnits(summary[name], decimals)]);
    const count = new Set([...this.roster.latest.members.map(({ name }) => name), ...attesters]).size;
    const show = (units) => `${formatUnits(units, decimals)} ${currency}`;
    const attested = `Attested by ${attesters.length} of ${count} member${count === 1 ? "" : "s"} (${attesters.join(", ")}): the balances, the held amounts, the lock in force`;
    return [`${list(attesters)} signed them as of block ${this.head.size - 1n}.${isBalance ? "" : " The entries lead from the opening to the closing balance."}`, {
      account, currency, from, to, entries, attesters, ...Object.fromEntries(amounts),
      by: "date", short: true, balance_only: isBalance, starts_after_head: false, closing: null, recorded_closing_balance: null, through: isoOf(time),
      attested_by: attesters[0],
      member_count: count,
      attestation: isBalance
        ? `${attested}. No entry in the proof confirms these figures. ${UNLISTED} balance may be backdated.`
        : `Proved: each entry is in the chain. ${attested}, and that no entry is missing.${from === null ? "" : ` ${UNLISTED} opening balance may be backdated.`}`,
      lock: describeLock(lock),
      locked: lock !== null && to !== null && to <= lock.through,
      warnings: {
        ...lockWarning(this.firstLock, to, { isAttested: true }),
        ...balanceWarning(short.datedRange, short.recordedRange, show),
        ...heldWarning(short.highestDatedHeld, short.highestHeld, show),
        ...periodWarning(to ?? from, time),
        ...(entries.length === 0 && summary.closing_balance !== 0n && fundsWarning(to, time)),
        ...transferWarning(short.last.date, time),
        ...this.late.warning(),
      },
    }];
  }

  inBookingOrder() {
    const [{ lock, first: { booking } }, { entries, ...states }] = [this, this.order.finish(this.previous.state)];
    const [opening, closing] = [states.opening, states.closing].map(describeState);
    const { balance, currency, decimals } = this.previous.state;
    const show = (units) => `${formatUnits(units, decimals)} ${currency}`;
    const atEnd = this.order.recordedClosingBalance(this.noteTime);
    const dated = [states.opening.balance, ...entries.map(({ state }) => state.balance)];
    return {
      by: "date", from: booking.from_date, to: booking.to_date, closing,
      opening_balance: opening.balance, opening_held: opening.held, closing_balance: closing.balance, closing_held: closing.held,
      entries: entries.map(describeEntry),
      lock: describeLock(lock),
      recorded_balance: formatUnits(balance, decimals),
      recorded_closing_balance: atEnd === null ? null : formatUnits(atEnd, decimals),
      warnings: {
        ...lockWarning(this.order.overriddenLock, booking.to_date, { isAttested: false }),
        ...balanceWarning(dated, this.order.recordedRange, show),
        ...heldWarning(entries.map(({ state }) => state.held).reduce(larger, states.opening.held), this.order.highestHeld, show),
        ...periodWarning(booking.to_date ?? booking.from_date, this.noteTime),
        ...transferWarning(this.lastDate, this.noteTime),
        ...this.late.warning(),
      },
    };
  }
}

const describeLock = (lock) => lock && { through: lock.through, index: Number(lock.index), time: isoOf(lock.timestamp) };

// Decisions

/** Check that a leaf is in the block and commits to each disclosed part, decode the parts, and verify the signatures. */
async function readDisclosure(field, given, block) {
  if (!(await isIncluded(await leafOf(given.leaf), given.position, block.count, given.path, block.root))) {
    fail(`${field}.path`, "A decision does not match the block's transactions root. It was modified or is not in that block.");
  }
  const { id, verdict, hashes } = decode(`${field}.leaf`, given.leaf, LEAF);
  const open = async (where, part, allowed) => {
    const hash = await leafOf(part);
    return allowed.some((one) => isEqual(one, hash)) ? part.subarray(SALT_BYTES) : fail(where, "A disclosed part of a decision was modified.");
  };
  let [where, operation] = [`${field}.operation`, null];
  if (given.operation !== null) {
    operation = decodeOperation(where, await open(where, given.operation, hashes.slice(0, 1)));
    if (operation.id !== id) fail(where, "The operation has another id than its decision.");
    await checkSignatures(where, operation, block.clusterId);
  }
  where = `${field}.results`;
  const results = [];
  for (const part of given.results) results.push(decode(where, await open(where, part, hashes.slice(1)), RESULT));
  if (new Set(results.map(({ type }) => type)).size < results.length) fail(where, "A decision discloses two results of the same type.");
  const [state, change, facts, amounts, lock] = ["1", "2", "3", "4", "5"].map((type) => results.find((one) => one.type === type) ?? null);
  if (amounts !== null && verdict !== "itemized") fail(where, `A decision has itemized amounts, but its verdict is ${verdict}.`);
  const [itemized, remaining] = [amounts?.postings ?? null, change?.remainder?.postings ?? []];
  return { id, verdict, operation, state, facts, itemized, remaining, deadline: change?.deadline_us, lockedThrough: lock?.through, withheld: hashes.length - 1 - results.length };
}

/** Return the disclosed author, which must be the last part of the verified leaf, or null. */
async function readAuthor({ format, author, decision }) {
  if ((format === AUTHOR_FORMAT) !== (author !== undefined)) fail("format", `The format must be ${AUTHOR_FORMAT} if and only if the proof has an author.`);
  if (author === undefined) return null;
  const { hashes } = decode("decision.leaf", decision.leaf, LEAF);
  if (hashes.length < 2 || !isEqual(hashes.at(-1), await leafOf(author))) fail("author", "The author was modified, or belongs to another decision.");
  return decodeAuthor(author);
}

const decodeAuthor = (part) => decode("author", part.subarray(SALT_BYTES), AUTHOR);

async function checkSignatures(field, { signatures, content }, clusterId) {
  if (signatures.length === 0) return;
  const isOrdered = signatures.every(({ key }, at) => at === 0 || toHex(signatures[at - 1].key) < toHex(key));
  if (!isOrdered || signatures.length > MAX_SIGNATURES) fail(field, `An operation must have at most ${MAX_SIGNATURES} signatures, with each key once and in order.`);
  const message = join([SIGNATURE_TAG, clusterId, await sha256(...content)]);
  for (const { key, signature } of signatures) {
    if (!(await isSigned(key, message, signature))) fail(field, `The signature of key ${toHex(key)} is not valid for this request in this cluster.`);
  }
}

const signedBy = ({ operation }) => operation?.signatures.map(({ key }) => toHex(key)) ?? [];
const isForced = ({ operation }) => operation && operation.terms.options?.force === true;

/** Return what the disclosed parts prove. A part can be removed from a proof, so its absence proves nothing. */
function outcomeOf({ verdict, operation, state, itemized }) {
  if (!EFFECTIVE.includes(verdict)) return "declined";
  const { type, hold_s: hold = null } = operation?.terms ?? {};
  const outcome = operation === null ? (state?.amount ? "posted" : "undisclosed") : OUTCOME_OF[type] ?? (hold === null ? "posted" : "held");
  if (outcome === "posted" && verdict === "itemized" && !itemized?.length) return itemized === null ? "undisclosed" : "empty";
  return outcome;
}

/** Return the itemized or requested postings, or else the change of the disclosed account. */
function postingsOf({ verdict, operation, state, itemized }) {
  if (verdict === "itemized") return itemized ?? [];
  const changed = state?.amount ? [{ account: state.name, amount: formatUnits(state.amount, state.decimals), currency: state.currency }] : [];
  return operation?.terms.postings ?? (verdict === "accepted" ? changed : operation?.terms.options?.postings ?? []);
}

/** Sum the postings of each account. */
function netAmountsOf(postings) {
  const sums = new Map();
  for (const { account, amount, currency } of postings) {
    const [key, [whole, fraction = ""]] = [JSON.stringify([account, currency]), amount.split(".")];
    sums.set(key, (sums.get(key) ?? 0n) + BigInt(whole + fraction.padEnd(MAX_DECIMALS, "0")));
  }
  return Array.from(sums, ([key, units]) => {
    const [account, currency] = JSON.parse(key);
    return { account, amount: formatUnits(units, MAX_DECIMALS).replace(/\.?0*$/, ""), currency };
  });
}

function describeDecision(read, author) {
  const { id, verdict, facts, withheld } = read;
  const operation = operationOf(read);
  const shown = operation && new Map(operation);
  shown?.delete("postings");
  if (shown?.has("keys")) shown.set("keys", shown.get("keys").join(" ") || "none");
  const [outcome, net, remaining] = [outcomeOf(read), netAmountsOf(postingsOf(read)), netAmountsOf(read.remaining)];
  const rows = (label, amounts) => amounts.flatMap(({ account, amount, currency }) => toFields(new Map([[`${label} (net)`, `${amount} ${currency} ${account}`]])));
  const postings = [...rows(AMOUNT_LABELS[outcome] ?? "released", net), ...rows("remaining", remaining)];
  return {
    id,
    verdict,
    outcome,
    net_amounts: outcome === "posted" ? net : [],
    held_amounts: ["held", "voided", "expired"].includes(outcome) ? net : [],
    remaining,
    reason: outcome === "declined" ? verdict : null,
    facts: Object.fromEntries(Object.entries(facts ?? {}).filter(([name, value]) => name !== "type" && value !== null)),
    operation: toPlain(operation),
    operation_json: toJson(operation),
    fields: shown && [...toFields(shown), ...postings],
    signed_by: signedBy(read),
    forced: isForced(read),
    state: read.state && describeState(read.state),
    deadline_us: read.deadline?.toString() ?? null,
    discloses: read.state?.name ?? facts?.account ?? null,
    withheld_results: withheld - (author === null ? 0 : 1),
    author,
  };
}

const operationOf = ({ operation, verdict }) => operation && describeOperation(operation, !EFFECTIVE.includes(verdict));

const describeEntry = (entry) => ({
  id: entry.id,
  outcome: outcomeOf(entry),
  operation: toPlain(operationOf(entry)),
  postings: entry.itemized,
  signed_by: signedBy(entry),
  forced: isForced(entry),
  state: describeState(entry.state),
  index: Number(entry.index),
  position: Number(entry.position),
  time: isoOf(entry.timestamp),
  date: entry.date ?? bookingDate(entry),
});

function describeState({ name, currency, decimals, version, amount, balance, held, floor, closed, signers, controls }) {
  const exact = (units) => (units === null ? null : formatUnits(units, decimals));
  const amounts = { amount: exact(amount), balance: exact(balance), held: exact(held), available: exact(balance - held), floor: exact(floor) };
  return {
    account: name, currency, version: Number(version), ...amounts, closed, keys: signers?.keys.map(toHex) ?? [], threshold: Number(signers?.threshold ?? 0),
    ceiling: exact(controls?.ceiling ?? null), frozen: controls?.frozen ?? null,
  };
}

function formatUnits(units, decimals) {
  const digits = String(units < 0n ? -units : units).padStart(Number(decimals) + 1, "0");
  const point = digits.length - Number(decimals);
  return `${units < 0n ? "-" : ""}${digits.slice(0, point)}${decimals ? "." : ""}${digits.slice(point)}`;
}

// The JSON of the proofs

const DISCLOSURE = { position: asUnsigned, path: asList(asHash), leaf: asHex, operation: orNull(asHex), results: asList(asHex) };
const DECISION = {
  format: when((value) => DECISION_FORMATS.includes(value)),
  ...ANCHOR,
  id: asText,
  verdict: asText,
  author: asHex,
  decision: (value, place) => readShape(value, DISCLOSURE, place),
  block: (value, place) => readShape(value, SEALED, place),
};
const LOCK = { ...SEALED, decision: DECISION.decision };
const asLock = (value, place) => readShape(value, LOCK, place);
const BOOKING = { from_date: orNull(when(isDay)), to_date: orNull(when(isDay)), lock: orNull(asLock), first_lock: asLock };
const PAGE = {
  format: when((value) => STATEMENT_FORMATS.includes(value)),
  ...ANCHOR,
  account: asText,
  balance_only: asBoolean,
  from_us: orNull(asMicros),
  to_us: orNull(asMicros),
  booking: (value, place) => readShape(value, BOOKING, place),
  summary: (value, place) => readShape(value, SUMMARY, place),
  blocks: asList((value, place) => readShape(value, { ...SEALED, entries: asObjects(DISCLOSURE) }, place)),
  newest: orNull(asText),
  next: orNull(asText),
};
