// Verifies inclusion and consistency proofs without trusting any node.
//
// The only trusted input is the cluster id, which is the hash of block 0 (docs/reference/spec/formats.md, "Proofs").
// This module must accept exactly the proofs that node/proofs/verify.py accepts, and applies the same
// rules in the same order.

import { LATEST_US, VerificationError, blocks, encode, fail, fromBase64, fromHex, isEqual, isZero, isoOf, list, showTime, toHex, toUuid } from "./proof_basics.js";
import { ANCHOR, SEALED, asHash, asHex, asList, asSize, asText, asUnsigned, decodeText, readJson, readProof, readShape } from "./proof_json.js";
import { decodeHeader, decodeTransaction, toFields, toJson, toPlain } from "./msgpack.js";
import { isIncluded, isPrefix, isSigned, leafOf, sha256 } from "./proof_crypto.js";
import { Roster, SET_KEY, WITH_KEY, readChange, readGenesis } from "./roster.js";

const FORMAT = "bitnexus-proof/1";
const RECOVERED_FORMAT = "bitnexus-proof/2";
const APPROVED_FORMAT = "bitnexus-proof/3";
const BLOCK_VERSION = 1n;
const MAX_NOTE_BYTES = 65_536;
const UNSIGNED = "The head is not signed by any current or former member.";
const ORIGIN = "bitnexus-ledger/";
const PROOF = {
  format: (value) => ([FORMAT, RECOVERED_FORMAT, APPROVED_FORMAT].includes(value) ? value : undefined),
  ...ANCHOR,
  id: asText,
  transaction: asHex,
  position: asUnsigned,
  transaction_path: asList(asHash),
  block: (value, place) => readShape(value, SEALED, place),
};
const CONSISTENCY = { old_size: asSize, old_root: asHash, new_size: asSize, new_root: asHash, path: asList(asHash), head: asText };

/**
 * Verify a proof, given as text or bytes, against a trusted cluster id.
 *
 * Resolves to `{ ok, steps, transaction, block, members, head }`. Each step is `{ title, detail, ok }`. Verification
 * stops at the first failed step, which also names the invalid `field`. On failure, only `ok` and `steps` are set.
 *
 * `policy` is a policy file (docs/reference/spec/formats.md), and `{}` requires a majority of the voters. An invalid
 * policy is rejected with a TypeError. `head` lists the `cosigners` and `witnesses` that satisfy the policy, and the forced `recoveries`.
 */
async function checkProof(proof, clusterId, { policy } = {}) {
  return inSteps((step) => verifyProof(step, proof, clusterId, policy));
}

/**
 * Verify that the current chain extends the signed head `saved`.
 *
 * `latest` holds two response bodies as text. `proof` is the proof of any transaction (`/ledger/proofs/{id}`) and
 * supplies the current head. `consistency` is `/ledger/consistency?from=SAVED_SIZE&to=CURRENT_SIZE`, or null if the
 * current chain is shorter. Resolves to `{ ok, steps, saved, latest }`, where the last two are heads.
 */
async function checkHead(saved, latest, clusterId) {
  return inSteps(async (step) => {
    const old = await step("The file is a signed head of this cluster", () => {
      const head = parseHead(decodeText(saved).replace(/\r\n?/g, "\n"));
      if (head.origin !== ORIGIN + clusterId) fail("head", "The head belongs to a different cluster.");
      return [`It covers ${blocks(head.size)}.`, head];
    });
    const current = await verifyProof(step, latest.proof, clusterId);
    const known = new Map(current.members.map((member) => [member.public_key, member]));
    await step("A member signed the saved head", async () => {
      const signer = known.get(await signerOf(old, known.keys()));
      return [`${signer.name} signed it.`];
    });
    await step("The current chain extends the saved head", () => checkConsistency(old, parseHead(current.head.note), latest.consistency));
    return { saved: describeHead(old), latest: current.head };
  });
}

/** Run `work`, which calls `step(title, check)` for each check, and collect the results of the steps. */
async function inSteps(work) {
  const steps = [];
  const step = async (title, check) => {
    try {
      const [detail, value] = await check();
      steps.push({ title, detail, ok: true });
      return value;
    } catch (error) {
      if (error instanceof VerificationError) steps.push({ title, detail: error.message, ok: false, field: error.field });
      throw error;
    }
  };
  try {
    return { ok: true, steps, ...(await work(step)) };
  } catch (error) {
    if (!(error instanceof VerificationError)) throw error;
    return { ok: false, steps };
  }
}

