// Checks arguments before anything is sent, and encodes them. JSON.stringify turns NaN into null and drops undefined,
// and a node reads both as an absent field: a hold would become a payment, and a partial refund a full refund.
import { isUint8Array } from "node:util/types";
import { InvalidContentError } from "./errors.js";
import { RULES } from "./generated.js";

const CALL_OPTIONS = { "signal?": "signal", "timeout_ms?": "duration" };
const TRUST = { "cluster_id?": "hash", "policy?": "Policy" };
const ACCOUNT_PROOF = { "by?": "string", "short?": "boolean", "at_index?": "integer", "policy?": "Policy" };
const SHAPES: Record<string, Record<string, string>> = {
  ...RULES,
  CallOptions: CALL_OPTIONS,
  ListOptions: { ...CALL_OPTIONS, "dry_run?": "boolean" },
  LedgerOptions: {
    urls: "string[]", "token?": "string", "ca?": "string", "ca_file?": "string", "cluster_id?": "hash", "incarnation?": "hash",
    "timeout_ms?": "duration", "attempt_timeout_ms?": "duration",
  },
  Policy: {
    cluster_id: "hash", "keys?": "string[]", "threshold?": "json", "accepted_recoveries?": "string[]", "witnesses?": "string[]", "witness_threshold?": "json",
  },
  Trust: TRUST,
  ExpectedDecision: { ...TRUST, "allow?": "string[]", "signed_by?": "hash[]" },
  ExpectedPayment: { ...TRUST, account: "string", amount: "string", currency: "string", "reference?": "string", "hold?": "document", "signed_by?": "hash[]" },
  DecisionProofRequest: { "account?": "string", "author?": "boolean", "allow?": "string[]", "policy?": "Policy" },
  BalanceProofRequest: { "at?": "string", ...ACCOUNT_PROOF },
  StatementProofRequest: { "from?": "string", "to?": "string", ...ACCOUNT_PROOF },
};
const SCALARS: Record<string, [expected: string, test: (value: unknown) => boolean]> = {
  string: ["a string", (value) => typeof value === "string"],
  integer: ["an integer", Number.isSafeInteger],
  boolean: ["true or false", (value) => typeof value === "boolean"],
  scalar: ["a string, a number or a boolean", (value) => /string|boolean/.test(typeof value) || Number.isFinite(value)],
  hash: ["64 lower-case hex digits", (value) => typeof value === "string" && /^[0-9a-f]{64}$/.test(value)],
  duration: ["a number above 0", (value) => typeof value === "number" && value > 0],
  document: ["a proof's JSON text, as a string or as bytes", (value) => typeof value === "string" || isUint8Array(value)],
  signal: ["an AbortSignal", isSignal],
};
/** The fields whose absence changes neither what a write moves nor whose data a read returns. */
const MAY_BE_UNDEFINED = /^(?!AccountsQuery\.(metadata|\w+_balance)$)(\w+Options\.(?!dry_run)|\w+Query\.(?!account$|under$|match$|\w*prefix$)|\w+\.(memo|reference|metadata|hold)$)/;
const MAX_DEPTH = 64;
/** The space for `names` in a query, which a node limits to 4,096 bytes. */
const MAX_NAMES_BYTES = 4000;

/** Returns a copy of `value` if it follows `rule`, which has the syntax of `RULES`. Throws InvalidContentError. */
export function checked<T>(value: T, rule: string, path: string): T {
  return copy(value, rule, path, 0) as T;
}

/** Percent-encodes an account's name. */
export function pathSegment(name: string): string {
  if (checked(name, "string", "account") === "") throw new InvalidContentError("account", "must not be empty");
  return encodeURIComponent(name);
}

/** Encodes query parameters. An object, such as `metadata`, becomes one parameter for each key. */
export function queryString(query: object): string {
  const pairs = Object.entries(query).flatMap(([name, value]) =>
    typeof value === "object" ? Object.entries(value).map(([key, one]) => [`${name}.${key}`, one]) : [[name, value]],
  );
  return pairs.filter(([, value]) => value !== undefined).map((pair) => pair.map(encodeURIComponent).join("=")).join("&");
}

