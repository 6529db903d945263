// The client against a real cluster and a real relay, which tests/tools/test_typescript_client.py provides.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { getEventListeners, on, once } from "node:events";
import { rmSync, writeFileSync } from "node:fs";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { rootCertificates } from "node:tls";
import * as client from "bitnexus-ledger-client";

const setup: { url: string; tls_url: string; ca: string; tokens: Record<string, string>; bitnexus: string } = JSON.parse(process.env.SETUP ?? "");
const urls = [setup.url];
const ledger = new client.Ledger({ urls, token: setup.tokens.admin });
const currency = "EUR";
const pay = (from: string, to: string, amount: string) => ({ from, to, amount, currency });

async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const list = [];
  for await (const item of items) list.push(item);
  return list;
}

/** Opens a customer's account with 100.00 and a shop's account, and returns their names. */
async function open(name: string): Promise<[string, string]> {
  await ledger.openAccount({ account: "bank", currency, floor: "none" });
  await ledger.atomic([
    { open: { account: `ada-${name}`, currency } },
    { open: { account: `shop-${name}`, currency } },
    { transfer: pay("bank", `ada-${name}`, "100.00") },
  ]);
  return [`ada-${name}`, `shop-${name}`];
}

test("a URL with a wrong path does not report an existing account as missing", async () => {
  const [ada] = await open("path");
  const wrong = new client.Ledger({ urls: [`${setup.url}/api/v1`], token: setup.tokens.admin });
  await assert.rejects(wrong.account(ada), { name: "ProtocolError", message: /no endpoint at/ });
});

test("a hold is increased, captured, voided and refunded", async () => {
  const [ada, shop] = await open("hold");
  const hold = await ledger.transfer({ id: "hold/1 é", ...pay(ada, shop, "30.00"), hold_s: 600, reference: "A B+" });
  await ledger.increase({ original: "hold/1 é", amount: "10.00" });
  assert.deepEqual([...(await all(ledger.holds(ada))), ...(await all(ledger.incomingHolds(shop)))].map(({ id }) => id), [hold.id, hold.id]);
  const capture = await ledger.capture({ original: hold.id, amount: "25.00", final: false });
  await ledger.void({ original: hold.id });
  await ledger.reverse({ original: capture.id, amount: "5.00" });
  assert.deepEqual((await all(ledger.followUps("hold/1 é", { limit: 1 }))).map(({ kind }) => kind), ["increase", "capture", "void"]);
  assert.equal((await all(ledger.findTransfers({ reference: "A B+" })))[0].id, hold.id);
  assert.equal((await ledger.account(ada)).available, "80.00");
  assert.equal((await all(ledger.entries(shop, { limit: 1 })))[0].balance, "20.00");
  assert.deepEqual((await all(ledger.statement(shop, { limit: 1 }))).flatMap(({ rows }) => rows.map(({ amount }) => amount)), ["25.00", "-5.00"]);
  assert.equal((await ledger.updateAccount({ account: ada, frozen: "all" })).frozen, "all");
});

test("every kind of payment can be forced, and a search finds the overrides", async () => {
  const [ada, shop] = await open("force");
  await ledger.updateAccount({ account: ada, frozen: "all" });
  const forcer = new client.Ledger({ urls, token: setup.tokens["read-pay-force"] });
  const large = { ...pay(ada, shop, "150.00"), force: true };
  await assert.rejects(new client.Ledger({ urls, token: setup.tokens.teller }).transfer(large), client.AccessError);
  const [preview] = await forcer.batch([{ transfer: large }], { dry_run: true });
  assert.equal(preview.forced, true);
  const paid = await forcer.transfer({ id: "forced", ...large });
  await assert.rejects(forcer.transfer({ id: "forced", ...pay(ada, shop, "150.00") }), client.ConflictError);
  const hold = await forcer.transfer({ ...large, hold_s: 600 });
  const increase = await forcer.increase({ original: hold.id, amount: "1.00", force: true });
  assert.equal((await forcer.void({ original: hold.id })).forced, undefined);
  const capture = await forcer.capture({ original: hold.id, amount: "200.00", force: true });
  const refund = await forcer.reverse({ original: paid.id, force: true });
  const [member] = await forcer.atomic([{ reverse: { original: capture.id, amount: "20.00", force: true } }]);
  const [item] = await forcer.batch([{ capture: { original: hold.id, amount: "5.00", force: true } }]);
  const forced = [paid, hold, increase, capture, refund, member, item];
  assert.ok(forced.every((result) => result.forced));
  assert.deepEqual((await all(ledger.activity({ under: ada, forced: true }))).map(({ id }) => id), forced.map(({ id }) => id).reverse());
  assert.equal((await ledger.account(ada)).balance, "-85.00");
  await assert.rejects(forcer.void({ original: hold.id, force: true } as never), client.InvalidContentError);
});