/** Verify the link from the cluster id to the head and the members, which every proof format contains. */
async function verifyAnchor(step, proof, clusterId, givenPolicy, needsWitnesses = true) {
  const policy = givenPolicy ? await readPolicy(givenPolicy, clusterId) : null;
  await step("The proof matches the cluster id", () => {
    if (toHex(proof.cluster_id) !== clusterId) {
      fail("cluster_id", `The proof belongs to a different cluster, with id ${toHex(proof.cluster_id)}.`);
    }
    return [`The cluster id is ${clusterId}.`];
  });
  const head = await step("The proof contains a signed head of that cluster", () => readHead(proof, clusterId));
  const roster = await step("The membership history is valid from block 0", () => readMembers(proof, head));
  head.recoveries = roster.entries.filter(({ isFresh }) => isFresh).map(({ index, members, change, hash }) => (
    { index: Number(index), member: members[0].name, with_recovery_key: change === WITH_KEY, block_hash: hash }));
  if (policy) head.cosigners = await step(POLICY_STEP, () => checkPolicy(policy, proof, head, roster));
  if (policy?.witnessThreshold && needsWitnesses) head.witnesses = await step(WITNESS_STEP, () => checkWitnesses(policy, head));
  return { head, roster };
}

/** Verify the signature of the head, and return the signer's name. */
function verifySigner(step, head, roster) {
  return step("A member signed the chain head", async () => {
    const [name] = await namesOf(head, roster);
    return [`${name} signed the head, which covers ${blocks(head.size)}.`, name];
  });
}

async function verifyProof(step, given, clusterId, policy) {
  const proof = await step("The file is a proof", () => {
    const read = readProof(given, PROOF);
    return [`Its format is ${read.format}.`, read];
  });
  const { head, roster } = await verifyAnchor(step, proof, clusterId, policy);
  const block = await step("The block is in the chain, and a member sealed it", () => {
    const plain = roster.entries.some(({ change }) => change === WITH_KEY) ? RECOVERED_FORMAT : FORMAT;
    const expected = proof.members.some(({ approval }) => approval !== undefined) ? APPROVED_FORMAT : plain;
    if (proof.format !== expected) fail("format", `The proof states the format ${proof.format}, but its members require ${expected}.`);
    return readBlock("block", proof.block, proof, head, roster);
  });
  const transaction = await step("The transaction is in that block, unchanged", () => readTransaction(proof, block));
  const signer = await verifySigner(step, head, roster);
  return {
    transaction,
    block: describeBlock(block, proof.position),
    members: [...roster.allMembers.values()],
    head: { ...describeHead(head), signer },
  };
}

const describeBlock = (block, position) => ({
  index: Number(block.index),
  position: Number(position),
  transactions: Number(block.count),
  hash: toHex(block.hash),
  time: isoOf(block.timestamp),
  sealer: block.sealerName,
});
const describeHead = ({ size, root, note, cosigners = [], witnesses = [], recoveries = [] }) => ({ size: Number(size), root: toHex(root), note, cosigners, witnesses, recoveries });

// The parts of a proof

function readHead(proof, clusterId) {
  const head = parseHead(proof.head);
  if (head.origin !== ORIGIN + clusterId) fail("head", "The head belongs to a different cluster.");
  if (head.size !== proof.size) fail("size", `The proof is for ${blocks(proof.size)}, but its head covers ${blocks(head.size)}.`);
  return [`It covers ${blocks(head.size)}. Its signature is verified in a later step.`, head];
}

