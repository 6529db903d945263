// Chooses the node at which calls start, and leaves a node that is frozen or slower than the leader.
import { setTimeout as sleep } from "node:timers/promises";

/** A healthy node nearby responds faster. */
export const SLOW_MS = 25;
const WINDOW_MS = 1000;
const WINDOW_CALLS = 4;
const MIN_SLOW_CALLS = 3;
/** A trial succeeds if it lowers the mean latency to this share. */
const FASTER = 0.8;
const SEARCH_PAUSE_MS = 2000;
const TRIAL_PAUSE_MS = 10_000;
const RETURN_PAUSE_MS = 60_000;
const LIVENESS_MS = 250;
const LIVENESS_PAUSE_MS = 500;
const MOVE_WAIT_MS = 50;

export interface Status {
  node: string;
  leader: string;
  alarms?: string[];
}

export interface Probes {
  /** Resolves with the names of a node and its leader. Rejects if the node does not respond or has no leader. */
  status(node: number): Promise<Status>;
  /** Sends a liveness request. The returned function reports whether the node has sent anything since. */
  ping(node: number): () => boolean;
}

function isSlow({ alarms = [] }: Status): boolean {
  return alarms.some((alarm) => /^SLOW(DISK|CPU)/.test(alarm));
}

/** The latencies of consecutive responses of one node. */
class Window {
  readonly began = performance.now();
  calls = 0;
  totalMs = 0;
  slowCalls = 0;
  slowMs = 0;
}

export class NodePicker {
  /** Is set briefly while the client searches for a healthy node. New attempts wait, so that the old node wastes no further call. */
  moving?: Promise<unknown>;
  #isSearching = false;
  readonly #nodes: number[];
  readonly #probes: Probes;
  #current = 0;
  #window = new Window();
  /** During a trial, the previous node and its mean latency. */
  #trial?: { node: number; meanMs: number };
  #searchAt = 0;
  /** The node that the last successful trial has left. It may have recovered, and may be nearer than the leader. */
  #former?: { node: number; retryAt: number };
  readonly #livenessChecks = new Map<number, Promise<boolean>>();
  /** For each node, whether its last status was that of a follower with SLOWDISK or SLOWCPU. */
  readonly #isSlowFollower: boolean[] = [];

  constructor(count: number, probes: Probes) {
    this.#nodes = [...Array(count).keys()];
    this.#probes = probes;
  }

  /** Returns all nodes in the order in which to try them. */
  order(): number[] {
    return this.#nodes.map((step) => (this.#current + step) % this.#nodes.length);
  }

  /** Moves to another node, unless a concurrent call has already done so. */
  leave(node: number, next = this.#trial?.node ?? (node + 1) % this.#nodes.length): void {
    if (this.#current !== node) return;
    if (this.#trial) this.#searchAt = performance.now() + TRIAL_PAUSE_MS;
    this.#current = next;
    this.#window = new Window();
    this.#trial = undefined;
  }

  /** Moves to the first other node that reports a leader and no slowness, if there is such a node. */
  leaveForHealthy(node: number): void {
    if (this.#current !== node || this.#isSearching) return;
    this.#isSearching = true;
    const search = this.#findOther(node, (status) => !isSlow(status))
      .then((other) => this.leave(node, other), () => {})
      .finally(() => (this.#isSearching = false));
    this.moving = Promise.race([search, sleep(MOVE_WAIT_MS)]).finally(() => (this.moving = undefined));
  }

  /** Records a response's latency. After a window of slow calls, the next window tries the leader. */
  noteResponse(node: number, tookMs: number): void {
    if (node !== this.#current || this.#nodes.length === 1) return;
    const [window, now] = [this.#window, performance.now()];
    window.calls++;
    window.totalMs += tookMs;
    if (tookMs >= SLOW_MS) {
      window.slowCalls++;
      window.slowMs += tookMs;
    }
    if (window.calls < WINDOW_CALLS || now - window.began < WINDOW_MS) return;
    this.#window = new Window();
    const meanMs = window.totalMs / window.calls;
    if (this.#trial) {
      if (meanMs > FASTER * this.#trial.meanMs) this.leave(node);
      else this.#former = { node: this.#trial.node, retryAt: now + RETURN_PAUSE_MS };
      this.#trial = undefined;
    } else if (window.slowCalls >= MIN_SLOW_CALLS && window.slowMs > window.totalMs / 2 && now >= this.#searchAt) {
      this.#searchAt = now + SEARCH_PAUSE_MS;
      this.#startTrial(node, meanMs).catch(() => {}); // no candidate responds, so the client stays
    }
  }

  /** Leaves a node that ignores a liveness request or is a slow follower, if another node responds. Resolves with true in that case. */
  leaveIfFrozen(node: number): Promise<boolean> {
    const forget = () => setTimeout(() => this.#livenessChecks.delete(node), LIVENESS_PAUSE_MS).unref?.(); // jsdom's timers are numbers
    const check = this.#livenessChecks.get(node) ?? this.#checkLiveness(node).finally(forget);
    this.#livenessChecks.set(node, check);
    return check;
  }

  async #startTrial(node: number, meanMs: number): Promise<void> {
    const own = await this.#probes.status(node);
    let candidate: number;
    if (own.node !== own.leader) {
      candidate = await this.#findOther(node, (status) => status.node === own.leader && status.leader === own.leader);
    } else if (this.#former && this.#former.node !== node && performance.now() >= this.#former.retryAt) {
      this.#former.retryAt = performance.now() + RETURN_PAUSE_MS;
      candidate = this.#former.node;
      await this.#probes.status(candidate);
    } else return;
    if (this.#current !== node) return;
    this.leave(node, candidate);
    this.#trial = { node, meanMs };
  }

  async #checkLiveness(node: number): Promise<boolean> {
    if (this.#nodes.length === 1) return false;
    const hasResponded = this.#probes.ping(node);
    const isUsable = () => hasResponded() && !this.#isSlowFollower[node];
    this.#checkAlarms(node).catch(() => {}); // the liveness request decides
    await sleep(LIVENESS_MS, null, { ref: false });
    if (isUsable()) return false;
    const began = performance.now();
    const other = await this.#findOther(node, (status) => !(hasResponded() && isSlow(status))).catch(() => undefined);
    await sleep(performance.now() - began, null, { ref: false }); // a congested link delays both probes
    if (other === undefined || isUsable()) return false;
    this.leave(node, other);
    return true;
  }

  async #checkAlarms(node: number): Promise<void> {
    const status = await this.#probes.status(node);
    this.#isSlowFollower[node] = status.node !== status.leader && isSlow(status);
  }

  /** Resolves with the first other node that responds with a matching status. */
  #findOther(node: number, isMatch: (status: Status) => boolean): Promise<number> {
    const others = this.#nodes.filter((other) => other !== node);
    return Promise.any(others.map(async (other) => (isMatch(await this.#probes.status(other)) ? other : Promise.reject())));
  }
}
