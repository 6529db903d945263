// Plays the steps of tests/node/client/failover_scenarios.py on a virtual clock and a simulated network.
import { EventEmitter } from "node:events";
import http from "node:http";
import timers from "node:timers/promises";
import * as client from "bitnexus-ledger-client";

const PAYMENT = { from: "ada", to: "shop", amount: "1.00", currency: "EUR" };
const HASH = "a".repeat(64);
const PACKET_BYTES = 1500;
const BUFFER_BYTES = 96 * 1024;
const ERRORS: Record<string, string> = { UnknownOutcomeError: "unknown", UnavailableError: "unavailable", AccessError: "rejected" };

export interface State extends Partial<Record<"is_frozen" | "is_down" | "is_cut_off" | "is_leaderless" | "is_old", boolean>> {
  latencies_s?: number[];
  alarms?: string[];
  prefer?: number[];
  headers?: Record<string, string>;
  response_bytes?: number;
  problem?: { status: number; [field: string]: unknown };
  until_s?: number;
  then?: State;
}

export interface Step extends Partial<Record<"leader" | "bytes_per_s" | "calls" | "for_s" | "pause_s" | "sent_bytes" | "timeout_s" | "abort_s", number>> {
  nodes?: Record<number, State>;
}

/** Nodes behind one link, and a client that starts at the follower 0. It replaces the process's timers and `http.request`. */
export class Cluster {
  now = 0;
  readonly #ledger: client.Ledger;
  readonly #nodes: State[] = [{}, {}, {}];
  readonly #counters = [0, 0, 0];
  readonly #timers = new Set<{ at: number; run(): void }>();
  readonly #open = new Set<object>();
  #leader = 2;
  #received: number[] = [];
  #bytesPerS?: number;
  #linkFreeAt = 0;