/** Replay the membership changes from block 0, with the checks that a follower applies. */
async function readMembers(proof, head) {
  const events = [];
  let roster = null;
  for (const [number, part] of proof.members.entries()) {
    const field = `members[${number}]`;
    const block = await openBlock(field, part);
    if (block.count !== 1n || !isEqual(await leafOf(part.transaction), block.root)) {
      fail(field, `The transaction given for block ${block.index} does not match that block's transactions root.`);
    }
    if (roster === null) {
      if (!isEqual(block.hash, proof.cluster_id)) fail(field, "The hash of the first block does not match the cluster id.");
      roster = new Roster(await readGenesis(field, block, part));
      events.push(`Block 0, whose hash is the cluster id, lists ${list(roster.latest.members.map(({ name }) => name))}.`);
    } else {
      if (block.index <= roster.latest.index) fail(`${field}.index`, "The membership changes are out of order.");
      const recorded = readChange(field, part.transaction);
      const sealers = recorded.change === WITH_KEY ? new Set([roster.latest.recoveryKey]) : roster.electors(block.index);
      await checkSeal(field, block, proof.cluster_id, sealers);
      roster.take(field, block, recorded);
      events.push(`Block ${block.index} ${CHANGE_VERBS[recorded.change]} ${recorded.member?.name ?? recorded.key}.`);
    }
    await checkInclusion(field, part, block, head);
  }
  return [events.join(" "), roster];
}

const CHANGE_VERBS = {
  add: "added",
  promote: "promoted",
  remove: "removed",
  move: "changed the address of",
  recover: "is a forced recovery that kept only",
  [WITH_KEY]: "is a forced recovery with the recovery key, which replaced all members with",
  [SET_KEY]: "registered the recovery key",
};

async function readBlock(field, part, proof, head, roster) {
  const block = await openBlock(field, part);
  await checkInclusion(field, part, block, head);
  if (block.index === 0n) {
    if (!isEqual(block.hash, proof.cluster_id)) fail(field, "The hash of block 0 does not match the cluster id.");
    if (!isZero(part.signature)) fail(`${field}.signature`, "Block 0 must not have a signature.");
    return [`It is the genesis block, created on ${showTime(isoOf(block.timestamp))}.`, { ...block, sealerName: null }];
  }
  await checkSeal(field, block, proof.cluster_id, roster.electors(block.index));
  const sealerName = roster.allMembers.get(toHex(block.sealer))?.name ?? "the recovery key";
  return [`It is block ${block.index}, which ${sealerName} sealed on ${showTime(isoOf(block.timestamp))}.`, { ...block, sealerName }];
}

async function readTransaction(proof, block) {
  const { id, user, kind, payload } = decodeTransaction("transaction", proof.transaction);
  const uuid = toUuid(id);
  if (proof.id !== uuid) fail("id", `The transaction's id, ${uuid}, differs from the id stated in the proof.`);
  const leaf = await leafOf(proof.transaction);
  if (!(await isIncluded(leaf, proof.position, block.count, proof.transaction_path, block.root))) {
    fail("transaction_path", "The transaction does not match the block's transactions root. It was modified or is not in that block.");
  }
  const texts = { payload_json: toJson(payload), payload_fields: toFields(payload) };
  const transaction = { id: uuid, user_id: user, kind, payload: toPlain(payload), ...texts };
  const place = block.count === 1n ? "the only transaction" : `transaction ${proof.position + 1n} of ${block.count}`;
  return [`It is ${place} in block ${block.index}.`, transaction];
}

/** Decode and check a block header. Returns its fields, its hash and its signature. */
async function openBlock(field, { index, header, signature }) {
  if (signature.length !== 64) fail(`${field}.header`, `The block signature has ${signature.length} bytes instead of 64.`);
  const block = decodeHeader(`${field}.header`, header);
  if (block.version !== BLOCK_VERSION) {
    fail(`${field}.header`, `The block has format version ${block.version}, but this page supports only version ${BLOCK_VERSION}.`);
  }
  if (block.index !== index) fail(`${field}.index`, `The proof states block ${index}, but the header is that of block ${block.index}.`);
  if (block.timestamp > LATEST_US) fail(`${field}.header`, "The block's timestamp is out of range.");
  return { ...block, hash: await sha256(header), signature };
}

async function checkSeal(field, block, clusterId, sealers) {
  const sealer = toHex(block.sealer);
  if (!isEqual(block.clusterId, clusterId)) fail(`${field}.header`, `Block ${block.index} belongs to a different cluster.`);
  if (!sealers.has(sealer)) {
    fail(`${field}.header`, `Block ${block.index} was sealed by key ${sealer}, which was not a member at that time.`);
  }
  if (!(await isSigned(block.sealer, block.hash, block.signature))) {
    fail(`${field}.signature`, `The signature of block ${block.index} does not match its header.`);
  }
}

