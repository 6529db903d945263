// The client against scripted servers: invalid arguments, failover, pinning and the event stream.
import assert from "node:assert/strict";
import dns from "node:dns";
import { EventEmitter, once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { test, type TestContext } from "node:test";
import { inspect } from "node:util";
import * as client from "bitnexus-ledger-client";

type Received = IncomingMessage & { body: string };
type Step = (response: ServerResponse, request: Received) => unknown;

const [CLUSTER, RECOVERED, OTHER] = ["a", "b", "c"].map((digit) => digit.repeat(64));
const PAYMENT = { from: "ada", to: "shop", amount: "1.00", currency: "EUR" };
const ORDER = { id: "order-1", ...PAYMENT };
const WRONG_TIMEOUTS = [NaN, 0, -1, "5", null, true, 5n, [5], new Date(5)] as number[];

const json = (status: number, body: object, headers = {}): Step => (response) => response.writeHead(status, headers).end(JSON.stringify(body));
const details = (status: number, kind: string, more = {}) => ({ type: `urn:bitnexus:problem:${kind}`, status, detail: kind, ...more });
const problem = (status: number, kind: string, more = {}, headers = {}) => json(status, details(status, kind, more), headers);
const result = (id: string, more = {}) => ({ id: client.idToUuid(id), status: "posted", postings: [], ...more });
const posted: Step = (response, request) => json(201, result(JSON.parse(request.body).id))(response, request);
const lost: Step = (response) => response.destroy();
const silent: Step = () => {};
const stream = (text: string): Step => (response) => response.writeHead(200, { "content-type": "text/event-stream" }).end(text);
const block = (index: number) => `id: ${index}\ndata: ${JSON.stringify({ index, hash: `hash${index}`, transactions: [] })}\n\n`;
const incarnations = (...list: string[]) => problem(421, "incarnation-mismatch", {}, { "bitnexus-incarnations": list.join(", ") });

/** Starts a server that takes one step for each request, and repeats its last step. */
async function node(t: TestContext, ...steps: Step[]) {
  const requests: Received[] = [];
  const server = createServer(async (incoming, response) => {
    const request = Object.assign(incoming, { body: (await incoming.toArray()).join("") });
    steps[Math.min(requests.push(request), steps.length) - 1](response, request);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, requests };
}

function ledgerOf(nodes: { url: string }[], options: Partial<client.LedgerOptions> = {}) {
  return new client.Ledger({ urls: nodes.map(({ url }) => url), cluster_id: CLUSTER, ...options });
}

/** Stops the client's clock, so that a slow machine causes no further attempts. Pauses still end. */
function stopClock(t: TestContext) {
  t.mock.method(performance, "now", () => 0);
}

test("an invalid argument names its field, and nothing is sent", async (t) => {
  const server = await node(t, posted);
  const ledger = ledgerOf([server]);
  const circle: Record<string, unknown> = {};
  circle.next = circle;
  const pay = (fields: object) => () => ledger.transfer({ ...ORDER, ...fields });
  const refund = (amount: unknown) => () => ledger.reverse({ original: "order-1", amount: amount as string });
  const cases: [string, () => Promise<unknown>][] = [
    ...[NaN, undefined, null, "600", 0.5].map((hold_s): [string, () => Promise<unknown>] => ["transfer.hold_s", pay({ hold_s })]),
    ...[NaN, undefined, null, 5, 5n].map((amount): [string, () => Promise<unknown>] => ["reverse.amount", refund(amount)]),
    ["transfer.id", pay({ id: undefined })],
    ["id", pay({ id: "" })],
    ["transfer.hold", pay({ hold: 600 })],
    ["transfer.constructor", pay({ constructor: "x" })],
    ["transfer.memo", pay({ memo: "\ud83d" })],
    ["transfer.metadata.rate[0]", pay({ metadata: { rate: [Infinity] } })],
    ["transfer.metadata.user", pay({ metadata: JSON.parse('{"safe": 9007199254740991, "user": 9007199254740993}') })],
    ["query.metadata.user", () => ledger.activityPage({ metadata: { user: -(2 ** 53) } })],
    ["transfer.metadata", pay({ metadata: new Map([["a", 1]]) })],
    ["transfer", pay({ metadata: circle })],
    ["transfer.if_version.ada", pay({ if_version: { ada: undefined } })],
    ["transfer.if_available.ada.min", pay({ if_available: { ada: { min: undefined } } })],
    ["transfer.postings[0].amount", pay({ postings: [{ account: "ada", amount: -1, currency: "EUR" }] })],
    ["open.floor", () => ledger.openAccount({ account: "ada", currency: "EUR", floor: null as never })],
    ["operations[1].capture.amount", () => ledger.atomic([{ transfer: ORDER }, { capture: { original: "a", amount: undefined } }])],
    ["operations[0]", () => ledger.batch([{ transfer: ORDER, void: { original: "a" } }])],
    ["operations[0]", () => ledger.batch([{ transfer: ORDER, atomic: [{ transfer: PAYMENT }] }])],
    ["operations[0].atomic", () => ledger.batch([{ atomic: [] }])],
    ["operations[0].atomic[1]", () => ledger.batch([{ atomic: [{ transfer: ORDER }, {}] }])],
    ["operations[0].atomic[0].atomic", () => ledger.batch([{ atomic: [{ atomic: [] } as never] }])],
    ["operations[0].atomic", () => ledger.atomic([{ atomic: [{ transfer: ORDER }] } as never])],
    ["options.dry_run", () => ledger.transfer(ORDER, { dry_run: true } as never)],
    ["options.dry_run", () => ledger.atomic([{ transfer: ORDER }], { dry_run: undefined })],
    ...WRONG_TIMEOUTS.map((timeout_ms): [string, () => Promise<unknown>] => ["options.timeout_ms", () => ledger.transfer(ORDER, { timeout_ms })]),
    ["account", () => ledger.account(undefined as never)],
    ["account", () => ledger.account("")],
    ["query.under", () => ledger.activity({ under: undefined }).next()],
    ["query.after", () => ledger.accountsPage({ after: null as never })],
    ["query.from", () => ledger.events({ from: NaN }).next()],
  ];
  for (const [field, call] of cases) await assert.rejects(call, { name: "InvalidContentError", field });
  assert.equal(server.requests.length, 0);
});

test("a getter's amount is sent, and an undefined memo is left out", async (t) => {
  const server = await node(t, posted);
  class Refund {
    id = "refund-1";
    original = "order-1";
    memo = undefined;
    metadata = { at: new Date(0), note: undefined };
    get amount() { return "2.00"; }
  }
  await ledgerOf([server]).reverse(new Refund());
  assert.deepEqual(JSON.parse(server.requests[0].body), { id: "refund-1", metadata: { at: "1970-01-01T00:00:00.000Z" }, amount: "2.00" });
});

/** Like the signal of jsdom, this class does not inherit from the EventTarget of Node.js. */
class ForeignSignal {
  aborted = false;
  readonly reason = new Error("stop");
  readonly #events = new EventEmitter().setMaxListeners(0);
  addEventListener = this.#events.on.bind(this.#events);
  removeEventListener = this.#events.off.bind(this.#events);

  throwIfAborted() {
    if (this.aborted) throw this.reason;
  }

  abort() {
    this.aborted = true;
    this.#events.emit("abort");
  }
}

test("the signals and timers of jsdom work in requests, pauses and the queue", async (t) => {
  const { setTimeout } = globalThis;
  t.mock.method(globalThis, "setTimeout", (...parameters: Parameters<typeof setTimeout>) => Number(setTimeout(...parameters)));
  const signal = new ForeignSignal();
  const options = { signal: signal as unknown as AbortSignal };
  const ledger = ledgerOf([await node(t, problem(503, "unavailable"), posted)]);
  await Promise.all(Array.from({ length: 70 }, () => ledger.transfer(PAYMENT, options)));
  const failing = ledgerOf([await node(t, silent), await node(t, () => signal.abort())], { attempt_timeout_ms: 900 });
  await assert.rejects(failing.transfer(ORDER, options), { name: "UnknownOutcomeError", cause: signal.reason });
});

test("all clients share one lookup of a hanging name, and resolve the name again afterwards", async (t) => {
  const [{ lookup }, { url }] = [dns, await node(t, posted)];
  const [dead, alive] = ["dead.test", "alive.test"].map((name) => ({ url: url.replace("127.0.0.1", name) }));
  const hanging: ((error: Error) => void)[] = [];
  let deadName = "dead.test";
  t.mock.method(dns, "lookup", (host: string, options: object, done: () => void) => (host === deadName ? hanging.push(done) : lookup("127.0.0.1", options, done)));
  await Promise.all(Array.from({ length: 8 }, () => ledgerOf([dead, alive], { attempt_timeout_ms: 200 }).transfer(PAYMENT)));
  assert.equal(hanging.length, 1);
  deadName = "";
  hanging[0](new Error("EAI_AGAIN"));
  await ledgerOf([dead]).transfer(PAYMENT);
});

test("invalid options are refused, and secrets are never shown", () => {
  const urls = ["https://node1.example"];
  const invalid = [{ urls: [] }, { urls: ["node1:8001"] }, { urls: ["https://a:secret@b"] }, { urls, token: "secret\n" }, { urls, ca: "ca.pem" }];
  const timeouts = WRONG_TIMEOUTS.flatMap((ms) => [{ urls, timeout_ms: ms }, { urls, attempt_timeout_ms: ms }]);
  for (const options of [...invalid, ...timeouts]) {
    assert.throws(() => new client.Ledger(options), (error) => error instanceof client.UsageError && !error.message.includes("secret"));
  }
  assert.doesNotMatch(inspect(new client.Ledger({ urls, token: "secret" }), { depth: null, showHidden: true }), /secret/);
});

test("a malformed list of results leaves the outcome unknown", async (t) => {
  for (const results of [[null], "x"]) {
    const ledger = ledgerOf([await node(t, json(200, { dry_run: false, results }), problem(403, "forbidden"))]);
    await assert.rejects(ledger.atomic([{ transfer: ORDER }]), { name: "UnknownOutcomeError", id: ORDER.id });
  }
});

test("a write without an id has the same generated id at every node", async (t) => {
  stopClock(t);
  const nodes = [await node(t, lost), await node(t, problem(503, "unknown")), await node(t, posted)];
  const ledger = ledgerOf(nodes);
  const { id } = await ledger.transfer(PAYMENT);
  assert.deepEqual(nodes.map(({ requests }) => JSON.parse(requests[0].body).id), [id, id, id]);
  assert.notEqual((await ledger.transfer(PAYMENT)).id, id);
  assert.deepEqual(nodes.map(({ requests }) => requests.length), [1, 1, 2]);
});

test("a silent node is left", async (t) => {
  const nodes = [await node(t, silent), await node(t, posted)];
  assert.equal((await ledgerOf(nodes, { attempt_timeout_ms: 200 }).transfer(ORDER)).status, "posted");
});

test("an error is definite only if no attempt can have recorded the write", async (t) => {
  const never = { retry_after_s: 3600 };
  const cases: [string, ...Step[]][] = [
    ["AccessError", problem(403, "forbidden")],
    ["UnknownOutcomeError", lost, problem(403, "forbidden")],
    ["ConflictError", lost, problem(409, "conflict")],
    ["DeclinedError", lost, problem(409, "declined", { id: client.idToUuid("order-1") })],
    ["UnavailableError", problem(429, "queue-full", never)],
    ["LedgerFullError", problem(507, "no-space", never)],
    ["UnknownOutcomeError", problem(503, "unknown"), problem(429, "queue-full", never)],
    ["RejectedError", json(413, {})],
    ["UnknownOutcomeError", json(403, { type: "about:blank", status: 403, detail: "a proxy's page" })],
  ];
  for (const [name, ...steps] of cases) await assert.rejects(ledgerOf([await node(t, ...steps)]).transfer(ORDER), { name });
});

test("a response to another request is retried on a new connection", async (t) => {
  const foreign = [
    json(201, result("order-2")),
    problem(409, "declined", { id: client.idToUuid("order-2") }),
    problem(403, "forbidden", {}, { "x-request-id": "bitnexus-ts-other" }),
    problem(403, "forbidden", {}, { "x-request-id": ["from-proxy", "bitnexus-ts-other"] }),
  ];
  const server = await node(t, ...foreign, posted);
  assert.equal((await ledgerOf([server]).transfer(ORDER)).id, client.idToUuid("order-1"));
  assert.equal(new Set(server.requests.map(({ socket }) => socket)).size, 5);
});

test("another response that names the account is not returned as the account", async (t) => {
  const account = { account: "ada", currency: "EUR", balance: "5.00" };
  const foreign = [result("order-2", { status: "declined", account: "ada" }), { account: "ada", rows: [] }, { account: "ada", balance_only: true }];
  const calls: ((ledger: client.Ledger) => Promise<unknown>)[] = [
    (ledger) => ledger.account("ada"),
    (ledger) => ledger.openAccount({ account: "ada", currency: "EUR" }),
    (ledger) => ledger.updateAccount({ account: "ada", frozen: "all" }),
  ];
  for (const call of calls) {
    const server = await node(t, ...[...foreign, account].map((body) => json(200, body)));
    assert.deepEqual(await call(ledgerOf([server])), account);
    assert.equal(new Set(server.requests.map(({ socket }) => socket)).size, 4);
  }
});

test("a proxy may add its own request id, or repeat the client's id", async (t) => {
  for (const echo of [(id: string) => [id, "from-proxy"], (id: string) => ["from-proxy", id], (id: string) => [id, id]]) {
    const server = await node(t, (response, request) => posted(response.setHeader("x-request-id", echo(`${request.headers["x-request-id"]}`)), request));
    assert.equal((await ledgerOf([server]).transfer(ORDER)).status, "posted");
  }
});

test("an error has the id under which the node logged the last request", async (t) => {
  const list = (more: object) => json(200, { dry_run: false, results: [result(ORDER.id, more)] });
  const cases: [(ledger: client.Ledger) => Promise<unknown>, ...Step[]][] = [
    [(ledger) => ledger.account("ada"), problem(404, "not-found")],
    [(ledger) => ledger.transfer(ORDER), lost, problem(403, "forbidden")],
    [(ledger) => ledger.transfer(ORDER), problem(429, "queue-full", { retry_after_s: 3600 })],
    [(ledger) => ledger.atomic([{ transfer: ORDER }]), list({ status: "declined" })],
    [(ledger) => ledger.batch([{ transfer: ORDER }]), list({ status: "failed", problem: details(409, "conflict") })],
  ];
  for (const [call, ...steps] of cases) {
    const server = await node(t, ...steps);
    const error = (await call(ledgerOf([server])).catch((error) => error)) as client.LedgerClientError;
    assert.equal(error.request_id, server.requests[steps.length - 1].headers["x-request-id"]);
  }
  const replaced = await node(t, problem(403, "forbidden", {}, { "x-request-id": "from-proxy" }));
  await assert.rejects(ledgerOf([replaced]).transfer(ORDER), { request_id: "from-proxy" });
});

test("a rejection in a batch is not final while the batch is sent again", async (t) => {
  const failed = (id: string, status: number, kind: string) => result(id, { status: "failed", problem: details(status, kind) });
  const first = json(200, { dry_run: false, results: [result("a"), failed("b", 403, "forbidden"), failed("c", 429, "queue-full")] });
  const batch = ["a", "b", "c"].map((id) => ({ transfer: { ...PAYMENT, id } }));
  await assert.rejects(ledgerOf([await node(t, first, lost, problem(401, "unauthenticated"))]).batch(batch), (error: client.BatchError) => {
    const outcomes = error.outcomes.map((outcome) => (outcome instanceof Error ? outcome.name : outcome.status));
    assert.deepEqual(outcomes, ["posted", "UnknownOutcomeError", "UnknownOutcomeError"]);
    return true;
  });
});

test("a declined group has the same error with the status 200 or 409", async (t) => {
  const results = [result("a", { status: "declined", reason: "group_declined" }), result("b", { status: "declined", reason: "frozen" })];
  const group = ["a", "b"].map((id) => ({ transfer: { ...PAYMENT, id } }));
  for (const step of [json(200, { dry_run: false, results }), problem(409, "declined", { id: results[1].id, results })]) {
    await assert.rejects(ledgerOf([await node(t, step)]).atomic(group), { name: "DeclinedError", reason: "frozen", position: 1 });
  }
});

test("a batch with a group is sent again unchanged, and each unknown member has the group's id", async (t) => {
  const server = await node(t, lost, problem(403, "forbidden"));
  const error = await ledgerOf([server]).batch([{ atomic: [{ transfer: PAYMENT }, { transfer: PAYMENT }] }, { transfer: ORDER }]).catch((error) => error);
  assert.equal(server.requests[1].body, server.requests[0].body);
  const { id } = JSON.parse(server.requests[0].body).operations[0].atomic[0].transfer;
  assert.deepEqual(error.outcomes.map((outcome: client.UnknownOutcomeError) => outcome.id), [id, id, ORDER.id]);
});

test("advice that names an address leads to no request there", async (t) => {
  stopClock(t);
  const outsider = await node(t, posted);
  const advising: Step = (response, request) => posted(response.setHeader("bitnexus-node", "a").setHeader("bitnexus-prefer", outsider.url), request);
  const ledger = ledgerOf([await node(t, advising), await node(t, advising)], { token: "secret" });
  for (let calls = 0; calls < 4; calls++) await ledger.transfer(PAYMENT);
  assert.equal(outsider.requests.length, 0);
});

test("BITNEXUS_INCARNATION applies unless an option overrides it or names another cluster", async (t) => {
  t.after(() => ["BITNEXUS_CLUSTER_ID", "BITNEXUS_INCARNATION"].forEach((name) => delete process.env[name]));
  const cases: [string, Partial<client.LedgerOptions>, string][] = [
    ["", {}, RECOVERED],
    [CLUSTER, {}, RECOVERED],
    [CLUSTER, { cluster_id: undefined }, RECOVERED],
    [CLUSTER, { incarnation: OTHER }, OTHER],
    [OTHER, {}, CLUSTER],
  ];
  for (const [variable, options, expected] of cases) {
    Object.assign(process.env, { BITNEXUS_CLUSTER_ID: variable, BITNEXUS_INCARNATION: RECOVERED });
    const server = await node(t, posted);
    await ledgerOf([server], options).transfer(ORDER);
    assert.equal(server.requests[0].headers["bitnexus-incarnation"], expected);
  }
  process.env.BITNEXUS_CLUSTER_ID = "";
  const recovered = await node(t, incarnations(RECOVERED, OTHER), incarnations(RECOVERED, OTHER), posted);
  await assert.rejects(ledgerOf([recovered]).transfer(ORDER), client.ClusterMismatchError);
});

test("an abort has an unknown outcome only after a write was sent", async (t) => {
  let controller = new AbortController();
  const server = await node(t, () => controller.abort("stop"));
  const ledger = ledgerOf([server], { timeout_ms: Infinity, attempt_timeout_ms: Infinity });
  await assert.rejects(ledger.transfer(ORDER, { signal: controller.signal }), { name: "UnknownOutcomeError", id: "order-1", cause: "stop" });
  await assert.rejects(ledger.transfer(ORDER, { signal: controller.signal }), (reason) => reason === "stop");
  assert.equal(server.requests.length, 1);
  controller = new AbortController();
  await assert.rejects(ledger.account("ada", {}, { signal: controller.signal }), (reason) => reason === "stop");
});

test("the first node sets the pin, and the client follows only a recovery of that history", async (t) => {
  stopClock(t);
  const first = await node(t, json(200, { cluster_id: CLUSTER, incarnation: CLUSTER }), incarnations(CLUSTER, RECOVERED));
  const second = await node(t, posted, incarnations(CLUSTER));
  const ledger = ledgerOf([first, second], { cluster_id: undefined });
  await ledger.transfer(ORDER);
  const pins = [first.requests[1], second.requests[0]].map(({ headers }) => [headers["bitnexus-cluster-id"], headers["bitnexus-incarnation"]]);
  assert.deepEqual(pins, [[CLUSTER, CLUSTER], [CLUSTER, RECOVERED]]);

  const forked = ledgerOf([await node(t, incarnations(CLUSTER, RECOVERED), incarnations(CLUSTER, OTHER))]);
  await assert.rejects(forked.transfer(ORDER), client.ClusterMismatchError);
  const fixed = ledgerOf([await node(t, incarnations(CLUSTER, RECOVERED), incarnations(CLUSTER, RECOVERED), posted)], { incarnation: CLUSTER });
  await assert.rejects(fixed.transfer(ORDER), client.ClusterMismatchError);
});

test("values, fields and events of a later release are passed on or skipped", async (t) => {
  const decline = problem(409, "declined", { id: client.idToUuid("order-1"), reason: "too_late" });
  const steps = [json(201, result("order-1", { status: "settling", fee: 1 })), decline, stream(`event: hint\ndata: {}\n\n${block(1)}`)];
  const ledger = ledgerOf([await node(t, ...steps)]);
  assert.deepEqual(await ledger.transfer(ORDER), result("order-1", { status: "settling", fee: 1 }));
  await assert.rejects(ledger.transfer(ORDER), { name: "DeclinedError", reason: "too_late" });
  for await (const event of ledger.events()) return assert.equal(event.index, 1);
});

test("a list continues after an empty page, and never goes back in time", async (t) => {
  const pages = [{ transfers: [], next: "a+b", read_index: 7 }, { transfers: [result("a")], next: null, read_index: 8 }];
  const server = await node(t, ...pages.map((page) => json(200, page)));
  const found = [];
  for await (const transfer of ledgerOf([server]).activity({ under: "a b" })) found.push(transfer);
  assert.deepEqual(found, [result("a")]);
  assert.match(server.requests[1].url ?? "", /\?under=a%20b&after=a%2Bb&min_index=7&/);
});

test("a stream resumes at another node after its last complete event", async (t) => {
  stopClock(t);
  const first = await node(t, stream("id: 4\n\n"), stream(block(6) + block(9)), problem(410, "position-lost"));
  const second = await node(t, stream(block(5) + block(6) + block(8).slice(0, -5)), stream(block(8)));
  const indexes: number[] = [];
  await assert.rejects(async () => {
    for await (const event of ledgerOf([first, second]).events()) indexes.push(event.index);
  }, client.PositionError);
  assert.deepEqual(indexes, [5, 6, 8]);
  assert.deepEqual([second.requests[0], ...first.requests.slice(1)].map(({ url }) => url?.split("user_prefix=")[1]), [
    "&from=5", "&from=7&previous_hash=hash6", "&from=9&previous_hash=hash8",
  ]);
});

test("streams that keep ending without a block end the subscription", async (t) => {
  const ledger = ledgerOf([await node(t, stream('event: end\ndata: {"detail":"stopping"}\n\n'))], { timeout_ms: 300 });
  await assert.rejects(ledger.events().next(), client.UnavailableError);
});

/** Returns a client of a server that ignores the first request. The clock then jumps to the time of the second attempt, and stops. */
async function overlapping(t: TestContext, step: Step) {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  return ledgerOf([await node(t, () => (now = 100), step)], { attempt_timeout_ms: 20 });
}

test("a rejection in a batch is not final while an overlapped attempt may record the operation", async (t) => {
  const results = [result("order-1", { status: "failed", problem: details(403, "forbidden") })];
  const ledger = await overlapping(t, json(200, { dry_run: false, results }));
  const error = await ledger.batch([{ transfer: ORDER }]).catch((error) => error);
  assert.equal(error.outcomes[0].name, "UnknownOutcomeError");
});

test("the next call uses the connection that won an overlap", async (t) => {
  const sockets: unknown[] = [];
  const ledger = await overlapping(t, (response, request) => {
    sockets.push(response.socket);
    posted(response, request);
  });
  await ledger.transfer(ORDER);
  const earlier = sockets.splice(0);
  await ledger.transfer(PAYMENT);
  assert.ok(earlier.includes(sockets[0]));
});

test("getAccounts divides a response that is too large, and never reads an earlier block", async (t) => {
  const page = (read_index: number, ...names: string[]) => json(200, { accounts: names.map((account) => ({ account })), next: null, read_index });
  const server = await node(t, problem(413, "too-large"), page(7, "c"), page(8, "another"), page(9, "b", "a"), problem(413, "too-large"));
  const ledger = ledgerOf([server]);
  assert.deepEqual([...(await ledger.getAccounts(["c", "b", "a"], { min_index: 2 })).keys()], ["c", "b", "a"]);
  const sent = server.requests.map(({ url }) => new URL(`${url}`, server.url).searchParams).map((query) => `${query.get("names")} ${query.get("at_index") ?? query.get("min_index")}`);
  assert.deepEqual(sent, ['["c","b","a"] 2', '["c"] 2', '["b","a"] 7', '["b","a"] 7']);
  await assert.rejects(ledger.getAccounts(["a"]), { name: "RejectedError" });
  await assert.rejects(ledger.getAccounts("ada" as never), { name: "InvalidContentError" });
  assert.equal((await ledger.getAccounts([])).size, 0);
  assert.equal(server.requests.length, 5);
});
