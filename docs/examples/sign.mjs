// Signs a transfer and posts it, with Node.js 26 or later and no packages. See docs/develop/signatures.md.
//
//   export BITNEXUS_NODES=http://127.0.0.1:8001 BITNEXUS_CLUSTER_ID=... BITNEXUS_TOKEN=...
//   node sign.mjs ada.pem ada shop 19.99 EUR order-17
import { createHash, createPrivateKey, createPublicKey, sign } from "node:crypto";
import { readFileSync } from "node:fs";

const sha256 = (bytes) => createHash("sha256").update(bytes).digest();
const join = (head, ...parts) => Buffer.concat([Buffer.from(head), ...parts]);

/** Encodes null, strings, buffers and arrays of up to 15 items as canonical MessagePack. */
function encode(value) {
  if (value === null) return join([0xc0]);
  if (Buffer.isBuffer(value)) return join([0xc4, value.length], value);
  if (Array.isArray(value) && value.length < 16) return join([0x90 + value.length], ...value.map(encode));
  if (typeof value !== "string") throw new TypeError(`cannot encode ${value}`);
  const text = Buffer.from(value);
  if (text.length < 32) return join([0xa0 + text.length], text);
  if (text.length < 256) return join([0xd9, text.length], text);
  return join([0xda, text.length >> 8, text.length & 0xff], text);
}

/** Removes needless zeros: "019.90" is signed as "19.9". */
function canonical(amount) {
  const [, whole, fraction] = /^0*(\d+)(?:\.(?=\d)(\d*?)0*)?$/.exec(amount) ?? [];
  if (whole === undefined) throw new RangeError(`${amount} is not an amount such as 19.99`);
  return fraction ? `${whole}.${fraction}` : whole;
}

/** Hashes a text id. The text must not spell a UUID, which would be its own id. */
function idOfText(text) {
  const id = sha256(`bitnexus-text-id/1\0${text}`).subarray(0, 16);
  id[6] = 0x80 | (id[6] & 0x0f);
  id[8] = 0x80 | (id[8] & 0x3f);
  return id;
}

/** Returns the 87 bytes to sign for the body of a transfer between two accounts. */
function signedBytes(clusterId, { from, to, amount, currency, id }) {
  const postings = [
    [from, `-${canonical(amount)}`, currency],
    [to, canonical(amount), currency],
  ];
  const [date, memo, reference, holdSeconds, metadata] = [null, null, null, null, null];
  const terms = ["transfer", date, memo, reference, postings, holdSeconds, []];
  const content = encode([idOfText(id), from, "transfer", metadata, terms, []]);
  return join("bitnexus-transaction/1\n", Buffer.from(clusterId, "hex"), sha256(content));
}

const [keyFile, from, to, amount, currency, id] = process.argv.slice(2);
const { BITNEXUS_NODES, BITNEXUS_CLUSTER_ID, BITNEXUS_TOKEN } = process.env;
if (!(id && BITNEXUS_NODES && BITNEXUS_CLUSTER_ID))
  throw new Error("set BITNEXUS_NODES and BITNEXUS_CLUSTER_ID, and pass KEYFILE FROM TO AMOUNT CURRENCY ID");

const privateKey = createPrivateKey(readFileSync(keyFile));
const publicKey = Buffer.from(createPublicKey(privateKey).export({ format: "jwk" }).x, "base64url");
const transfer = { from, to, amount, currency, id };
const signature = sign(null, signedBytes(BITNEXUS_CLUSTER_ID, transfer), privateKey);
const signatures = [{ key: publicKey.toString("hex"), signature: signature.toString("hex") }];

const response = await fetch(`${BITNEXUS_NODES.split(",")[0]}/api/v1/ledger/transfers`, {
  method: "POST",
  headers: {
    "content-type": "application/json",
    ...(BITNEXUS_TOKEN && { authorization: `Bearer ${BITNEXUS_TOKEN}` }),
  },
  body: JSON.stringify({ ...transfer, signatures }),
});
console.log(await response.text());
process.exitCode = response.ok ? 0 : 1;