async function checkInclusion(field, { history_path: path }, { index, hash }, { size, root }) {
  if (index >= size) fail(`${field}.index`, `Block ${index} is beyond the signed head, which covers ${blocks(size)}.`);
  if (!(await isIncluded(await leafOf(hash), index, size, path, root))) {
    fail(`${field}.history_path`, `Block ${index} does not match the root of the signed head, so it is not in that chain.`);
  }
}

// Policies: the same rules as node/proofs/policy.py and quorum.py

const POLICY_STEP = "The head satisfies the policy";
const WITNESS_STEP = "Witnesses cosigned the head";
const POLICY_STEPS = [POLICY_STEP, WITNESS_STEP];
const POLICY_FIELDS = ["cluster_id", "keys", "threshold", "accepted_recoveries", "witnesses", "witness_threshold"];
const MAX_WITNESSES = 16;
const majorityOf = (count) => Math.floor(count / 2) + 1;

/** Validate a policy and fill in its defaults. Throws a TypeError. */
async function readPolicy(given, clusterId) {
  const reject = (detail) => {
    throw new TypeError(`Invalid policy: ${detail}.`);
  };
  const hashes = (name, values = []) => {
    const isValid = Array.isArray(values) && values.every((one) => typeof one === "string" && /^[0-9a-f]{64}$/i.test(one));
    return isValid ? new Set(values.map((one) => one.toLowerCase())) : reject(`each value in ${name} must be 64 hexadecimal characters`);
  };
  if (typeof given !== "object" || Array.isArray(given)) reject("it is not an object");
  const unknown = Object.keys(given).find((name) => !POLICY_FIELDS.includes(name));
  if (unknown !== undefined) reject(`${unknown} is not a field of a policy`);
  if (!hashes("cluster_id", [given.cluster_id ?? clusterId]).has(clusterId)) reject(`it belongs to another cluster, ${given.cluster_id}`);
  const keys = hashes("keys", given.keys);
  const thresholdOf = (name, count) => {
    const value = given[name] ?? (count > 0 ? majorityOf(count) : null);
    const isValid = value === null || (Number.isInteger(value) && value >= 1 && value <= count);
    return isValid ? value : reject(`${name} must be from 1 to the number of distinct keys (${count})`);
  };
  const { witnesses: vkeys = [] } = given;
  if (!Array.isArray(vkeys) || vkeys.length > MAX_WITNESSES) reject(`witnesses must be a list of at most ${MAX_WITNESSES} vkeys`);
  const witnesses = await Promise.all(vkeys.map(async (vkey) => (await readWitness(vkey)) ?? reject(`${vkey} is not the vkey of a witness`)));
  if (new Set(witnesses.map(({ key }) => toHex(key))).size < witnesses.length) reject("witnesses must list each key only once");
  const accepted = hashes("accepted_recoveries", given.accepted_recoveries);
  return { keys, threshold: thresholdOf("threshold", keys.size), accepted, witnesses, witnessThreshold: thresholdOf("witness_threshold", witnesses.length) };
}

/** Parse the vkey of an Ed25519 witness (C2SP tlog-cosignature). Return null if it is invalid. */
async function readWitness(vkey) {
  const [, name, id, encoded] = (typeof vkey === "string" && /^([^+\p{C}\p{Z}]{1,255})\+([0-9a-f]{8})\+([A-Za-z0-9+/]{44})$/u.exec(vkey)) || [];
  if (name === undefined) return null;
  const raw = Uint8Array.from(atob(encoded), (one) => one.charCodeAt(0));
  const hash = await sha256(encode(`${name}\n`), raw);
  return raw[0] === 4 && toHex(hash.subarray(0, 4)) === id ? { vkey, name, id, key: raw.subarray(1) } : null;
}

