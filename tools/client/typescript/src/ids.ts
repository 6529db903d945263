// Generates ids, and derives the UUIDs that a node derives, so that each response can be checked against its request.
import { createHash, randomBytes } from "node:crypto";
import { InvalidContentError } from "./errors.js";

const MAX_TEXT_BYTES = 256;
/** A hexadecimal number as Python's `int` reads it. Nodes read 32 such characters as a UUID. */
const HEX_NUMBER = /^\p{White_Space}*\+?(?:0x_?)?([\p{Nd}a-f](?:_?[\p{Nd}a-f])*)\p{White_Space}*$/iu;

/** Returns the UUID under which the ledger records an id. A UUID is its own id, and any other text is hashed. */
export function idToUuid(id: string): string {
  if (typeof id !== "string" || !id.isWellFormed()) throw new InvalidContentError("id", "must be a string of valid Unicode");
  const bare = id.replaceAll("urn:", "").replaceAll("uuid:", "").replace(/^[{}]+|[{}]+$/g, "").replaceAll("-", "");
  const digits = [...bare].length === 32 && HEX_NUMBER.exec(bare)?.[1].replaceAll("_", "");
  if (digits && /[^0-9a-f]/i.test(digits)) {
    throw new InvalidContentError("id", 'looks like a UUID with digits outside ASCII. Add a prefix such as "order-"');
  }
  if (digits) return formatUuid(digits.toLowerCase().padStart(32, "0"));
  const size = Buffer.byteLength(id);
  if (size === 0 || size > MAX_TEXT_BYTES) throw new InvalidContentError("id", `must have 1 to ${MAX_TEXT_BYTES} bytes of UTF-8, not ${size}`);
  if (id.normalize() !== id) throw new InvalidContentError("id", "is not in Unicode's composed form (NFC). Call normalize() on it");
  return withVersion(8, createHash("sha256").update(`bitnexus-text-id/1\0${id}`).digest());
}

/** Returns a new UUID of version 7 (RFC 9562). */
export function newId(): string {
  const bytes = randomBytes(16);
  bytes.writeUIntBE(Date.now(), 0, 6);
  return withVersion(7, bytes);
}

/** Returns the UUID of a group's member that has no id. `first` is the first id that the group has. */
export function memberUuid(first: string, position: number): string {
  const hash = createHash("sha256").update("bitnexus-group-member/1\0").update(idToUuid(first).replaceAll("-", ""), "hex");
  return withVersion(8, hash.update(Uint8Array.of(position)).digest());
}

function withVersion(version: number, bytes: Buffer): string {
  bytes[6] = (bytes[6] & 0x0f) | (version << 4);
  bytes[8] = (bytes[8] & 0x3f) | 0x80;
  return formatUuid(bytes.toString("hex", 0, 16));
}

function formatUuid(hex: string): string {
  return hex.replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}
