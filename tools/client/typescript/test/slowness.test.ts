// The client's queue and timers, in virtual time. A case that also applies to Python belongs in tests/node/client/failover_scenarios.py.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster } from "./virtual_cluster.js";

const allTake = (seconds: number) => Array(3).fill({ latencies_s: [seconds] });

test("an abort after a long time in the queue keeps the node", async () => {
  const cluster = new Cluster();
  await cluster.play();
  assert.notDeepEqual((await cluster.play({ nodes: allTake(0.1), calls: 300, abort_s: 0.45 })).errors, []);
  assert.deepEqual((await cluster.play()).received, [0]);
});

test("a burst sends each payment once, and the payments that do not fit are unavailable", async () => {
  const { errors, received, message } = await new Cluster().play({ nodes: allTake(2.8), calls: 642, sent_bytes: 1 });
  assert.deepEqual([errors, received.length], [["unavailable", "unavailable"], 640]);
  assert.match(message, /the client's queue/);
});

test("a call that is slow everywhere tries each node once before its timeout doubles", async () => {
  assert.deepEqual((await new Cluster().play({ nodes: allTake(7) })).received, [0, 1, 2, 0]);
});

test("a stall of the application is not the node's fault", async () => {
  const cluster = new Cluster();
  setTimeout(() => (cluster.now += 7900), 10);
  const { errors, received } = await cluster.play({ nodes: allTake(8) });
  assert.deepEqual([errors, received], [[], [0]]);
});
