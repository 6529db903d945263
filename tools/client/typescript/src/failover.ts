// Decides where and when a call is sent, without I/O. There are four rules:
//
// 1. A silent call adds an attempt at the next address, or on a new connection if no address is left. Earlier attempts stay open.
// 2. All such copies of one client share a small byte rate.
// 3. A node that fails or loses a race goes last for ten seconds. Calls that wait for it move at once.
// 4. Each response names its node and the preferred nodes. The client follows that advice, and never polls.
import { LedgerClientError } from "./errors.js";
import { Exchange } from "./http.js";
import type { Failure } from "./problems.js";

const SILENCE_MS = 250;
const AVOID_MS = 10_000;
/** The time after which an address may have another member, and an unfit node may have recovered. */
const RECHECK_MS = 60_000;
const COPY_BYTES_PER_MS = 16;
const FAST_BYTES_PER_MS = 512;
/** A call up to this size that has used the byte rate may continue to the next address. */
const SMALL_BYTES = 64 * 1024;
const HEAD_BYTES = 300;
const FIRST_PAUSE_MS = 50;
const LONGEST_PAUSE_MS = 1000;
const SHORTEST_RETRY_MS = 50;
/** The longest timeout that a node accepts. */
const MAX_ATTEMPT_MS = 60_000;
const MAX_BACKOFF = 8;
/** A call without a deadline keeps only this many of its failed attempts. */
const KEPT_FAILURES = 20;

/** One client's state for its addresses, which are numbered. Only this class chooses the node at which calls start. */
export class Addresses {
  readonly states: { name?: string; seenAt: number; failedAt: number }[];
  /** The latency of recent responses. */
  usualMs = 0;
  /** The last call that has sent a copy, and the time at which the byte rate allows the next copy. */
  lastCopy?: { call: Call; paidAt: number };
  #current = 0;
  /** The current node's advice, best rank first. */
  #preferred: string[] = [];
  /** Each client ranks the members at random, so that independent clients spread evenly. */
  readonly #ranks = new Map<string, number>();
  /** The unfit node that has sent this client's reads away. It may be nearer than the other nodes. */
  #home?: { node: number; returnAt: number };

  constructor(count: number) {
    this.states = Array.from({ length: count }, () => ({ seenAt: -Infinity, failedAt: -Infinity }));
  }

  isAvoided(node: number): boolean {
    const { failedAt } = this.states[node];
    return failedAt > -Infinity && performance.now() < failedAt + AVOID_MS;
  }

