// The client with slow nodes and slow links, on a fake clock and a fake network.
import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import http from "node:http";
import { test, type TestContext } from "node:test";
import timers from "node:timers/promises";
import * as client from "bitnexus-ledger-client";

const LEADER = 2;
const PAYMENT = { from: "ada", to: "shop", amount: "1.00", currency: "EUR" };
const LARGE = { ...PAYMENT, memo: "x".repeat(300_000) };
const HASH = "a".repeat(64);

/** Three nodes, and a client that starts at the follower 0. */
class Cluster {
  now = 0;
  latencyMs = [() => 5, () => 5, () => 5];
  frozen?: number;
  alarms: string[] = [];
  /** The seconds for which a response arrives, at 2 KiB per second. */
  downloadS = 0;
  /** The node of each payment's request. */
  received: number[] = [];
  readonly ledger: client.Ledger;
  readonly #timers = new Set<{ at: number; run(): void }>();

  constructor(t: TestContext) {
    const { setTimeout, clearTimeout } = globalThis;
    t.after(() => Object.assign(globalThis, { setTimeout, clearTimeout }));
    Object.assign(globalThis, { setTimeout: this.#setTimeout, clearTimeout: (timer: never) => this.#timers.delete(timer) });
    performance.now = () => this.now;
    Object.assign(timers, { setTimeout: this.#sleep });
    Object.assign(http, { request: this.#request });
    this.ledger = new client.Ledger({ urls: ["http://n0", "http://n1", "http://n2"] });
  }

  /** Advances the clock until `work` settles. */
  async run<T>(work: Promise<T>): Promise<T> {
    let isDone = false;
    void Promise.allSettled([work]).then(() => (isDone = true));
    for (await timers.setImmediate(); !isDone; await timers.setImmediate()) {
      const next = [...this.#timers].reduce((first, timer) => (timer.at < first.at ? timer : first));
      this.now = Math.max(this.now, next.at);
      this.#timers.delete(next);
      next.run();
    }
    return work;
  }

  async keepPaying(seconds: number): Promise<Set<number>> {
    this.received = [];
    for (const end = this.now + seconds * 1000; this.now < end; ) await this.run(this.ledger.transfer(PAYMENT));
    return new Set(this.received);
  }

  /** Returns the errors of concurrent payments. */
  async burst(count: number, options?: client.CallOptions, payment = PAYMENT): Promise<Error[]> {
    const outcomes = await this.run(Promise.allSettled(Array.from({ length: count }, () => this.ledger.transfer(payment, options))));
    return outcomes.flatMap((outcome) => (outcome.status === "rejected" ? [outcome.reason] : []));
  }

  signal(afterMs: number): AbortSignal {
    const controller = new AbortController();
    setTimeout(() => controller.abort(), afterMs);
    return controller.signal;
  }

  readonly #setTimeout = (run: (value: unknown) => void, ms: number, value?: unknown) => {
    const timer = { at: this.now + ms, run: () => run(value), unref() {} };
    this.#timers.add(timer);
    return timer;
  };

  readonly #sleep = (ms: number) => new Promise((resolve) => this.#setTimeout(resolve, ms));

  readonly #request = (url: string) => {
    const [node, outgoing] = [Number(url.at(-1)), new EventEmitter()];
    const end = async (body?: string) => {
      outgoing.emit("socket", { destroy() {}, unref() {} });
      if (body) this.received.push(node);
      if (node === this.frozen) return;
      await this.#sleep(body ? this.latencyMs[node]() : 0);
      const response = Object.assign(new EventEmitter(), { statusCode: 200, headers: {} });
      outgoing.emit("response", response);
      for (let second = 0; body && second < this.downloadS; second++) {
        await this.#sleep(1000);
        response.emit("data", Buffer.alloc(2048, " "));
      }
      const status = { node: `n${node}`, leader: `n${LEADER}`, alarms: this.alarms, cluster_id: HASH, incarnation: HASH };
      response.emit("data", Buffer.from(JSON.stringify(body ? { id: JSON.parse(body).id, postings: [] } : status)));
      response.emit("end");
    };
    return Object.assign(outgoing, { end, destroy() {} });
  };
}

function scenario(name: string, run: (cluster: Cluster) => Promise<void>) {
  test(name, (t) => run(new Cluster(t)));
}

let calls = 0;
for (const [fault, latencyMs] of Object.entries({ slow: (): number => 55, throttled: () => (++calls % 10 ? 1 : 90) })) {
  scenario(`the client leaves a ${fault} follower for the leader`, async (cluster) => {
    cluster.latencyMs[0] = latencyMs;
    await cluster.keepPaying(1.5);
    assert.deepEqual(await cluster.keepPaying(3), new Set([LEADER]));
  });
}

for (const leaderMs of [100, 200]) {
  scenario(`the client returns to a follower with 100 ms from a leader with ${leaderMs} ms`, async (cluster) => {
    cluster.latencyMs = [() => 100, () => 100, () => leaderMs];
    assert.deepEqual(await cluster.keepPaying(30), new Set([0, LEADER]));
    assert.ok(cluster.received.filter((node) => node === LEADER).length * leaderMs < 4000);
  });
}

scenario("the client returns from a distant leader after its follower has recovered", async (cluster) => {
  cluster.latencyMs = [() => (cluster.now < 10_000 ? 400 : 20), () => 150, () => 150];
  await cluster.keepPaying(5);
  assert.deepEqual(await cluster.keepPaying(55), new Set([LEADER]));
  await cluster.keepPaying(8);
  assert.deepEqual(await cluster.keepPaying(2), new Set([0]));
});

for (const isNew of [true, false]) {
  scenario(`a frozen node fails no call of a ${isNew ? "new" : "used"} client that has a signal of 1 s`, async (cluster) => {
    if (!isNew) await cluster.burst(1);
    cluster.frozen = 0;
    assert.deepEqual(await cluster.burst(200, { signal: cluster.signal(1000) }), []);
  });
}

for (const [when, count, afterMs, next] of [["at once", 1, 5, 0], ["after a wait", 1, 90, 1], ["after a long queue", 300, 450, 0]] as const) {
  scenario(`after an abort ${when}, calls start at node ${next}`, async (cluster) => {
    await cluster.burst(1);
    cluster.latencyMs[0] = () => 100;
    assert.notDeepEqual(await cluster.burst(count, { signal: cluster.signal(afterMs) }), []);
    await cluster.burst(1);
    assert.equal(cluster.received.at(-1), next);
  });
}

scenario("a burst sends each payment once, and the payments that do not fit are unavailable", async (cluster) => {
  cluster.latencyMs.fill(() => 2800);
  const errors = await cluster.burst(642);
  assert.equal(cluster.received.length, 640);
  assert.deepEqual(errors.map((error) => error.name), ["UnavailableError", "UnavailableError"]);
  assert.match(errors[0].message, /the client's queue/);
});

scenario("a slow upload and a slow download are not sent again, but end at the deadline", async (cluster) => {
  cluster.latencyMs[0] = () => 12_000;
  cluster.downloadS = 15;
  assert.deepEqual([await cluster.burst(1, {}, LARGE), cluster.received], [[], [0]]);
  const began = cluster.now;
  assert.equal((await cluster.burst(1, { timeout_ms: 25_000 }, LARGE))[0].name, "UnknownOutcomeError");
  assert.equal(cluster.now - began, 25_000);
});

scenario("a large request on a dead connection leaves time for a retry", async (cluster) => {
  cluster.latencyMs[0] = () => Infinity;
  assert.deepEqual([await cluster.burst(3, {}, LARGE), cluster.received], [[], [0, 0, 0, 1, 1, 1]]);
});

scenario("a timeout gives the next attempt at that node more time", async (cluster) => {
  cluster.latencyMs.fill(() => 7000);
  assert.deepEqual([await cluster.burst(1), cluster.received], [[], [0, 1, 2, 0]]);
});

scenario("a stall of the application is not the node's fault", async (cluster) => {
  cluster.latencyMs[0] = () => 8000;
  setTimeout(() => (cluster.now += 7900), 10);
  assert.deepEqual([await cluster.burst(1), cluster.received], [[], [0]]);
});

for (const [alarm, received] of [["SLOWCPU: n0", [0, 1]], ["DISKFILLS: n0", [0]]] as const) {
  scenario(`a late call at a follower with ${alarm} is sent to ${received.length} nodes`, async (cluster) => {
    cluster.alarms = [alarm];
    cluster.latencyMs[0] = () => 1900;
    assert.deepEqual([await cluster.burst(1, { signal: cluster.signal(2000) }), cluster.received], [[], received]);
  });
}
