// Runs the attempts that `failover.ts` decides on until a node returns a final response, and pins the cluster.
import { randomUUID } from "node:crypto";
import type { IncomingHttpHeaders } from "node:http";
import { checked, queryString } from "./arguments.js";
import { CertificateError, LedgerFullError, UnavailableError, UsageError } from "./errors.js";
import { Addresses, type Attempt, Call } from "./failover.js";
import type { Problem } from "./generated.js";
import { Endpoint } from "./http.js";
import { errorOf, expectMatch, Failure, foreignFailure, kindOf, parseJson, retryAfterMs } from "./problems.js";
import { MAX_IN_FLIGHT, RequestQueue, Waiters } from "./queue.js";
import { TrustStore } from "./trust.js";

export interface LedgerOptions {
  /** The URLs of the cluster's nodes. */
  urls: string[];
  token?: string | undefined;
  /** The certificate of the cluster's CA, as PEM text. It replaces the default CAs. */
  ca?: string | undefined;
  /** The path of a PEM file to use instead of `ca`. The client reads the file again after a certificate error. */
  ca_file?: string | undefined;
  /** The only cluster to accept. The default is BITNEXUS_CLUSTER_ID, and then the cluster of the first node that responds. */
  cluster_id?: string | undefined;
  /** The only incarnation to accept. The default is BITNEXUS_INCARNATION. Without both, the client follows the cluster's recoveries. */
  incarnation?: string | undefined;
  /** The limit for a call, including its retries. The default is 30,000. */
  timeout_ms?: number | undefined;
  /** The time in which a node must respond to a first attempt. The default is 5,000. */
  attempt_timeout_ms?: number | undefined;
}

export interface CallOptions {
  /** Ends the call with the signal's reason, or with UnknownOutcomeError if a write may have been recorded. */
  signal?: AbortSignal | undefined;
  timeout_ms?: number | undefined;
}

export interface Request<T> {
  method?: "POST" | "PATCH";
  path: string;
  query?: object;
  body?: string;
  /** The UUIDs of a write's operations. A problem that names another id belongs to another request. */
  uuids?: string[];
  isStream?: boolean;
  /** Converts a successful response's body, or an unread stream. Throws a Failure to retry. */
  read(body: never, text: string, headers: IncomingHttpHeaders): T;
}

const CLUSTER_PATH = "/api/v1/cluster";
const REQUEST_ID_PREFIX = "bitnexus-ts-";
/** A healthy node nearby responds faster. */
const SLOW_MS = 25;
/** The share of its timeout that a call can spend in the queue. A write that is sent later would probably end as unknown. */
const QUEUE_SHARE = 0.9;

function pinOf(variable: string): string | undefined {
  const pinned = process.env[variable]?.trim().toLowerCase();
  return pinned ? checked(pinned, "hash", variable) : undefined;
}

/** Throws UsageError if a token would travel to another host without TLS. */
function checkPlainHttp({ protocol, hostname }: URL): void {
  if (protocol === "https:" || /^(localhost|\[::1\]|127(\.\d+){3})$/.test(hostname) || process.env.BITNEXUS_INSECURE_HTTP === "1") return;
  throw new UsageError(`urls: plain HTTP would expose the token on its way to ${hostname}. Use https, or set BITNEXUS_INSECURE_HTTP=1 if the network encrypts all traffic`);
}

export class Nodes {
  readonly #endpoints: Endpoint[];
  readonly #options: LedgerOptions;
  #clusterId?: string;
  #incarnation?: string;
  readonly #followsRecoveries: boolean;
  readonly #addresses: Addresses;
  readonly #queue = new RequestQueue();
  readonly #pausing = new Waiters();
  /** The calls that have an open attempt. */
  readonly #waiting = new Waiters();