  /** Returns all addresses in the order in which to try them. A preferred member is sought at the addresses that are not known. */
  order(): number[] {
    const { states } = this;
    const ring = states.map((_, step) => (this.#current + step) % states.length);
    const usable = ring.filter((node) => !this.isAvoided(node));
    if (usable.length === ring.length && (this.#preferred[0] ?? states[ring[0]].name) === states[ring[0]].name) return ring; // the usual case
    const avoided = ring.filter((node) => this.isAvoided(node)).sort((left, right) => states[left].failedAt - states[right].failedAt);
    const unknown = usable.filter((node) => performance.now() > states[node].seenAt + RECHECK_MS);
    const [first] = this.#preferred.flatMap((name) => [...usable.filter((node) => states[node].name === name), ...unknown]);
    return [...new Set([first ?? usable[0] ?? avoided[0], ...usable, ...avoided])];
  }

  noteResponse({ node, began, isWrite, name, preferred }: Attempt): void {
    const now = performance.now();
    this.usualMs = Math.max(Math.min(now - began, LONGEST_PAUSE_MS), this.usualMs / 2);
    this.states[node] = { name, seenAt: now, failedAt: -Infinity };
    if (node === this.order()[0]) this.#current = node;
    if (node !== this.#current) return;
    for (const member of preferred) if (!this.#ranks.has(member)) this.#ranks.set(member, Math.random());
    this.#preferred = preferred.sort((left, right) => this.#ranks.get(left)! - this.#ranks.get(right)!);
    if (!isWrite && preferred.length > 0 && !preferred.includes(name ?? "")) this.#home = { node, returnAt: now + RECHECK_MS };
    if (this.#home && now >= this.#home.returnAt) {
      this.#moveTo(this.#home.node);
      this.#home = undefined;
    }
  }

  noteFailure(node: number): void {
    this.states[node].seenAt = this.states[node].failedAt = performance.now();
    if (node === this.#current) this.#moveTo(this.order()[0]);
  }

  #moveTo(node: number): void {
    this.#current = node;
    this.#preferred = [];
  }
}

/** One transmission of a request. It is open until it is final, has a failure or is cancelled. */
export class Attempt extends Exchange {
  isFinal = false;
  failure?: Failure;
  isCancelled = false;
  requestId?: string;
  /** The member that has responded, and the members that it prefers. */
  name?: string;
  preferred: string[] = [];

  /** `limitMs` is the time in which the node must respond. */
  constructor(readonly node: number, readonly limitMs: number, readonly isWrite: boolean) {
    super();
  }
}

/** A deadline and the attempts of the current request. */
export class Call {
  readonly began = performance.now();
  readonly deadline: number;
  attempts: Attempt[] = [];
  /** For each address: its failures, the earliest time of its next attempt, and a factor for that attempt's limit. */
  readonly states: { failures: Failure[]; readyAt: number; backoff: number }[];
  readonly #addresses: Addresses;
  readonly #attemptMs: number;
  #sizeBytes = 0;

  constructor(addresses: Addresses, readonly timeoutMs: number, attemptMs: number, readonly signal?: AbortSignal) {
    this.#addresses = addresses;
    this.#attemptMs = Math.min(attemptMs, MAX_ATTEMPT_MS);
    this.deadline = this.began + timeoutMs;
    this.states = addresses.states.map(() => ({ failures: [], readyAt: 0, backoff: 1 }));
  }

  get open(): Attempt[] {
    return this.attempts.filter((attempt) => !attempt.isFinal && !attempt.failure && !attempt.isCancelled);
  }

  /** The attempt whose response has ended the request. */
  get winner(): Attempt | undefined {
    return this.attempts.find((attempt) => attempt.isFinal);
  }

  /** True if an attempt other than the winner may have recorded something. */
  get mayBeRecorded(): boolean {
    return this.attempts.some(({ isWrite, wasSent, isFinal, failure }) => isWrite && wasSent && !isFinal && (failure?.mayBeRecorded ?? true));
  }

  /** Adds the id of the last request that a node may have received to an error of the client, and returns the error. */
  identify<E>(error: E): E {
    const requestId = (this.winner ?? this.attempts.findLast((attempt) => attempt.wasSent))?.requestId;
    if (error instanceof LedgerClientError && error !== this.signal?.reason && requestId) error.request_id ??= requestId;
    return error;
  }

  /** Returns the address and the time of the next attempt. The time is infinite if no retry fits before the deadline. */
  next(): { node: number; at: number } {
    const [now, open] = [performance.now(), this.open];
    const choices = this.#addresses.order().map((node) => ({ node, at: Math.max(now, this.states[node].readyAt, this.#copyAt(node, open)) }));
    const { node, at } = choices.reduce((first, choice) => (choice.at < first.at ? choice : first));
    const isFirst = open.length === 0 && this.states.every((state) => state.failures.length === 0);
    return { node, at: isFirst || at + SHORTEST_RETRY_MS < this.deadline ? at : Infinity };
  }

  start(node: number, { bodyBytes = 0, isWrite = false } = {}): Attempt {
    if (this.winner) this.attempts = [];
    const [now, open, state] = [performance.now(), this.open, this.states[node]];
    this.#sizeBytes = HEAD_BYTES + bodyBytes;
    if (open.length > 0 && !this.#isStranded(node, open)) this.#addresses.lastCopy = { call: this, paidAt: now + this.#sizeBytes / COPY_BYTES_PER_MS };
    // As in RFC 6298 §5.5. Otherwise, work that needs more than one timeout would restart forever.
    const previous = this.attempts.findLast((attempt) => attempt.node === node);
    if (previous && (previous.endedAt ?? now) - previous.began > 0.9 * previous.limitMs) state.backoff = Math.min(2 * state.backoff, MAX_BACKOFF);
    const attempt = new Attempt(node, Math.max(1, Math.min(this.deadline - now, state.backoff * this.#attemptMs, MAX_ATTEMPT_MS)), isWrite);
    const old = this.attempts.filter((other) => other.failure).slice(0, -KEPT_FAILURES);
    const uncertain = old.find(({ wasSent, failure }) => wasSent && failure?.mayBeRecorded);
    this.attempts = [...this.attempts.filter((other) => other === uncertain || !old.includes(other)), attempt];
    return attempt;
  }

  /** Ends an attempt, and delays the next attempt at its address, or at all addresses after a 429. */
  fail(attempt: Attempt, failure: Failure): void {
    const [now, state] = [performance.now(), this.states[attempt.node]];
    attempt.failure = failure;
    const backoffMs = Math.min(FIRST_PAUSE_MS * 2 ** state.failures.length, LONGEST_PAUSE_MS) * (1 - Math.random() / 2);
    // Nodes request one second with every 503, which must not end a call that is in its last second.
    const isWaived = !failure.isOverload && failure.retryAfterMs <= 1000 && now + failure.retryAfterMs + SHORTEST_RETRY_MS >= this.deadline;
    const readyAt = now + Math.max(backoffMs, isWaived ? 0 : failure.retryAfterMs);
    for (const other of failure.isOverload ? this.states : [state]) other.readyAt = Math.max(other.readyAt, readyAt);
    if (failure.isPermanent && state.failures.at(-1)?.isPermanent) state.readyAt = Infinity;
    state.failures = [...state.failures.slice(-KEPT_FAILURES), failure];
    if (!failure.isOverload) this.#addresses.noteFailure(attempt.node);
    // The byte rate limits copies that congest a link in vain. This copy has used no link, or has found a better node.
    if (this.#addresses.lastCopy?.call === this && (!attempt.wasSent || this.winner)) this.#addresses.lastCopy = undefined;
  }

  /** Returns the time from which an attempt at `node` can join the open attempts. */
  #copyAt(node: number, open: Attempt[]): number {
    if (open.length === 0 || this.#isStranded(node, open)) return 0;
    const { lastCopy, usualMs } = this.#addresses;
    const [attemptMs, sizeBytes] = [this.#attemptMs, this.#sizeBytes];
    const progressAt = Math.max(...open.map((attempt) => attempt.progressAt));
    const paidAt = lastCopy === undefined || (lastCopy.call === this && sizeBytes <= SMALL_BYTES) ? 0 : lastCopy.paidAt;
    const openHere = open.filter((attempt) => attempt.node === node).length;
    if (openHere === 0) {
      const workMs = Math.min(2 * usualMs + sizeBytes / FAST_BYTES_PER_MS, this.timeoutMs / 4);
      return Math.max(paidAt, progressAt + Math.min(SILENCE_MS + workMs, attemptMs));
    }
    // Silence can mean a slow call, which needs one long attempt, or a frozen node behind a load balancer, which needs a new connection.
    const leftMs = this.deadline - progressAt;
    const silenceMs = openHere === 1 ? attemptMs : Math.max(attemptMs, Math.min(leftMs / 2, MAX_BACKOFF * attemptMs));
    return Math.max(paidAt, progressAt + silenceMs + Math.min(sizeBytes / COPY_BYTES_PER_MS, (leftMs - silenceMs) / 2));
  }

  /** True if the nodes of all open attempts have failed since, and `node` has not. */
  #isStranded(node: number, open: Attempt[]): boolean {
    const addresses = this.#addresses;
    return !addresses.isAvoided(node) && open.every((attempt) => attempt.node !== node && addresses.states[attempt.node].failedAt > attempt.progressAt);
  }
}
