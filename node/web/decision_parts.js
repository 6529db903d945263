// Decodes the disclosed parts of a decision (docs/reference/spec/formats.md), and describes its operation.
//
// This module must accept exactly the encodings that node/proofs/parts.py accepts.

import { LATEST_US, isoOf, toHex, toUuid } from "./proof_basics.js";
import { asList, asText, asUnsigned } from "./proof_json.js";
import { Reader } from "./msgpack.js";

const RECORDS = ["condition", "record"];
const VERDICTS = `accepted itemized insufficient_funds unknown_account account_exists account_closed account_not_empty currency_mismatch
  too_many_decimals overflow condition_failed unknown_transfer not_held hold_expired exceeds_hold not_divisible already_reversed
  not_reversible signature_required exceeds_transfer ceiling_exceeded account_frozen unbounded request_expired period_locked
  period_not_ended group_declined too_large`.split(/\s+/);

const toMap = (object) => new Map(Object.entries(object));

/**
 * Return an operation's type, scope, terms and payload as a Map without nulls.
 *
 * The text "none" removes a ceiling, a freeze or a lock. The bounds of a transfer from sources are included only for a decline,
 * so that no reader can mistake them for the amount that moved.
 */
function describeOperation({ user, kind, payload, terms: { options = {}, signers, ...terms } }, isDeclined) {
  const fields = { ...terms, ...(signers && { keys: signers.keys.map(toHex), threshold: signers.threshold }) };
  if (terms.type === "transfer") {
    fields.postings = options.draw ? null : terms.postings.map(toMap);
    fields.if_version = terms.if_version.length > 0 ? new Map(terms.if_version.map(({ account, version }) => [account, version])) : null;
  }
  if (terms.type === "lock_period") fields.through ??= "none";
  Object.assign(fields, describeOptions(options, isDeclined));
  if (RECORDS.includes(terms.type)) Object.assign(fields, { user_id: user, kind, payload });
  else Object.assign(fields, { account: ["open", "update"].includes(terms.type) ? user : null, metadata: payload });
  return new Map(Object.entries(fields).filter(([, value]) => value !== null));
}

const describeOptions = ({ draw, group, if_available: ranges, postings, valid_until_us: until, ...others }, hasBounds) => ({
  ...Object.fromEntries(Object.entries(others).map(([name, value]) => [name, value ?? "none"])),
  ...(draw && { sources: draw.sources, to: draw.target, currency: draw.currency }),
  ...(draw && hasBounds && { at_least: draw.at_least, up_to: draw.up_to ?? "all" }),
  ...(group && { group: toMap({ ...group, digest: toHex(group.digest) }) }),
  ...(ranges && { if_available: new Map(ranges.map(({ account, ...bounds }) => [account, toMap(bounds)])) }),
  ...(postings && { postings: postings.map(toMap) }),
  ...(until !== undefined && { valid_until: isoOf(until) }),
});

// Encodings. Each parser returns undefined for an invalid value.

/** The depth at which `Reader` starts for values that are not payloads. They are nested less deeply than this. */
const FIELDS = -8;

function decode(field, raw, parse) {
  const reader = new Reader(field, raw);
  const value = parse(reader.value(FIELDS));
  reader.end();
  return value ?? reader.stop();
}

/** Decode an operation. `content` holds the pieces of its encoding without signatures, which its clients sign. */
function decodeOperation(field, raw) {
  const reader = new Reader(field, raw);
  reader.begin(6);
  const starts = [];
  const operation = OPERATION([FIELDS, FIELDS, FIELDS, 1, FIELDS, FIELDS].map((depth) => {
    starts.push(reader.at);
    return reader.value(depth);
  }));
  reader.end();
  const [termsAt, signaturesAt] = starts.slice(-2);
  const content = (operation ?? reader.stop()).terms.type === "record"
    ? [Uint8Array.of(0x94), raw.subarray(1, termsAt)] // an array of four: the plain record
    : [raw.subarray(0, signaturesAt), Uint8Array.of(0x90)]; // an empty array of signatures
  return { ...operation, content };
}

const when = (test) => (value) => (test(value) ? value : undefined);
const orNull = (parse) => (value, place) => (value === null ? null : parse(value, place));
const asBytes = when((value) => value instanceof Uint8Array);
const asId = (value) => (asBytes(value)?.length === 16 ? toUuid(value) : undefined);
const asBytesOf = (length) => when((value) => asBytes(value)?.length === length);
const asInteger = when((value) => typeof value === "bigint");
const asBoolean = when((value) => typeof value === "boolean");
const asUnits = (value) => (/^(0|-?[1-9][0-9]{0,37})$/.test(asText(value)) ? BigInt(value) : undefined);
const asAmount = when((value) => /^-?[0-9]{1,38}(\.[0-9]{1,18})?$/.test(asText(value)));
const asMicros = when((value) => asUnsigned(value) <= LATEST_US);
const asOneOf = (...choices) => when((value) => choices.includes(value));
const nonEmpty = (parse) => (value) => (value?.length > 0 ? parse(value) : undefined);

/** Parse an array with exactly the fields of `shape`, in order, into an object. */
const asFields = (shape) => (value) => {
  const names = Object.keys(shape);
  if (!Array.isArray(value) || value.length !== names.length) return undefined;
  const fields = names.map((name, at) => [name, shape[name](value[at])]);
  return fields.some(([, one]) => one === undefined) ? undefined : Object.fromEntries(fields);
};