test("activity is filtered by metadata, amount and memo", async () => {
  const [ada, shop] = await open("search");
  const first = await ledger.transfer({ ...pay(ada, shop, "49.90"), memo: "Blue Mug", metadata: { "a&b": "c+d é", invoice: 1042 } });
  const second = await ledger.transfer({ ...pay(ada, shop, "5.00"), metadata: { invoice: 1043 } });
  const find = async (query: client.ActivityQuery) => (await all(ledger.activity({ under: shop, limit: 1, ...query }))).map(({ id }) => id);
  assert.deepEqual(await find({ metadata: { "a&b": "c+d é", invoice: 1042 } }), [first.id]);
  assert.deepEqual(await find({ max_amount: "10", currency }), [second.id]);
  assert.deepEqual(await find({ memo: "blue mug" }), [first.id]);
  assert.deepEqual(await find({ memo: undefined }), [second.id, first.id]);
  await assert.rejects(find({ metadata: { invoice: undefined as never } }), client.InvalidContentError);
});

test("a lookup finds a returned payout, whose lines have the held amount", async () => {
  const [ada] = await open("payout");
  const hold = await ledger.transfer({ ...pay(ada, "bank", "60.00"), hold_s: 600, reference: "payout-1" });
  const capture = await ledger.capture({ original: hold.id, amount: "50.00", reference: "bank-7731" });
  await ledger.reverse({ original: capture.id });
  const kinds = async (follow_ups?: "all") => (await all(ledger.findTransfers({ reference: "payout-1", follow_ups, limit: 1 }))).map(({ kind }) => kind);
  assert.deepEqual([await kinds(), await kinds("all")], [["hold"], ["hold", "capture", "reverse"]]);
  assert.deepEqual([hold.postings[0], ...capture.released!].map(({ balance, held }) => [balance, held]), [["100.00", "60.00"], ["50.00", "0.00"]]);
});

test("accounts are filtered by balance and metadata", async () => {
  for (const name of "abc") await ledger.openAccount({ account: `state:${name}`, currency, floor: "none", metadata: { "a&b": name !== "b" } });
  await ledger.transfer(pay("state:c", "state:b", "0.01"));
  const find = async (query: client.AccountsQuery) => (await all(ledger.accounts({ prefix: "state:", limit: 1, ...query }))).map(({ account }) => account);
  assert.deepEqual(await find({ max_balance: "-0.01" }), ["state:c"]);
  assert.deepEqual(await find({ min_balance: "0", metadata: { "a&b": true } }), ["state:a"]);
  await assert.rejects(find({ min_balance: "1,5" }), { name: "RejectedError", message: /min_balance/ });
  for (const name of ["min_balance", "max_balance", "metadata"]) await assert.rejects(find({ [name]: undefined }), client.InvalidContentError);
});