/** Splits distinct names into the fewest lists that fit into `names`. Drops a name that does not fit alone, because no account has such a name. */
export function splitNames(names: readonly string[]): string[][] {
  const parts: string[][] = [];
  let freeBytes = 0;
  for (const name of new Set(names)) {
    const sizeBytes = encodeURIComponent(`${JSON.stringify(name)},`).length;
    if (sizeBytes > MAX_NAMES_BYTES) continue;
    if (sizeBytes > freeBytes) {
      parts.push([]);
      freeBytes = MAX_NAMES_BYTES;
    }
    parts[parts.length - 1].push(name);
    freeBytes -= sizeBytes;
  }
  return parts;
}

/** Accepts the AbortSignal of Node.js and that of another implementation, such as jsdom. */
function isSignal(value: unknown): boolean {
  const signal = value as Partial<AbortSignal> | undefined;
  return [signal?.addEventListener, signal?.removeEventListener, signal?.throwIfAborted].every((method) => typeof method === "function");
}

function copy(value: unknown, rule: string, path: string, depth: number): unknown {
  const refuse = (expected: string): never => {
    const shown = typeof value === "number" || value == null ? value : `this ${typeof value}`;
    throw new InvalidContentError(path, `must be ${expected}, not ${shown}`);
  };
  if (depth > MAX_DEPTH) throw new InvalidContentError(path.split(/[.[]/)[0], "is circular or nested too deeply");
  if (!path.isWellFormed() || (typeof value === "string" && !value.isWellFormed())) throw new InvalidContentError(path, "has an unpaired surrogate");
  if ((rule === "json" || rule === "scalar") && Number.isInteger(value) && !Number.isSafeInteger(value)) {
    throw new InvalidContentError(path, `${value} is not a safe integer, so JavaScript may have rounded it. Pass the exact number as a string`);
  }
  if (rule === "json") {
    const json = (value as { toJSON?: () => unknown } | null)?.toJSON;
    if (typeof json === "function") return copy(json.call(value), rule, path, depth + 1);
    if (value === null || SCALARS.scalar[1](value)) return value;
    if (typeof value !== "object") refuse("a JSON value");
    return copy(value, Array.isArray(value) ? "json[]" : "json{}", path, depth);
  }
  if (rule in SCALARS) return SCALARS[rule][1](value) ? value : refuse(SCALARS[rule][0]);
  const inner = rule.slice(0, -2);
  if (rule.endsWith("[]")) {
    if (!Array.isArray(value)) return refuse("an array");
    return Array.from(value, (item, index) => copy(item, inner, `${path}[${index}]`, depth + 1));
  }
  if (Object.prototype.toString.call(value) !== "[object Object]") refuse("a plain object");
  const object = value as Record<string, unknown>;
  if (!rule.endsWith("{}")) return copyFields(object, rule, path, depth);
  const entries = Object.entries(object).filter(([, item]) => item !== undefined || inner !== "json");
  return Object.fromEntries(entries.map(([key, item]) => [key, copy(item, inner, `${path}.${key}`, depth + 1)]));
}

function copyFields(object: Record<string, unknown>, shape: string, path: string, depth: number): object {
  const rules = SHAPES[shape];
  const unknown = Object.keys(object).find((name) => name.endsWith("?") || !(Object.hasOwn(rules, name) || `${name}?` in rules));
  if (unknown !== undefined) {
    const names = Object.keys(rules).join(", ").replaceAll("?", "");
    throw new InvalidContentError(`${path}.${unknown}`, `is not a known field. The fields are ${names}`);
  }
  const fields: Record<string, unknown> = {};
  for (const [key, rule] of Object.entries(rules)) {
    const name = key.replace("?", "");
    const value = object[name];
    if (value === undefined && key !== name) {
      if (!(name in object) || MAY_BE_UNDEFINED.test(`${shape}.${name}`)) continue;
      throw new InvalidContentError(`${path}.${name}`, "is undefined. Set a value, or leave the field out");
    }
    fields[name] = copy(value, rule, `${path}.${name}`, depth + 1);
  }
  return fields;
}
