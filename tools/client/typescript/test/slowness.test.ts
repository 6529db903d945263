// The client's queue, timers and routing, in virtual time. A case that also applies to Python belongs in tests/node/client/failover_scenarios.py.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster, type State } from "./virtual_cluster.js";

const allTake = (seconds: number) => Array(3).fill({ latencies_s: [seconds] });

test("an abort after a long time in the queue keeps the node", async () => {
  const cluster = new Cluster();
  await cluster.play();
  assert.notDeepEqual((await cluster.play({ nodes: allTake(0.1), calls: 300, abort_s: 0.45 })).errors, []);
  assert.deepEqual((await cluster.play()).received, [0]);
});

test("a burst at one address sends each payment once, and the payments that do not fit are unavailable", async () => {
  const { errors, received, message } = await new Cluster(1).play({ nodes: allTake(2.8), calls: 642, sent_bytes: 1 });
  assert.deepEqual([errors, received.length], [["unavailable", "unavailable"], 640]);
  assert.match(message, /the client's queue/);
});

test("the copies of a burst at slow nodes stay within the byte rate", async () => {
  const { errors, received, took_s } = await new Cluster().play({ nodes: allTake(2.8), calls: 320, sent_bytes: 4000 });
  assert.deepEqual(errors, []);
  assert.ok((received.length - 320) * 4000 < 2 * took_s * 16_000, `${received.length} requests in ${took_s} s`);
});

test("a call that is slow everywhere tries each node once before it repeats a node", async () => {
  assert.deepEqual((await new Cluster().play({ nodes: allTake(7) })).received, [0, 1, 2, 0]);
});

test("a stall of the application is not the node's fault", async () => {
  const cluster = new Cluster();
  setTimeout(() => (cluster.now += 7900), 10);
  assert.deepEqual((await cluster.play({ nodes: allTake(8) })).errors, []);
  assert.deepEqual((await cluster.play({ nodes: allTake(0.005) })).received, [0]);
});

test("infinite timeouts outlast an hour without a response", async () => {
  for (const addresses of [1, 3]) {
    const cluster = new Cluster(addresses, { attempt_timeout_ms: Infinity });
    const { errors, took_s } = await cluster.play({ nodes: Array(3).fill({ is_frozen: true, until_s: 3600 }), timeout_s: Infinity, sent_bytes: 1 });
    assert.deepEqual(errors, []);
    assert.ok(took_s >= 3600);
  }
});

const refusing = (status: number, headers: Record<string, string>, more = {}): State =>
  ({ problem: { type: `urn:bitnexus:problem:${status === 429 ? "queue-full" : "unavailable"}`, detail: "", status, ...more }, headers, until_s: 0.01 });
const NOON = "Tue, 05 Jan 2027 12:00:00 GMT";

test("Retry-After delays all addresses after a 429, and only its address after a 503", async () => {
  const delays: [seconds: number, headers: Record<string, string>, body?: object][] = [
    [3, { "retry-after": "3" }],
    [4, { "retry-after": NOON.replace(":00 ", ":04 "), date: NOON }],
    [2, {}, { retry_after_s: 2 }],
    [1, { "retry-after": "1" }, { retry_after_s: 9 }],
    ...["0", "-5", "1.5", "soon 3000", NOON.replace("2027", "2015")].map((value): [number, Record<string, string>] => [0, { "retry-after": value }]),
  ];
  for (const [seconds, headers, body] of delays) {
    for (const [status, addresses, expected] of [[429, 3, [seconds, [0, 0]]], [503, 1, [seconds, [0, 0]]], [503, 3, [0, [0, 1]]]] as const) {
      const { took_s, received } = await new Cluster(addresses).play({ nodes: [refusing(status, headers, body)] });
      assert.deepEqual([Math.round(took_s), received], expected, JSON.stringify([status, addresses, headers]));
    }
  }
});

test("a Retry-After beyond the deadline ends the call at once, except for the one second of a 503", async () => {
  const cases = [[429, "1", ["unavailable"]], [503, "2", ["unavailable"]], [503, "9".repeat(5000), ["unavailable"]], [503, "1", []]] as const;
  for (const [status, delay, expected] of cases) {
    const { errors, took_s } = await new Cluster(1).play({ nodes: [refusing(status, { "retry-after": delay })], timeout_s: 0.7, sent_bytes: 1 });
    assert.deepEqual(errors, expected);
    assert.ok(took_s < 0.1);
  }
});

test("a writer finds the leader with its own calls, and follows a change of leader", async () => {
  const cluster = new Cluster();
  assert.deepEqual((await cluster.play({ sent_bytes: 1, for_s: 0.022 })).received, [0, 1, 2, 2, 2]);
  assert.deepEqual((await cluster.play({ sent_bytes: 1, for_s: 0.012, leader: 1 })).received, [2, 1, 1]);
});

test("without the preferred node's address, a client stays and tries the other addresses once a minute", async () => {
  for (const [addresses, nodes, tries] of [[2, {}, 2], [3, { 2: { is_old: true } }, 4]] as const) {
    const { received } = await new Cluster(addresses).play({ nodes, sent_bytes: 1, for_s: 100, pause_s: 1 });
    assert.equal(received.filter((node) => node !== 0).length, tries);
  }
});

test("a reader passes through a member that is not listed, and stays at its best-ranked member", async () => {
  const cluster = new Cluster();
  const ranks = [0.9, 0.1];
  Math.random = () => ranks.shift() ?? 0.5;
  const { received } = await cluster.play({ nodes: { 0: { prefer: [0, 2] } }, for_s: 200, pause_s: 1 });
  assert.deepEqual(received.slice(0, 2), [0, 1]);
  assert.deepEqual(new Set(received.slice(2)), new Set([2]));
});