test("a trial balance and a tree have exact sums at one block", async () => {
  const large = "90071992547409931";
  const balances = [["JPY", 0, large], ["EUR", 2, `-${large}.25`], ["EUR", 8, "0.00000001"], ["JPY", 0, "-2"], ["EUR", 2, large]] as const;
  let at_index = 0;
  for (const [place, [currency, decimals, amount]] of balances.entries()) {
    const names = [`sums-other:${place}`, `sums:${place}:cash`];
    for (const account of names) await ledger.openAccount({ account, currency, decimals, floor: "none" });
    const [from, to] = amount.startsWith("-") ? names.reverse() : names;
    at_index = (await ledger.transfer({ from, to, currency, amount: amount.replace("-", "") })).index;
  }
  await ledger.transfer(pay("sums-other:4", "sums:4:cash", "7.00"));
  const query = { prefix: "sums:", at_index };
  const joined = await ledger.trialBalance({ ...query, limit: 1 });
  assert.deepEqual(joined.sums, [{ currency, balance: "-0.24999999" }, { currency: "JPY", balance: "90071992547409929" }]);
  assert.deepEqual(joined, await ledger.trialBalancePage(query));
  assert.deepEqual((await ledger.trialBalance({ prefix: "sums" })).sums.map(({ balance }) => balance), ["0.00000000", "0"]);
  const tree = await all(ledger.accountTree({ ...query, limit: 2 }));
  assert.deepEqual(tree.flatMap(({ rows }) => rows.map(({ sums }) => sums[0].balance)), joined.accounts.map(({ balance }) => balance));
  await assert.rejects(ledger.trialBalance({ prefix: undefined }), client.InvalidContentError);
});

test("any account name survives the path", async () => {
  for (const account of ["a/b?c#d", "a+b %41", "zoë"]) {
    await ledger.openAccount({ account, currency });
    assert.equal((await ledger.account(account)).account, account);
  }
  assert.deepEqual((await all(ledger.accounts({ prefix: "a+" }))).map(({ account }) => account), ["a+b %41"]);
});

test("declines, conflicts and rejections are typed errors, also for a scoped token", async () => {
  const [ada, shop] = await open("errors");
  const scoped = new client.Ledger({ urls, token: setup.tokens["ada-pay"] });
  const id = `${ada}:1`;
  const decline = { name: "DeclinedError", reason: "insufficient_funds", id: client.idToUuid(id), account: ada, available: "100.00" };
  await assert.rejects(scoped.transfer({ id, ...pay(ada, shop, "500.00") }), decline);
  await assert.rejects(scoped.transfer({ id, ...pay(ada, shop, "1.00") }), client.ConflictError);
  await assert.rejects(scoped.transfer(pay(shop, ada, "1.00")), client.AccessError);
  await assert.rejects(scoped.transfer(pay(ada, shop, "1,00")), { name: "RejectedError" });
  await assert.rejects(ledger.account("nobody"), client.NotFoundError);
  await assert.rejects(new client.Ledger({ urls }).account(ada), client.AccessError);
  await assert.rejects(new client.Ledger({ urls, token: setup.tokens.admin, cluster_id: "0".repeat(64) }).account(ada), client.ClusterMismatchError);
  assert.equal((await ledger.getTransfer(id)).status, "declined");
  assert.equal((await scoped.atomic([{ transfer: pay(ada, shop, "1.00") }, { transfer: pay(ada, shop, "2.00") }])).length, 2);
});

test("a declined group throws, and a dry run records nothing", async () => {
  const [ada, shop] = await open("group");
  const group = [{ transfer: pay(ada, shop, "60.00") }, { transfer: { id: "group-1", ...pay(ada, shop, "60.00") } }];
  assert.deepEqual((await ledger.atomic(group, { dry_run: true })).map(({ reason }) => reason), ["group_declined", "insufficient_funds"]);
  assert.deepEqual((await ledger.batch(group, { dry_run: true })).map(({ status }) => status), ["posted", "declined"]);
  await assert.rejects(ledger.getGroup("group-1"), client.NotFoundError);
  await assert.rejects(ledger.atomic(group), { name: "DeclinedError", reason: "insufficient_funds", position: 1 });
  await assert.rejects(ledger.atomic(group.toReversed()), client.ConflictError);
  assert.equal((await ledger.getGroup("group-1")).size, 2);
  assert.equal((await ledger.account(ada)).balance, "100.00");
});