/** Parse a non-empty map that has only keys of `shape`, among them all `required` keys, into an object. */
const asMap = (shape, ...required) => (value) => {
  if (!(value instanceof Map) || value.size === 0 || !required.every((name) => value.has(name))) return undefined;
  const fields = Array.from(value, ([name, one]) => [name, Object.hasOwn(shape, name) ? shape[name](one) : undefined]);
  return fields.some(([, one]) => one === undefined) ? undefined : Object.fromEntries(fields);
};

/**
 * Parse an array whose first element, a tag of the JavaScript type `tagType`, selects one of `shapes`.
 *
 * A shape is a list of groups of fields. Each group after the first is omitted if it is the last and all of its fields are null.
 */
const asTagged = (tagType, shapes) => (value) => {
  if (!Array.isArray(value) || typeof value[0] !== tagType || !Object.hasOwn(shapes, value[0])) return undefined;
  const [first, ...optional] = shapes[value[0]];
  const shape = { type: String, ...first };
  for (const group of optional) if (value.slice(Object.keys(shape).length).some((one) => one !== null)) Object.assign(shape, group);
  return asFields(shape)(value);
};

const LEAF = asFields({
  id: asId,
  verdict: asOneOf(...VERDICTS),
  hashes: nonEmpty(asList(asBytes)),
});
const AUTHOR = when((value) => /^[A-Za-z0-9_-]{1,63}$/.test(asText(value) ?? ""));
const SIGNERS = orNull(asFields({ threshold: asInteger, keys: asList(asBytesOf(32)) }));
const BOOKING = { date: orNull(asText), memo: orNull(asText), reference: orNull(asText) };
const FOLLOW_UP = { ...BOOKING, original: asId };
const POSTINGS = asList(asFields({ account: asText, amount: asAmount, currency: asText }));
const FROZEN = asOneOf("debits", "all");
/** A canonical map omits each default value, so these parsers reject the defaults. */
const optionsOf = (shape) => ({
  options: asMap({ group: asFields({ position: asInteger, size: asInteger, digest: asBytesOf(32) }), valid_until_us: asMicros, ...shape }),
});
const CONTROL_OPTIONS = { ceiling: orNull(asText), sets_metadata: asOneOf(true) };
const PART_OPTIONS = { amount: asText, postings: nonEmpty(POSTINGS) };
const FORCE = { force: asOneOf(true) };
const OPERATION = asFields({
  id: asId,
  user: asText,
  kind: asText,
  payload: (value) => value,
  terms: asTagged("string", {
    open: [{ currency: asText, decimals: asInteger, floor: orNull(asText) }, { signers: SIGNERS }, optionsOf(CONTROL_OPTIONS)],
    update: [
      { sets_floor: asBoolean, floor: orNull(asText), closed: orNull(asBoolean) },
      { signers: SIGNERS },
      optionsOf({ ...CONTROL_OPTIONS, frozen: orNull(FROZEN) }),
    ],
    lock_period: [{ through: orNull(asText) }, optionsOf({})],
    transfer: [
      { ...BOOKING, postings: POSTINGS, hold_s: orNull(asInteger), if_version: asList(asFields({ account: asText, version: asInteger })) },
      optionsOf({
        ...FORCE,
        draw: asFields({ sources: asList(asText), target: asText, currency: asText, at_least: orNull(asText), up_to: orNull(asText) }),
        if_available: nonEmpty(asList(asFields({ account: asText, min: orNull(asText), max: orNull(asText) }))),
      }),
    ],
    capture: [{ ...FOLLOW_UP, amount: orNull(asText) }, optionsOf({ ...FORCE, final: asOneOf(false), postings: nonEmpty(POSTINGS) })],
    void: [FOLLOW_UP, optionsOf(PART_OPTIONS)],
    expire: [FOLLOW_UP],
    reverse: [FOLLOW_UP, optionsOf({ ...PART_OPTIONS, ...FORCE })],
    increase: [FOLLOW_UP, optionsOf({ ...PART_OPTIONS, ...FORCE, hold_s: asInteger })],
    condition: [{ last: orNull(asId) }],
    record: [{}],
  }),
  signatures: asList(asFields({ key: asBytesOf(32), signature: asBytesOf(64) })),
});
const RESULT = asTagged("bigint", {
  1: [
    {
      name: asText, currency: asText, decimals: when((value) => asUnsigned(value) <= 18n), version: asInteger,
      amount: asUnits, balance: asUnits, held: asUnits, floor: orNull(asUnits), initial_floor: orNull(asUnits), closed: asBoolean,
    },
    { signers: SIGNERS, initial_signers: SIGNERS },
    { controls: asMap({ ceiling: asUnits, frozen: FROZEN, initial_ceiling: asUnits, metadata_id: asBytes }) },
  ],
  2: [
    { transfer: asBytes, status: asOneOf("posted", "held", "captured", "voided", "expired", "reversed", "declined"), deadline_us: orNull(asInteger) },
    { remainder: asMap({ is_captured: asOneOf(true), postings: POSTINGS, previous_deadline_us: asInteger }, "postings") },
  ],
  3: [{ account: orNull(asText), available: orNull(asText), last: orNull(asId) }],
  4: [{ postings: POSTINGS }],
  5: [{ through: orNull(asText) }],
});

export { AUTHOR, LEAF, RESULT, asBoolean, asMicros, decode, decodeOperation, describeOperation, orNull, when };
