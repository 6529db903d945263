// Records a transaction over a node's client port and looks up its receipt. See docs/reference/spec/formats.md.
//
//   npm install zeromq @msgpack/msgpack
//   node client.js 'tcp://127.0.0.1:9001?key=...' alice login '{"device": "phone"}'
"use strict";
const { randomBytes } = require("node:crypto");
const { encode, decode } = require("@msgpack/msgpack");
const { Dealer, curveKeyPair } = require("zeromq");

const Z85 = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";
const TIMEOUT_MS = 10_000;
const P = 2n ** 255n - 19n;
const hex = (bytes) => Buffer.from(bytes).toString("hex");

/** Converts a node's hex Ed25519 key to the Z85-encoded Curve25519 key that ZeroMQ needs. */
function curveKey(key) {
  const y = BigInt("0x" + hex(Buffer.from(key, "hex").reverse())) % 2n ** 255n;
  const u = ((1n + y) * power(P + 1n - y, P - 2n)) % P;
  const bytes = Buffer.from(u.toString(16).padStart(64, "0"), "hex").reverse();
  let text = "";
  for (let at = 0; at < 32; at += 4)
    for (let value = bytes.readUInt32BE(at), unit = 85 ** 4; unit >= 1; unit /= 85)
      text += Z85[Math.floor(value / unit) % 85];
  return text;
}

function power(base, exponent) {
  let result = 1n;
  for (; exponent; exponent >>= 1n, base = (base * base) % P)
    if (exponent & 1n) result = (result * base) % P;
  return result;
}

/** Returns a UUIDv7: the time in milliseconds, then random bits. */
function newId() {
  const id = randomBytes(16);
  id.writeUIntBE(Date.now(), 0, 6);
  id[6] = 0x70 | (id[6] & 0x0f);
  id[8] = 0x80 | (id[8] & 0x3f);
  return id;
}

/** Connects to a node. The returned `ask` sends one request and resolves to its outcome. */
function connect(url) {
  const { host, searchParams } = new URL(url);
  const keys = curveKeyPair();
  const socket = new Dealer({
    curveServerKey: curveKey(searchParams.get("key")),
    curvePublicKey: keys.publicKey,
    curveSecretKey: keys.secretKey,
    immediate: true,
    linger: 0,
    sendTimeout: 5_000,
    receiveTimeout: TIMEOUT_MS + 1_000,
  });
  socket.connect(`tcp://${host}`);
  let number = 0;

  async function ask(kind, ...fields) {
    const requestId = (number += 1);
    await socket.send(encode([1, [[kind, requestId, ...fields]]]));
    for (;;) {
      const [frame] = await socket.receive();
      const [, responses] = decode(frame, { useBigInt64: true });
      const response = responses.find(([id]) => id === requestId);
      if (response) return response[1][0]; // ignore late responses to abandoned requests
    }
  }
  return { ask, close: () => socket.close() };
}

async function main(url, user, kind, payload) {
  const node = connect(url);
  const id = newId();
  const transaction = encode([id, user, kind, JSON.parse(payload)], { sortKeys: true });
  const record = () => node.ask(1, "committed", TIMEOUT_MS, [transaction]);
  try {
    // Without a response the outcome is unknown. Retrying is safe: the id prevents a duplicate.
    show(await record().catch(record));
    show(await node.ask(2, id, true, TIMEOUT_MS));
  } finally {
    node.close();
  }
}

function show([kind, ...rest]) {
  if (kind === 0) {
    const [id, index, position, blockHash] = rest;
    console.log(`committed ${hex(id)} block ${index} position ${position} ${hex(blockHash)}`);
  } else {
    console.log(["", "pending", "refused", "not found"][kind], ...rest);
    process.exitCode = 1;
  }
}

main(...process.argv.slice(2)).catch((error) => {
  console.log("no response:", error.message);
  process.exitCode = 1;
});
