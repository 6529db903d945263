// Reads the JSON of a proof strictly: without rounding, and without unknown or repeated fields.

import { fail, fromHex, toHex } from "./proof_basics.js";

const MAX_PROOF_BYTES = 16 << 20;
const MAX_DIGITS = 4_300;

/** Decode a file as UTF-8, or as UTF-16 if it has the byte order mark that some shells write. */
function decodeText(given) {
  if (typeof given === "string") return given;
  const bytes = new Uint8Array(given);
  const encoding = { "fffe": "utf-16le", "feff": "utf-16be" }[toHex(bytes.subarray(0, 2))] ?? "utf-8";
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes);
  } catch {
    return fail("$", "The file is not UTF-8 or UTF-16 text.");
  }
}

/** Parse JSON losslessly: integers become BigInt, and objects become lists of `[name, value]` pairs. */
function readJson(text) {
  const token =
    // eslint-disable-next-line no-control-regex -- JSON strings must not contain control characters
    /[ \t\n\r]*(?:([{}[\],:])|("[^"\\\x00-\x1f]*(?:\\[^\x00-\x1f][^"\\\x00-\x1f]*)*")|(-?(?:0|[1-9]\d*))(\.\d+)?([eE][+-]?\d+)?|(true|false|null))/y;
  const stop = () => fail("$", "The file is not valid JSON. It may be truncated.");
  const next = () => token.exec(text) ?? stop();
  const items = (close, depth, item) => {
    const found = [];
    if (depth > 5) stop();
    let one = next();
    if (one[1] === close) return found;
    for (;;) {
      found.push(item(one));
      const [, mark] = next();
      if (mark === close) return found;
      if (mark !== ",") stop();
      one = next();
    }
  };
  const value = ([, mark, string, whole, fraction, exponent, word], depth) => {
    if (string !== undefined) return readString(string) ?? stop();
    if (whole !== undefined) return fraction || exponent ? Number(whole + (fraction ?? "") + (exponent ?? "")) : readInteger(whole) ?? stop();
    if (word !== undefined) return JSON.parse(word);
    if (mark === "[") return items("]", depth, (one) => value(one, depth + 1));
    if (mark !== "{") stop();
    return Entries.from(items("}", depth, (one) => {
      const name = one[2] === undefined ? stop() : readString(one[2]) ?? stop();
      if (next()[1] !== ":") stop();
      return [name, value(next(), depth + 1)];
    }));
  };
  const read = value(next(), 0);
  return /^[ \t\n\r]*$/.test(text.slice(token.lastIndex)) ? read : stop();
}

/** The members of a JSON object. */
class Entries extends Array {}

const readInteger = (digits) => (digits.length > MAX_DIGITS ? null : BigInt(digits));

/** Parse a JSON string. Returns null if it has an invalid escape or an unpaired surrogate. */
function readString(text) {
  try {
    const read = JSON.parse(text);
    return /\p{Surrogate}/u.test(read) ? null : read;
  } catch {
    return null;
  }
}

/** Read an object with exactly the keys of `shape`, of which only `approval`, `author`, `booking`, `first_lock` and `summary` are optional. Each value of `shape` is a parser that returns undefined for invalid input. */
function readShape(entries, shape, place) {
  if (!(entries instanceof Entries)) fail("$", `Invalid proof: ${place} is not an object.`);
  const read = {};
  for (const [name, value] of entries) {
    if (Object.hasOwn(read, name)) fail("$", `Invalid proof: ${place}.${name} occurs more than once.`);
    const known = Object.hasOwn(shape, name) ? shape[name](value, `${place}.${name}`) : undefined;
    read[name] = known === undefined ? fail("$", `Invalid proof: ${place}.${name} does not conform to the format.`) : known;
  }
  const missing = Object.keys(shape).find((name) => !Object.hasOwn(read, name) && !["approval", "author", "booking", "first_lock", "summary"].includes(name));
  return missing === undefined ? read : fail("$", `Invalid proof: ${place}.${missing} is missing.`);
}

const asUnsigned = (value) => (typeof value === "bigint" && value >= 0n ? value : undefined);
const asSize = (value) => (asUnsigned(value) > 0n ? value : undefined);
const asText = (value) => (typeof value === "string" ? value : undefined);
const asHex = (value) => (typeof value === "string" && value.length % 2 === 0 && /^[0-9a-f]*$/.test(value) ? fromHex(value) : undefined);
const asHash = (value) => (value?.length === 64 ? asHex(value) : undefined);
const asList = (read) => (value, place) => {
  if (!Array.isArray(value) || value instanceof Entries) return undefined;
  const items = value.map((one, number) => read(one, `${place}[${number}]`));
  return items.includes(undefined) ? undefined : items;
};
const SEALED = { index: asUnsigned, header: asHex, signature: asHex, history_path: asList(asHash) };
const MEMBERS = { ...SEALED, transaction: asHex, approval: asText };
const asObjects = (shape) => (value, place) => (value?.length > 0 ? asList((one, at) => readShape(one, shape, at))(value, place) : undefined);
const ANCHOR = { cluster_id: asHash, size: asSize, head: asText, members: asObjects(MEMBERS) };

function readProof(given, shape) {
  const length = typeof given === "string" ? given.length : given.byteLength;
  if (length > MAX_PROOF_BYTES) fail("$", "The file is too large to be a proof.");
  return readShape(readJson(decodeText(given)), shape, "proof");
}

export { ANCHOR, MAX_PROOF_BYTES, SEALED, asHash, asHex, asList, asObjects, asSize, asText, asUnsigned, decodeText, readJson, readProof, readShape };