/** Check that enough of the policy's witnesses cosigned the head. An invalid cosignature of any of them rejects the head. */
async function checkWitnesses({ witnesses, witnessThreshold: required }, head) {
  const found = new Map();
  for (const { name, keyId, signature } of head.signatures) {
    const witness = witnesses.find((one) => one.name === name && one.id === toHex(keyId));
    if (witness === undefined) continue;
    const seconds = BigInt(`0x${toHex(signature.subarray(0, 8))}`);
    const message = encode(`cosignature/v1\ntime ${seconds}\n${head.text}`);
    if (seconds >> 63n || !(await isSigned(witness.key, message, signature.subarray(8)))) fail("head", `The cosignature of ${name} is invalid.`);
    const micros = seconds * 1_000_000n;
    if (!found.has(witness)) found.set(witness, { vkey: witness.vkey, timestamp: isoOf(micros < LATEST_US ? micros : LATEST_US) });
  }
  if (found.size < required) {
    const missing = list(witnesses.filter((one) => !found.has(one)).map(({ name }) => name));
    fail("head", `The head has ${found.size} of the ${required} required witness cosignatures (missing: ${missing}).`);
  }
  const names = [...found].map(([{ name }, { timestamp }]) => `${name} (${showTime(timestamp)})`);
  return [`${list(names)} cosigned it. The policy requires ${required} of ${witnesses.length}.`, [...found.values()]];
}

/** The members whose signatures count, and the number that must sign. */
class Quorum {
  constructor(members, threshold = majorityOf(members.length)) {
    Object.assign(this, { members, threshold });
  }

  static ofVoters({ members }) {
    return new Quorum(members.filter(({ role }) => role === "voter"));
  }

  signers(keys) {
    return this.members.filter((member) => keys.includes(member.public_key)).map(({ name }) => name);
  }

  /** Describe the missing signatures, or return null if enough members are among `keys`. */
  shortfall(keys) {
    const count = this.signers(keys).length;
    const missing = list(this.members.filter((member) => !keys.includes(member.public_key)).map(({ name }) => name));
    return count >= this.threshold ? null : `${count} of the ${this.threshold} required signatures (missing: ${missing || "pinned keys that are not members"})`;
  }
}

/** Determine the quorum, keep it in `roster.quorum`, and check that it signed the head. */
async function checkPolicy(policy, proof, head, roster) {
  const keys = await signersOf(head, roster.allMembers.keys());
  for (const { index, block_hash: hash } of head.recoveries) {
    if (!policy.accepted.has(hash)) {
      fail("members", `Block ${index} is a forced recovery that the policy does not accept. If the cluster's operator confirms it, accept its hash, ${hash}.`);
    }
  }
  const pinned = [...roster.allMembers.values()].filter((member) => policy.keys.has(member.public_key));
  roster.quorum = policy.threshold === null ? await followVoters(proof, roster, keys) : new Quorum(pinned, policy.threshold);
  const names = await namesOf(head, roster);
  const required = policy.threshold === null ? `of the ${roster.quorum.members.length} voters` : "of the pinned keys";
  return [`${list(names)} signed it. The policy requires ${roster.quorum.threshold} ${required}.`, names];
}

/** Follow the voters from block 0 through each change that a majority of a trusted set of voters has signed. */
async function followVoters(proof, roster, headKeys) {
  let [trusted, failure] = [[Quorum.ofVoters(roster.entries[0])], null]; // the newest set comes first
  for (const [number, entry] of [...roster.entries.entries()].slice(1)) {
    const [field, { approval }, keys] = [`members[${number}].approval`, proof.members[number], [...headKeys]];
    if (approval !== undefined) {
      const note = parseHead(approval, field);
      const expected = `bitnexus-change/${toHex(proof.cluster_id)}\n${entry.index}\n${btoa(String.fromCharCode(...fromHex(entry.hash)))}\n`;
      if (note.text !== expected) fail(field, `The note is not the approval of block ${entry.index}.`);
      keys.push(...(await signersOf(note, roster.allMembers.keys(), field)));
    }
    const voters = Quorum.ofVoters(entry);
    const [before, after] = [trusted[0], voters].map(({ members }) => members.map((member) => member.public_key).sort().join());
    if (entry.isFresh) [trusted, failure] = [[voters], null];
    else if (before === after) failure = null;
    else if (trusted.some((earlier) => earlier.signers(keys).length >= earlier.threshold)) [trusted, failure] = [[voters, ...trusted], null];
    else failure ??= `Block ${entry.index} changes the voters with ${trusted[0].shortfall(keys)}.`;
  }
  return failure === null ? trusted[0] : fail("members", failure);
}

