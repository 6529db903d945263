// Fetches proofs from a real cluster, directly and through a proxy that falsifies them. SETUP has the URL, the tokens and the cluster id.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { before, test, type TestContext } from "node:test";
import { Ledger, verifyDecision, verifyPayment, verifyStatement } from "bitnexus-ledger-client";

const { url, tokens, cluster_id } = JSON.parse(process.env.SETUP ?? "");
const ledger = new Ledger({ urls: [url], token: tokens.admin });
const [currency, policy] = ["EUR", { cluster_id }];
const [ada, shop] = ["ada/ü?&", "shop-proofs"];
const payment = { account: shop, amount: "5.00", currency };

before(async () => {
  for (const account of [ada, shop]) await ledger.openAccount({ account, currency, floor: "none" });
  await ledger.transfer({ id: "sale", postings: [payment, { account: ada, amount: "-5", currency }], date: "2020-03-01" });
  await ledger.reverse({ id: "refund", original: "sale" });
  await ledger.transfer({ id: "hold", from: ada, to: shop, amount: "7", currency, hold_s: 600 });
});

/** Returns a client whose requests get other query parameters, and whose responses are edited. */
async function proxied(t: TestContext, query: Record<string, string>, edit = (text: string) => text): Promise<Ledger> {
  const server = createServer(async (request, response) => {
    const target = new URL(request.url ?? "", url);
    for (const [name, value] of Object.entries(query)) {
      if (value) target.searchParams.set(name, value);
      else target.searchParams.delete(name);
    }
    const result = await fetch(target, { headers: { authorization: `Bearer ${tokens.admin}` } });
    response.writeHead(result.status).end(edit(await result.text()));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return new Ledger({ urls: [`http://127.0.0.1:${(server.address() as AddressInfo).port}`], cluster_id });
}

test("a proof discloses no account unless the request names it", async () => {
  for (const [request, account] of [[{}, null], [{ account: shop }, shop], [{ account: ada }, ada]] as const) {
    const { document } = await ledger.decisionProof("sale", request);
    assert.equal((await verifyPayment(document, { cluster_id, ...payment })).discloses, account);
    assert.equal(JSON.parse(document).decision.results.length, account ? 1 : 0);
  }
});

test("a proof shows whether its operation was forced", async () => {
  await ledger.atomic([{ open: { account: "card", currency } }, { open: { account: "network", currency } }]);
  const forcer = new Ledger({ urls: [url], token: tokens["read-pay-force"] });
  await forcer.transfer({ id: "offline", from: "card", to: "network", amount: "3", currency, force: true });
  const { document } = await ledger.decisionProof("offline");
  assert.equal((await verifyPayment(document, { cluster_id, account: "network", amount: "3", currency })).forced, true);
  assert.equal((await ledger.decisionProof("sale")).forced, false);
  assert.deepEqual((await ledger.statementProof("card")).entries.map(({ forced }) => forced), [false, true]);
});

test("a proof has no balance that a node added, and no entry outside its period", async (t) => {
  assert.equal((await (await proxied(t, { account: ada })).decisionProof("sale")).discloses, null);
  const april = await ledger.statementProof(ada, { by: "date", from: "2020-04-01", to: "2020-04-30" });
  assert.deepEqual([april.short, JSON.parse(april.document).blocks], [true, []]);
});

test("a proof discloses the author only on request, and only to a token without a scope", async () => {
  assert.equal((await ledger.getTransfer("sale")).author, "admin");
  assert.equal((await ledger.decisionProof("sale")).author, null);
  const { document } = await ledger.decisionProof("sale", { author: true, policy });
  assert.equal((await verifyPayment(document, { cluster_id, ...payment })).author, "admin");
  const forged = document.replace(Buffer.from("admin").toString("hex"), Buffer.from("alice").toString("hex"));
  await assert.rejects(verifyDecision(forged, { cluster_id }), { name: "ProofError", field: "author" });
  await assert.rejects(new Ledger({ urls: [url], token: tokens.shop }).decisionProof("sale", { author: true }), { name: "AccessError" });
});

test("BITNEXUS_CLUSTER_ID applies unless an option overrides it", async (t) => {
  t.after(() => delete process.env.BITNEXUS_CLUSTER_ID);
  const options = { urls: [url], token: tokens.admin };
  process.env.BITNEXUS_CLUSTER_ID = "1".repeat(64);
  await assert.rejects(new Ledger(options).decisionProof("sale"), { name: "ClusterMismatchError", message: /BITNEXUS_CLUSTER_ID/ });
  assert.equal((await new Ledger({ ...options, cluster_id }).decisionProof("sale")).cluster_id, cluster_id);
  process.env.BITNEXUS_CLUSTER_ID = "books";
  assert.throws(() => new Ledger(options), /BITNEXUS_CLUSTER_ID/);
});

test("a refund and a hold are not payments", async () => {
  const { document } = await ledger.decisionProof("refund");
  await assert.rejects(verifyPayment(document, { cluster_id, ...payment, account: ada }), /PaymentError.*reversal/);
  await assert.rejects(ledger.decisionProof("hold"), { name: "OutcomeError", outcome: "held" });
  await assert.rejects(ledger.decisionProof("unknown"), { name: "NotFoundError" });
});

test("a scoped token gets only its own balance", async () => {
  const scoped = new Ledger({ urls: [url], token: tokens.shop });
  assert.equal((await scoped.decisionProof("sale", { policy })).discloses, null);
  assert.equal((await scoped.balanceProof(shop)).closing_balance, "0.00");
  await assert.rejects(scoped.decisionProof("sale", { account: ada }), { name: "AccessError" });
  await assert.rejects(scoped.statementProof(ada), { name: "AccessError" });
});

test("a majority signs each page of each kind of statement", async (t) => {
  const paged = await proxied(t, { limit: "2" });
  for (const request of [{}, { by: "date" }, { by: "date", short: false }] as const) {
    const proved = await paged.statementProof(ada, { ...request, policy });
    assert.deepEqual([proved.document.trim().split("\n").length, proved.closing_held], [2, "7.00"]);
    assert.ok(proved.head.cosigners.length >= 2);
    assert.deepEqual(await verifyStatement(proved.document, { policy }), proved);
    await assert.rejects(verifyStatement(proved.document.split("\n")[0], { policy }), { name: "ProofError" });
  }
});

test("a balance is selected by a time, a day or a block", async () => {
  const { timestamp, index } = await ledger.getTransfer("sale");
  for (const request of [{ at: timestamp }, { at_index: index }]) assert.equal((await ledger.balanceProof(shop, request)).closing_balance, "5.00");
  for (const at of ["0001-01-01", "2020-03-31", "2020-03-31t10:00:00.1234567+05:30", "2020-03-31T10:00:00.5z", "2999-12-31", "9999-12-31"]) {
    assert.equal((await ledger.statementProof(shop, { from: at, to: at, by: "time" })).closing_balance, "0.00");
  }
  const march = await ledger.balanceProof(shop, { at: "2020-03-31", by: "date", short: false });
  assert.deepEqual([march.closing_balance, march.recorded_closing_balance], ["5.00", "0.00"]);
});

test("a forged proof and a valid proof of something else are rejected", async (t) => {
  const { index } = await ledger.getTransfer("sale");
  const lies: [Record<string, string>, (node: Ledger) => Promise<unknown>][] = [
    [{ account: shop }, (node) => node.decisionProof("sale", { account: ada })],
    [{ author: "true" }, (node) => node.decisionProof("sale")],
    [{ quorum: "" }, (node) => node.decisionProof("sale", { policy })],
    [{ to: "2020-03-31T00:00:00Z" }, (node) => node.balanceProof(shop)],
    [{ from: "2020-03-31" }, (node) => node.statementProof(shop, { by: "date" })],
    [{ by: "date" }, (node) => node.balanceProof(shop)],
    [{ short: "false" }, (node) => node.statementProof(shop, { by: "date" })],
    [{ size: "" }, (node) => node.balanceProof(shop, { at_index: index })],
  ];
  for (const [query, call] of lies) await assert.rejects(call(await proxied(t, query)), { name: "NotProvedError" }, JSON.stringify(query));
  const forger = await proxied(t, {}, (text) => text.replace('"position":0', '"position":1'));
  await assert.rejects(forger.decisionProof("sale"), /NotProvedError.*invalid proof/);
});

test("the proof of another transfer or account is rejected, also with an edited label", async (t) => {
  const [sale, refund, balance] = await Promise.all([ledger.decisionProof("sale"), ledger.decisionProof("refund"), ledger.balanceProof(shop)]);
  const swaps: [string, object, (node: Ledger) => Promise<{ document: string }>][] = [
    [sale.document, { id: refund.id }, (node) => node.decisionProof("refund")],
    [balance.document, { account: ada }, (node) => node.balanceProof(ada)],
  ];
  for (const [other, label, call] of swaps) {
    const responses = [other]; // the client retries, and then receives the real proof
    const { document } = await call(await proxied(t, {}, (text) => responses.pop() ?? text));
    assert.deepEqual({ ...JSON.parse(document), ...label }, JSON.parse(document));
    await assert.rejects(call(await proxied(t, {}, () => JSON.stringify({ ...JSON.parse(other), ...label }))), { name: "NotProvedError" });
  }
});

test("files in other encodings pass, and invalid arguments are named", async () => {
  const { document } = await ledger.decisionProof("sale");
  for (const file of [`\ufeff${document}`, Buffer.from(`\ufeff${document}\r\n`, "utf16le")]) await verifyPayment(file, { cluster_id, ...payment });
  const mistakes = [
    { amount: 5 }, { amount: "5,00" }, { amount: "0.0" }, { amount: "-5" }, { currency: "eur" }, { reference: undefined }, { refrence: "x" },
    { cluster_id: undefined }, { policy: undefined }, { policy: { cluster_id, threshold: 2 } }, { policy: { cluster_id: "0".repeat(64) } }, { hold: {} },
  ];
  for (const mistake of mistakes) {
    const error = { name: "InvalidContentError", field: new RegExp(Object.keys(mistake)[0]) };
    await assert.rejects(verifyPayment(document, { cluster_id, ...payment, ...mistake } as never), error);
  }
  // @ts-expect-error -- the trusted input is required
  await assert.rejects(verifyPayment(document, payment), { field: "cluster_id" });
  await assert.rejects(verifyDecision(JSON.parse(document), { cluster_id }), { field: "document" });
  await assert.rejects(verifyStatement(document, { cluster_id }), { name: "ProofError", field: "format" });
  await assert.rejects(ledger.decisionProof("sale", { account: undefined }), { field: "request.account" });
  await assert.rejects(ledger.decisionProof("sale", { balance: false } as never), { name: "InvalidContentError" });
});