test("a batch has one outcome for each operation, up to the largest size", async () => {
  const [ada, shop] = await open("batch");
  const largest = Array.from({ length: 2000 }, (_, number) => ({ transfer: { id: `batch-${number}`, ...pay(ada, shop, "0.10") } }));
  const results = await ledger.batch(largest);
  assert.deepEqual([results[999].status, results[1000].reason], ["posted", "insufficient_funds"]);
  await assert.rejects(ledger.batch([largest[0], { transfer: { id: "batch-1", ...pay(ada, shop, "9.00") } }]), (error: client.BatchError) => {
    assert.deepEqual(error.outcomes.map((outcome) => (outcome instanceof Error ? outcome.name : outcome.status)), ["posted", "ConflictError"]);
    return true;
  });
});

test("a batch decides its groups in order, and a replay that is cut elsewhere changes nothing", async () => {
  const [ada, shop] = await open("ordered");
  const trade = (id: string, from: string, to: string, amount: string) => ({ atomic: [{ transfer: pay(from, "bank", "1.00") }, { transfer: { id, ...pay(from, to, amount) } }] });
  const journal = [trade("trade-1", ada, shop, "90.00"), trade("trade-2", ada, shop, "90.00"), { transfer: { id: "tip", ...pay(ada, shop, "1.00") } }, trade("trade-3", shop, ada, "90.00")];
  const outcomes = (results: client.Result[]) => results.map(({ status, reason }) => reason ?? status);
  const expected = ["posted", "posted", "group_declined", "insufficient_funds", "posted", "posted", "posted"];
  assert.deepEqual(outcomes(await ledger.batch(journal, { dry_run: true })), expected);
  assert.deepEqual(outcomes(await ledger.batch(journal)), expected);
  assert.deepEqual(outcomes([...(await ledger.atomic(trade("trade-1", ada, shop, "90.00").atomic)), ...(await ledger.batch(journal.slice(1)))]), expected);
  assert.equal((await ledger.account(ada)).balance, "98.00");
  await assert.rejects(ledger.batch([trade("trade-1", ada, shop, "5.00"), journal[2]]), (error: client.BatchError) => {
    assert.deepEqual(error.outcomes.map((outcome) => (outcome instanceof Error ? outcome.name : outcome.status)), ["ConflictError", "ConflictError", "posted"]);
    return true;
  });
  assert.equal((await ledger.batch(Array(1000).fill({ atomic: [{ transfer: pay("bank", ada, "0.01") }, { transfer: pay(ada, shop, "0.01") }] }))).length, 2000);
});

test("hundreds of concurrent calls can share one client and one signal", async (t) => {
  const [ada, shop] = await open("many");
  const warn = t.mock.method(process, "emitWarning");
  const { signal } = new AbortController();
  await Promise.all(Array.from({ length: 500 }, () => ledger.transfer(pay(ada, shop, "0.10"), { signal })));
  assert.equal((await ledger.account(shop)).balance, "50.00");
  assert.deepEqual([warn.mock.callCount(), getEventListeners(signal, "abort").length], [0, 0]);
});

test("events resume from a saved position, and detect another history", async () => {
  const [ada, shop] = await open("events");
  const controller = new AbortController();
  const events = ledger.events({ from: 0, user_prefix: ada, kind: "transfer" }, { signal: controller.signal });
  let first;
  do first = (await events.next()).value;
  while (first?.transfers.length === 0);
  assert.ok(first);
  const waiting = all(events);
  controller.abort();
  await assert.rejects(waiting, { name: "AbortError" });
  const { id } = await ledger.transfer(pay(ada, shop, "1.00"));
  await assert.rejects(ledger.events({ from: first.index + 1, previous_hash: "0".repeat(64) }).next(), client.PositionError);
  for await (const event of ledger.events({ from: first.index + 1, previous_hash: first.hash, user_prefix: ada })) {
    if (event.transfers.length > 0) return assert.equal(event.transfers[0].id, id);
  }
});