/** Return the names of the members that signed a note, which must satisfy the policy if there is one. */
async function namesOf(note, { quorum, allMembers }, field = "head") {
  const keys = await signersOf(note, allMembers.keys(), field);
  if (!quorum) return keys.length > 0 ? [...new Set(keys)].map((key) => allMembers.get(key).name) : fail(field, UNSIGNED);
  const shortfall = quorum.shortfall(keys);
  return shortfall === null ? quorum.signers(keys) : fail(field, `The ${field === "head" ? "head" : "signed note"} has ${shortfall}.`);
}

// Signed heads: C2SP tlog-checkpoint

/** Parse a signed head into `{ origin, size, root, text, note, signatures }` without verifying its signatures. */
function parseHead(note, field = "head") {
  const other = (why) => fail(field, `Invalid signed head: ${why}.`);
  if (encode(note).length > MAX_NOTE_BYTES) other("it is too long");
  if (/[\x00-\x09\x0b-\x1f]/.test(note)) other("it contains a control character");
  const end = note.lastIndexOf("\n\n");
  if (end < 0 || !note.endsWith("\n") || end === note.length - 2) other("expected an empty line followed by signatures");
  const lines = note.slice(0, end).split("\n");
  const [origin, size, encoded] = lines;
  if (lines.length < 3 || !lines.every(Boolean)) other("expected lines for the origin, size and root");
  if (!/^(0|[1-9][0-9]{0,18})$/.test(size)) other("the size is not a whole number");
  const root = fromBase64(encoded);
  if (root?.length !== 32) other("the root is not 32 bytes of base64");
  const signatures = note.slice(end + 2, -1).split("\n").map((line) => {
    const [, name, signature] = /^\u2014 ([^ ]*) ?(.*)$/su.exec(line) ?? [];
    const raw = name && fromBase64(signature);
    if (!raw || raw.length <= 4 || /\+|\x85|[^\S\ufeff]/.test(name)) other("a signature line is malformed");
    return { name, keyId: raw.subarray(0, 4), signature: raw.subarray(4) };
  });
  return { origin, size: BigInt(size), root, text: note.slice(0, end + 1), note, signatures };
}

/** Return the first key among `keys` that signed a head. */
async function signerOf(head, keys) {
  return (await signersOf(head, keys))[0] ?? fail("head", UNSIGNED);
}

/** Return the keys among `keys` that signed a note. An invalid signature by any of them rejects the note. */
async function signersOf({ origin, text, signatures }, keys, field = "head") {
  const known = new Map();
  for (const key of keys) {
    const hash = await sha256(encode(`${origin}\n\x01`), fromHex(key));
    known.set(toHex(hash.subarray(0, 4)), key);
  }
  const signers = [];
  for (const { name, keyId, signature } of signatures) {
    const key = name === origin ? known.get(toHex(keyId)) : undefined;
    if (key === undefined) continue;
    if (!(await isSigned(fromHex(key), encode(text), signature))) {
      fail(field, "The signature of the head does not match its contents.");
    }
    signers.push(key);
  }
  return signers;
}

/** Verify that the chain of an old head is a prefix of the current chain (RFC 9162, section 2.1.4.2). */
async function checkConsistency(old, current, consistency) {
  const covered = blocks(old.size);
  if (old.size > current.size) fail("head", `The saved head covers ${covered}, but the chain has only ${blocks(current.size)}. The chain was truncated.`);
  const { path } = readShape(readJson(decodeText(consistency)), CONSISTENCY, "consistency");
  if (!(await isPrefix(old, current, path))) {
    fail("path", `The current chain does not start with the ${covered} of the saved head. The chain was rewritten.`);
  }
  return [`The current chain has ${blocks(current.size)} and starts with the ${covered} of the saved head.`];
}

// The public functions are checkProof, checkHead, parseHead and showTime. The other names serve the verifiers of accounts.
export { POLICY_STEPS, checkHead, checkProof, describeBlock, describeHead, inSteps, namesOf, parseHead, readBlock, readPolicy, showTime, verifyAnchor, verifySigner };