  constructor(options: LedgerOptions) {
    const { urls, token, ca, ca_file, cluster_id = pinOf("BITNEXUS_CLUSTER_ID") } = (this.#options = checked(options, "LedgerOptions", "options"));
    const isOtherCluster = cluster_id !== (process.env.BITNEXUS_CLUSTER_ID?.trim().toLowerCase() || cluster_id);
    const { incarnation = isOtherCluster ? undefined : pinOf("BITNEXUS_INCARNATION") } = this.#options;
    if (urls.length === 0) throw new UsageError("urls: list at least one node");
    if (token !== undefined && !/^[!-~]+$/.test(token)) throw new UsageError("token: must be one word of ASCII characters");
    const trust = new TrustStore(ca, ca_file);
    this.#endpoints = urls.map((url) => new Endpoint(url.trim(), trust));
    if (token !== undefined) for (const { url } of this.#endpoints) checkPlainHttp(new URL(url));
    this.#addresses = new Addresses(urls.length);
    this.#followsRecoveries = incarnation === undefined;
    this.#clusterId = cluster_id;
    this.#incarnation = incarnation ?? cluster_id; // a cluster's id is also its first incarnation
  }

  get clusterId(): string | undefined {
    return this.#clusterId;
  }

  get incarnation(): string | undefined {
    return this.#incarnation;
  }

  begin({ timeout_ms, signal }: CallOptions): Call {
    return new Call(this.#addresses, timeout_ms ?? this.#options.timeout_ms ?? 30_000, this.#options.attempt_timeout_ms ?? 5000, signal);
  }

  /** Tries the nodes until one returns a final response, the time is up, or no node is left. */
  async send<T>(request: Request<T>, call: Call): Promise<T> {
    for (let isRetry = false; ; isRetry = true) {
      const queuedMs = await this.#awaitTurn(call, isRetry);
      try {
        call.signal?.throwIfAborted();
        const needsPin = this.#incarnation === undefined && request.path !== CLUSTER_PATH;
        const ending = await this.#race<unknown>(needsPin ? this.#pinRequest() : request, call, queuedMs);
        const result = await ending?.result;
        if (ending && !needsPin) return result as T;
      } catch (error) {
        throw call.identify(error);
      } finally {
        this.#queue.release();
      }
    }
  }

  /** Ends an attempt, and wakes the calls that may be waiting for its node. */
  fail(call: Call, attempt: Attempt, failure: Failure): void {
    const endpoint = this.#endpoints[attempt.node];
    if (!failure.isFromNode) {
      attempt.socket?.destroy();
      endpoint.closeIdle();
    }
    failure.error.message = `${endpoint.url}: ${failure.message}`;
    call.fail(attempt, failure);
    for (const wake of this.#waiting.values()) wake();
  }

  #pinRequest(): Request<void> {
    const read = (cluster: { cluster_id: string; incarnation: string }) => {
      expectMatch([cluster.cluster_id, cluster.incarnation].every((hash) => /^[0-9a-f]{64}$/.test(hash)));
      this.#clusterId ??= cluster.cluster_id;
      this.#incarnation ??= cluster.incarnation;
    };
    return { path: CLUSTER_PATH, read };
  }

  /** Waits for the backoff and for a slot. Returns the time in the queue. Throws if no further attempt is possible. */
  async #awaitTurn(call: Call, isRetry: boolean): Promise<number> {
    const { states, signal } = call;
    const errors = states.flatMap(({ failures }) => failures.slice(-1).map((failure) => failure.error));
    signal?.throwIfAborted();
    if (states.every((state) => state.readyAt === Infinity)) throw call.identify(errors.at(-1));
    const { at } = call.next();
    if (at < Infinity) {
      if (at > performance.now()) await this.#pausing.wait(call, at);
      if (await this.#queue.acquire(call, call.began + QUEUE_SHARE * call.timeoutMs, isRetry)) return performance.now() - at;
      signal?.throwIfAborted();
      errors.push(new Error(`timed out in the client's queue, behind ${MAX_IN_FLIGHT} requests in flight. Start fewer calls at once, or raise timeout_ms`));
    }
    const Unavailable = errors.some((error) => error instanceof LedgerFullError) ? LedgerFullError : UnavailableError;
    throw call.identify(new Unavailable(errors.map((error) => error.message).join("; "), { cause: errors[0] }));
  }

  /** Starts attempts until a response is final. Returns undefined if all attempts fail, the time is up, or the signal aborts. */
  async #race<T>(request: Request<T>, call: Call, queuedMs: number): Promise<{ result: Promise<T> } | undefined> {
    const load = { bodyBytes: Buffer.byteLength(request.body ?? ""), isWrite: request.uuids !== undefined };
    let ending: { result: Promise<T> } | undefined;
    const start = (node: number) => {
      if (call.open.some((attempt) => attempt.node === node)) this.#endpoints[node].closeIdle();
      const attempt = call.start(node, load);
      const result = this.#attempt(request, attempt);
      const end = (outcome: unknown) => {
        if (attempt.isCancelled || ending) return;
        if (outcome instanceof Failure) return this.fail(call, attempt, outcome);
        attempt.isFinal = true;
        ending = { result };
        this.#waiting.get(call)?.();
      };
      result.then(end, end);
    };
    start(call.next().node);
    while (!ending && call.open.length > 0 && !call.signal?.aborted && performance.now() < call.deadline) {
      const { node, at } = call.next();
      if (at <= performance.now()) start(node);
      else await this.#waiting.wait(call, Math.min(at, call.deadline));
    }
    this.#endRace(call, queuedMs);
    return ending;
  }

  /** Cancels the open attempts. An attempt has failed if a later attempt elsewhere has won, or if it has wasted the call. */
  #endRace(call: Call, queuedMs: number): void {
    const { winner } = call;
    for (const attempt of call.open) {
      attempt.isCancelled = true;
      attempt.cancel();
      const tookMs = performance.now() - attempt.began;
      // A signal is often a deadline. It does not count against the node if the queue took most of its time.
      const isBlamed = winner ? attempt.node !== winner.node && attempt.began < winner.began : !call.signal?.aborted || tookMs >= Math.max(SLOW_MS, queuedMs);
      if (isBlamed) this.fail(call, attempt, new Failure(new UnavailableError(`no response within ${Math.round(tookMs)} ms`)));
    }
    if (winner) this.#addresses.noteResponse(winner);
  }

  /** Sends a request once. Throws a Failure if another attempt may succeed. */
  async #attempt<T>(request: Request<T>, attempt: Attempt): Promise<T> {
    const { method = "GET", body, uuids, isStream } = request;
    // The node's timeout ends earlier, so that its response can still arrive.
    const timeout_ms = isStream || request.path === CLUSTER_PATH ? undefined : Math.ceil(attempt.limitMs - Math.min(500, attempt.limitMs / 10));
    const path = `${request.path}?${queryString({ ...request.query, timeout_ms })}`.replace(/\?$/, "");
    const incarnation = this.#incarnation;
    const headers = this.#headers();
    const requestId = (attempt.requestId = headers["x-request-id"]);
    if (body) headers["content-type"] = "application/json";

    const [response, text] = await this.#endpoints[attempt.node].send({ method, path, headers, body, isStream }, attempt).catch((error) => {
      throw new Failure(error, { isPermanent: error instanceof CertificateError });
    });
    const status = response.statusCode ?? 0;
    attempt.name = response.headers["bitnexus-node"] as string | undefined;
    // The advice for the pin's request does not apply to the call that follows it.
    if (request.path !== CLUSTER_PATH) attempt.preferred = String(response.headers["bitnexus-prefer"] ?? "").match(/[^\s,]+/g) ?? [];
    // A proxy can replace the id or add its own.
    const echoes = String(response.headers["x-request-id"] ?? "").match(/[^\s,]+/g) ?? [requestId];
    const clientIds = echoes.filter((echo) => echo.startsWith(REQUEST_ID_PREFIX));
    attempt.requestId = clientIds.length > 0 ? requestId : echoes[0];
    expectMatch(clientIds.every((echo) => echo === requestId));
    if (incarnation && incarnation !== this.#incarnation) throw new Failure(new UnavailableError("the cluster was recovered during the request"));
    const content = parseJson(text);
    if (isStream && status === 200 && response.headers["content-type"]?.startsWith("text/event-stream")) return request.read(response as never, text, response.headers);
    if (!isStream && (status === 200 || status === 201) && content && typeof content === "object") return request.read(content as never, text, response.headers);

    const problem = content as Problem;
    const kind = kindOf(problem);
    const delayMs = retryAfterMs(response.headers);
    if (kind === undefined || problem.status !== status) throw foreignFailure(status, delayMs ?? 0);
    if ((problem.id && uuids) || kind === "declined") expectMatch(uuids?.includes(problem.id ?? ""));
    // A declined group and a batch with failed operations list every result. Release 0.13 omits `dry_run` for a group.
    if ("results" in problem) return request.read({ dry_run: false, ...problem } as never, text, response.headers);
    const error = errorOf(problem);
    if (error instanceof Failure) error.retryAfterMs = delayMs ?? error.retryAfterMs;
    if (kind === "incarnation-mismatch" && this.#follow(String(response.headers["bitnexus-incarnations"]))) {
      throw new Failure(new UnavailableError(problem.detail), { mayBeRecorded: false });
    }
    throw error;
  }

  #headers(): Record<string, string> {
    const headers: Record<string, string> = { "x-request-id": REQUEST_ID_PREFIX + randomUUID() };
    if (this.#options.token) headers.authorization = `Bearer ${this.#options.token}`;
    if (this.#clusterId) headers["bitnexus-cluster-id"] = this.#clusterId;
    if (this.#incarnation) headers["bitnexus-incarnation"] = this.#incarnation;
    return headers;
  }

  /** Moves the pin to a node's newest incarnation if that descends from the pinned incarnation. */
  #follow(header: string): boolean {
    const incarnations: string[] = header.match(/[0-9a-f]{64}/g) ?? [];
    if (!this.#followsRecoveries || !incarnations.includes(this.#incarnation ?? "")) return false;
    this.#incarnation = incarnations.at(-1);
    return true;
  }
}