test("an untrusted certificate ends the call without waiting for its timeout", async () => {
  const options = { urls: [setup.tls_url], token: setup.tokens.admin, timeout_ms: Infinity };
  const { cluster_id } = (await (await fetch(`${setup.url}/api/v1/cluster`, { headers: { authorization: `Bearer ${options.token}` } })).json()) as client.LedgerOptions;
  const opening = { account: "secure", currency };
  await assert.rejects(new client.Ledger({ ...options, cluster_id }).openAccount(opening), client.CertificateError);
  const trusting = new client.Ledger({ ...options, ca: setup.ca });
  assert.equal((await trusting.openAccount(opening)).account, "secure");
  for await (const event of trusting.events({ from: 0, user_prefix: "secure" })) if (event.accounts.length > 0) break;
});

test("a certificate error reloads the CA file", async () => {
  const options = { urls: [setup.tls_url], token: setup.tokens.admin, ca_file: "rotated.crt" };
  const opening = { account: "rotated", currency };
  writeFileSync(options.ca_file, rootCertificates[0]);
  assert.throws(() => new client.Ledger({ ...options, ca: setup.ca }), /either ca or ca_file/);
  const rotating = new client.Ledger(options);
  for (const damage of [() => rmSync(options.ca_file), () => writeFileSync(options.ca_file, setup.ca.slice(0, 99))]) {
    damage();
    assert.throws(() => new client.Ledger(options), { name: "UsageError", message: /^ca_file: .*rotated\.crt/ });
    await assert.rejects(rotating.openAccount(opening), client.CertificateError);
  }
  writeFileSync(options.ca_file, setup.ca);
  assert.equal((await rotating.openAccount(opening)).account, "rotated");
});

test("the relay's webhooks are verified, in full and truncated", async (t) => {
  const [ada] = await open("webhooks");
  const secret = `whsec_${randomBytes(32).toString("base64")}`;
  const server = createServer();
  await once(server.listen(0, "127.0.0.1"), "listening");
  const receiver = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`;
  const env = { ...process.env, BITNEXUS_NODES: setup.url, BITNEXUS_TOKEN: setup.tokens.admin, BITNEXUS_WEBHOOK_SECRET: secret };
  const relay = spawn(setup.bitnexus, ["relay", receiver, "--prefix", ada, "--position-file", "relay.json"], { env, stdio: ["ignore", "ignore", "inherit"] });
  relay.on("exit", (code) => code === null || server.emit("error", new Error(`the relay exited with ${code}`)));
  t.after(() => (relay.kill("SIGKILL"), server.close().closeAllConnections()));
  const received = [];
  for await (const [request, response] of on(server, "request") as AsyncIterable<[IncomingMessage, ServerResponse]>) {
    const body = Buffer.concat(await request.toArray());
    const event = client.verifyWebhook(body, request.headers, secret);
    assert.deepEqual(client.verifyWebhook(body.toString(), new Headers(request.headers as Record<string, string>), secret), event);
    assert.throws(() => client.verifyWebhook(`${body} `, request.headers, secret), client.WebhookVerificationError);
    assert.throws(() => client.verifyWebhook(body, {}, secret), client.WebhookVerificationError);
    assert.throws(() => client.verifyWebhook(event as never, request.headers, secret), client.UsageError);
    if (received.push([event.type, event.truncated]) === 3) break;
    response.writeHead(received.length === 1 ? 413 : 204).end();
  }
  assert.deepEqual(received, [["account.opened", undefined], ["account.opened", true], ["transfer.posted", undefined]]);
});

test("getAccounts returns the readable accounts in the given order", async () => {
  const names = [...Array.from({ length: 150 }, (_, number) => `many:${1000 - number}:${"w".repeat(30)}`), "17", "__proto__", 'é"+ &%41'];
  await ledger.batch(names.map((account) => ({ open: { account, currency } })));
  const found = await ledger.getAccounts(["missing", "", "x".repeat(5000), ...names, names[0]]);
  assert.deepEqual([...found.keys()], names);
  assert.deepEqual({ ...found.get("17"), read_index: 0 }, { ...(await ledger.account("17")), read_index: 0 });
  await ledger.openAccount({ account: "ada-many", currency });
  const scoped = new client.Ledger({ urls, token: setup.tokens.ada });
  assert.deepEqual([...(await scoped.getAccounts(["17", "ada-many"])).keys()], ["ada-many"]);
});