  constructor(addresses = 3, options: Partial<client.LedgerOptions> = {}) {
    Object.assign(globalThis, { setTimeout: this.#setTimeout, clearTimeout: (timer: never) => this.#timers.delete(timer) });
    performance.now = () => this.now;
    Math.random = () => 0.5;
    Object.assign(http, { request: this.#request });
    this.#ledger = new client.Ledger({ urls: ["http://n0", "http://n1", "http://n2"].slice(0, addresses), ...options });
  }

  async play({ nodes, leader = this.#leader, bytes_per_s, calls = 1, for_s = 0, pause_s, sent_bytes, timeout_s = 30, abort_s }: Step = {}) {
    Object.assign(this.#nodes, nodes);
    [this.#leader, this.#bytesPerS, this.#received] = [leader, bytes_per_s, []];
    const [began, result] = [this.now, { served: 0, errors: [] as string[], message: "", received: this.#received }];
    const payment = { ...PAYMENT, memo: "x".repeat(sent_bytes ?? 0) };
    const caller = async () => {
      do {
        const options = { timeout_ms: timeout_s * 1000, signal: abort_s ? this.#signal(abort_s * 1000) : undefined };
        await (sent_bytes ? this.#ledger.transfer(payment, options) : this.#ledger.account("ada", {}, options)).then(
          () => result.served++,
          (error) => {
            result.errors.push(options.signal?.aborted ? "aborted" : (ERRORS[error.name] ?? error.stack));
            result.message = error.message;
          },
        );
        if (pause_s) await this.#sleep(pause_s * 1000);
      } while (this.now < began + for_s * 1000);
    };
    await this.#run(Promise.all(Array.from({ length: calls }, caller)));
    return { ...result, took_s: (this.now - began) / 1000, open: this.#open.size };
  }

  /** Advances the clock until `work` settles. */
  async #run(work: Promise<unknown>): Promise<void> {
    let isDone = false;
    void work.finally(() => (isDone = true));
    for (await timers.setImmediate(); !isDone; await timers.setImmediate()) {
      const next = [...this.#timers].reduce((first, timer) => (timer.at < first.at ? timer : first));
      this.now = Math.max(this.now, next.at);
      this.#timers.delete(next);
      next.run();
    }
  }

  #signal(afterMs: number): AbortSignal {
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

  /** Yields each packet when it has crossed the link. */
  async *#carry(text: string, outgoing: { destroyed: boolean }): AsyncGenerator<string> {
    const bytesPerS = this.#bytesPerS;
    if (!bytesPerS) return yield text;
    for (let start = 0; start < text.length && !outgoing.destroyed; start += PACKET_BYTES) {
      const packet = text.slice(start, start + PACKET_BYTES);
      this.#linkFreeAt = Math.max(this.#linkFreeAt, this.now) + (1000 * packet.length) / bytesPerS;
      await this.#sleep(this.#linkFreeAt - this.now);
      yield packet;
    }
  }

  readonly #request = (url: string, { method, path }: { method: string; path: string }) => {
    const [node, isCall] = [Number(url.at(-1)), path.includes("/ledger/")];
    let state = this.#nodes[node];
    while (this.now >= 1000 * (state.until_s ?? Infinity)) state = state.then ?? {};
    const { latencies_s = [0.005], alarms, problem, response_bytes = 0 } = state;
    const destroy = () => {
      outgoing.destroyed = true;
      this.#open.delete(outgoing);
    };
    let [written, uploaded, isEnded] = ["", "", false];
    let blocked: (() => void) | undefined;
    // Like the kernel, a full buffer accepts more data only when a third of it is free.
    const write = (part: Buffer, done: () => void) => {
      const isFirst = written === "";
      written += part;
      if (written.length - uploaded.length <= BUFFER_BYTES) queueMicrotask(done);
      else blocked = done;
      if (isFirst) void transmit();
    };
    const end = (body = "{}") => {
      isEnded = true;
      if (written !== "") return;
      written = body;
      void transmit();
    };
    const transmit = async (): Promise<unknown> => {
      if (state.is_down) return outgoing.emit("error", new Error("no connection"));
      if (state.is_cut_off) return;
      outgoing.emit("socket", { destroy() {}, unref() {} });
      if (isCall) {
        this.#received.push(node);
        this.#open.add(outgoing);
      }
      while (!outgoing.destroyed && (!isEnded || uploaded.length < written.length)) {
        for await (const packet of this.#carry(written.slice(uploaded.length), outgoing)) {
          uploaded += packet;
          if (!blocked || written.length - uploaded.length > (2 * BUFFER_BYTES) / 3) continue;
          queueMicrotask(blocked);
          blocked = undefined;
        }
      }
      if (state.is_frozen) return;
      await this.#sleep(isCall ? 1000 * latencies_s[this.#counters[node]++ % latencies_s.length] : 1);
      if (outgoing.destroyed) return;
      this.#open.delete(outgoing);
      const content = isCall
        ? (problem ?? { id: JSON.parse(uploaded).id, account: "ada", balance: "0.00", postings: [], memo: " ".repeat(response_bytes) })
        : { cluster_id: HASH, incarnation: HASH };
      const isUnfit = node !== this.#leader && alarms?.some((alarm) => alarm.startsWith("SLOW"));
      const prefer = state.prefer ?? (!state.is_leaderless && (method === "POST" || isUnfit) ? [this.#leader] : []);
      const routing = state.is_old ? {} : { "bitnexus-node": `n${node}`, "bitnexus-prefer": prefer.map((other) => `n${other}`).join(", ") };
      const response = Object.assign(new EventEmitter(), { statusCode: (isCall && problem?.status) || 200, headers: { ...routing, ...state.headers } });
      outgoing.emit("response", response);
      for await (const packet of this.#carry(JSON.stringify(content), outgoing)) response.emit("data", Buffer.from(packet));
      response.emit("end");
    };
    const outgoing = Object.assign(new EventEmitter(), { write, end, destroy, setHeader() {}, destroyed: false });
    return outgoing;
  };
}
