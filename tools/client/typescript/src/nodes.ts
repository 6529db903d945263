// Sends a request to one node after another until a node returns a final response, and pins the cluster.
import { randomUUID } from "node:crypto";
import type { IncomingHttpHeaders } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { checked, queryString } from "./arguments.js";
import { CertificateError, LedgerClientError, LedgerFullError, UnavailableError, UsageError } from "./errors.js";
import type { Problem } from "./generated.js";
import { Endpoint, Exchange } from "./http.js";
import { overlap } from "./overlap.js";
import { NodePicker, SLOW_MS, type Status } from "./picker.js";
import { errorOf, expectMatch, Failure, foreignFailure, kindOf, parseJson, retryAfterMs } from "./problems.js";
import { MAX_IN_FLIGHT, RequestQueue } from "./queue.js";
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
  /** The only incarnation to accept. By default, the client follows the cluster's recoveries. */
  incarnation?: string | undefined;
  /** The limit for a call, including its retries. The default is 30,000. */
  timeout_ms?: number | undefined;
  /** The time without progress after which a call moves to the next node. The default is 5,000. */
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
const ATTEMPT_MS = 5000;
const FIRST_PAUSE_MS = 50;
const LONGEST_PAUSE_MS = 1000;
const SHORTEST_RETRY_MS = 50;
/** The longest timeout that a node accepts. */
const MAX_ATTEMPT_MS = 60_000;
const MAX_BACKOFF = 8;
const MAX_TIMER_MS = 2 ** 31 - 1;
const PROBE_TIMEOUT_MS = 2000;
/** The share of its timeout that a call can spend in the queue. A write that is sent later would probably end as unknown. */
const QUEUE_SHARE = 0.9;

/** The retry state of one call. */
export class Call {
  readonly deadline: number;
  readonly queueDeadline: number;
  /** True if any attempt so far may have recorded something. */
  mayBeRecorded = false;
  /** The node of the latest attempt. */
  node = 0;
  /** The id of the latest request that a node may have received. */
  requestId?: string;
  /** For each node: its failures, the earliest time of its next attempt, and a factor for that attempt's timeout. */
  readonly states: { failures: Failure[]; readyAt: number; backoff: number }[];

  constructor(count: number, timeoutMs: number, readonly signal?: AbortSignal) {
    this.deadline = performance.now() + timeoutMs;
    this.queueDeadline = performance.now() + timeoutMs * QUEUE_SHARE;
    this.states = Array.from({ length: count }, () => ({ failures: [], readyAt: 0, backoff: 1 }));
  }

  /** Adds the request id to an error of the client, and returns the error. */
  identify<E>(error: E): E {
    if (error instanceof LedgerClientError && error !== this.signal?.reason && this.requestId) error.request_id ??= this.requestId;
    return error;
  }
}

function pinnedClusterId(): string | undefined {
  const pinned = process.env.BITNEXUS_CLUSTER_ID?.trim().toLowerCase();
  return pinned ? checked(pinned, "hash", "BITNEXUS_CLUSTER_ID") : undefined;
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
  readonly #picker: NodePicker;
  readonly #queue = new RequestQueue();

  constructor(options: LedgerOptions) {
    const { urls, token, ca, ca_file, cluster_id = pinnedClusterId(), incarnation } = (this.#options = checked(options, "LedgerOptions", "options"));
    if (urls.length === 0) throw new UsageError("urls: list at least one node");
    if (token !== undefined && !/^[!-~]+$/.test(token)) throw new UsageError("token: must be one word of ASCII characters");
    const trust = new TrustStore(ca, ca_file);
    this.#endpoints = urls.map((url) => new Endpoint(url.trim(), trust));
    if (token !== undefined) for (const { url } of this.#endpoints) checkPlainHttp(new URL(url));
    this.#picker = new NodePicker(urls.length, { status: (node) => this.#status(node), ping: (node) => this.#ping(node) });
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
    return new Call(this.#endpoints.length, timeout_ms ?? this.#options.timeout_ms ?? 30_000, signal);
  }

  /** Tries the nodes until one returns a final response, the time is up, or no node is left. */
  async send<T>(request: Request<T>, call: Call): Promise<T> {
    for (let isRetry = false; ; isRetry = true) {
      const queuedMs = await this.#awaitTurn(call, isRetry);
      const began = performance.now();
      const needsPin = this.#incarnation === undefined && request.path !== CLUSTER_PATH;
      try {
        call.signal?.throwIfAborted();
        if (!needsPin) return await this.#tryNode(request, call);
        await this.#tryNode(this.#pinRequest(), call);
      } catch (error) {
        if (!(error instanceof Failure)) throw call.identify(error);
        // A signal is often a deadline. The node has wasted the call, unless the queue took most of its time.
        if (call.signal?.aborted && performance.now() - began >= Math.max(SLOW_MS, queuedMs)) this.#picker.leaveForHealthy(call.node);
        call.signal?.throwIfAborted();
        this.noteFailure(call, error);
      } finally {
        this.#queue.release();
      }
    }
  }

  /** Delays the next attempt at the call's node, and moves on. Throws if no node is left. */
  noteFailure(call: Call, failure: Failure): void {
    const state = call.states[call.node];
    const backoffMs = Math.min(FIRST_PAUSE_MS * 2 ** state.failures.length, LONGEST_PAUSE_MS) * (1 - Math.random() / 2);
    const readyAt = performance.now() + Math.max(backoffMs, failure.retryAfterMs);
    for (const other of failure.isOverload ? call.states : [state]) other.readyAt = Math.max(other.readyAt, readyAt);
    if (failure.isPermanent && state.failures.at(-1)?.isPermanent) state.readyAt = Infinity;
    state.failures.push(failure);
    if (!failure.isOverload) {
      // Without time for a retry, this call would not find out that the next node is worse than a node that responds.
      if (failure.isFromNode && performance.now() + SHORTEST_RETRY_MS >= call.deadline) this.#picker.leaveForHealthy(call.node);
      else this.#picker.leave(call.node);
    }
    failure.error.message = `${this.#endpoints[call.node].url}: ${failure.message}`;
    if (call.states.every((one) => one.readyAt === Infinity)) throw call.identify(failure.error);
  }

  #pinRequest(): Request<void> {
    const read = (cluster: { cluster_id: string; incarnation: string }) => {
      expectMatch([cluster.cluster_id, cluster.incarnation].every((hash) => /^[0-9a-f]{64}$/.test(hash)));
      this.#clusterId ??= cluster.cluster_id;
      this.#incarnation ??= cluster.incarnation;
    };
    return { path: CLUSTER_PATH, read };
  }

  /** Waits for the backoff and for a slot, and then chooses the node. Returns the time in the queue. Throws UnavailableError. */
  async #awaitTurn(call: Call, isRetry: boolean): Promise<number> {
    const { states, signal } = call;
    const now = performance.now();
    const readyAt = Math.max(now, Math.min(...states.map((state) => state.readyAt)));
    const errors = states.flatMap(({ failures }) => failures.slice(-1).map((failure) => failure.error));
    if (errors.length === 0 || readyAt + SHORTEST_RETRY_MS < call.deadline) {
      if (readyAt > now) await sleep(Math.min(Math.ceil(readyAt - now), MAX_TIMER_MS), null, { signal }).catch(() => signal?.throwIfAborted());
      if (await this.#queue.acquire(Math.min(call.queueDeadline - readyAt, MAX_TIMER_MS), isRetry, signal)) {
        if (this.#picker.moving) await this.#picker.moving;
        const admittedAt = Math.max(readyAt, performance.now());
        call.node = this.#picker.order().find((node) => states[node].readyAt <= admittedAt) ?? 0;
        return admittedAt - readyAt;
      }
      signal?.throwIfAborted();
      errors.push(new Error(`timed out in the client's queue, behind ${MAX_IN_FLIGHT} requests in flight. Start fewer calls at once, or raise timeout_ms`));
    }
    const Unavailable = errors.some((error) => error instanceof LedgerFullError) ? LedgerFullError : UnavailableError;
    throw call.identify(new Unavailable(errors.map((error) => error.message).join("; "), { cause: errors[0] }));
  }

  /** Makes one attempt. With only one address, further attempts overlap a silent attempt whose timeout was doubled. */
  #tryNode<T>(request: Request<T>, call: Call): Promise<T> {
    const endpoint = this.#endpoints[call.node];
    const attempt = (exchange: Exchange) =>
      this.#attempt(endpoint, exchange, request, call).catch((error) => {
        if (error instanceof Failure) {
          if (!error.isFromNode && !exchange.isCancelled) endpoint.discard(exchange);
          call.mayBeRecorded ||= error.mayBeRecorded && exchange.wasSent && request.uuids !== undefined;
        }
        throw error;
      });
    if (this.#endpoints.length > 1 || call.states[0].backoff === 1 || call.deadline - performance.now() > MAX_TIMER_MS) return attempt(new Exchange());
    const delayMs = (failure?: Failure) => {
      const leftMs = call.deadline - performance.now();
      const silenceMs = Math.max(this.#options.attempt_timeout_ms ?? ATTEMPT_MS, leftMs / 2);
      const ms = failure ? Math.max(LONGEST_PAUSE_MS, failure.retryAfterMs) : silenceMs + (endpoint.uploadMs(leftMs - silenceMs) ?? 0);
      return ms + SHORTEST_RETRY_MS < leftMs ? ms : Infinity;
    };
    return overlap({ attempt, delayMs });
  }

  async #attempt<T>(endpoint: Endpoint, exchange: Exchange, request: Request<T>, call: Call): Promise<T> {
    const { method = "GET", body, uuids, isStream } = request;
    const { node, deadline, signal } = call;
    const [state, began] = [call.states[node], performance.now()];
    const timeoutMs = Math.max(1, Math.min(deadline - began, state.backoff * (this.#options.attempt_timeout_ms ?? ATTEMPT_MS), MAX_ATTEMPT_MS));
    // The node's timeout ends earlier, so that its response can still arrive.
    const timeout_ms = isStream || request.path === CLUSTER_PATH ? undefined : Math.ceil(timeoutMs - Math.min(500, timeoutMs / 10));
    const path = `${request.path}?${queryString({ ...request.query, timeout_ms })}`.replace(/\?$/, "");
    const incarnation = this.#incarnation;
    const headers = this.#headers();
    const requestId = headers["x-request-id"];
    if (body) headers["content-type"] = "application/json";
    // A call abandons each node early only once, because all nodes may stall in turn.
    const isFrozen = state.failures.length === 0 ? () => this.#picker.leaveIfFrozen(node) : undefined;
    const limits = { silenceMs: timeoutMs, deadline, signal, isFrozen };

    const [response, text] = await endpoint.send({ method, path, headers, body, isStream }, exchange, limits).catch((error) => {
      // As in RFC 6298 §5.5. Otherwise, work that needs more than one timeout would restart forever.
      if (performance.now() - began > 0.9 * timeoutMs) state.backoff = Math.min(2 * state.backoff, MAX_BACKOFF);
      if (exchange.wasSent && !exchange.isCancelled) call.requestId = requestId;
      throw error instanceof UnavailableError ? new Failure(error, { isPermanent: error instanceof CertificateError }) : error;
    });
    const status = response.statusCode ?? 0;
    if (status < 500 && status !== 429) this.#picker.noteResponse(node, performance.now() - began);
    // A proxy can replace the id or add its own.
    const echoes = String(response.headers["x-request-id"] ?? "").match(/[^\s,]+/g) ?? [requestId];
    const clientIds = echoes.filter((echo) => echo.startsWith(REQUEST_ID_PREFIX));
    call.requestId = clientIds.length > 0 ? requestId : echoes[0];
    expectMatch(clientIds.every((echo) => echo === requestId));
    if (incarnation && incarnation !== this.#incarnation) throw new Failure(new UnavailableError("the cluster was recovered during the request"));
    const content = parseJson(text);
    if (isStream && status === 200 && response.headers["content-type"]?.startsWith("text/event-stream")) return request.read(response as never, text, response.headers);
    if (!isStream && (status === 200 || status === 201) && content && typeof content === "object") return request.read(content as never, text, response.headers);

    const problem = content as Problem;
    const kind = kindOf(problem);
    const delayMs = retryAfterMs(response.headers["retry-after"]);
    if (kind === undefined || problem.status !== status) throw foreignFailure(status, delayMs);
    if ((problem.id && uuids) || kind === "declined") expectMatch(uuids?.includes(problem.id ?? ""));
    const error = errorOf(problem);
    if (error instanceof Failure) error.retryAfterMs = Math.max(error.retryAfterMs, delayMs);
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

  async #status(node: number): Promise<Status> {
    const status = JSON.parse(await this.#probe(node, CLUSTER_PATH));
    expectMatch(status.node && status.leader);
    return status;
  }

  #ping(node: number): () => boolean {
    const before = this.#endpoints[node].receivedParts;
    this.#probe(node, "/livez").catch(() => {}); // a failed probe receives nothing
    return () => this.#endpoints[node].receivedParts > before;
  }

  /** Sends a background request that bypasses the queue, and returns the body. */
  async #probe(node: number, path: string): Promise<string> {
    const limits = { silenceMs: PROBE_TIMEOUT_MS, deadline: performance.now() + PROBE_TIMEOUT_MS };
    const [, text] = await this.#endpoints[node].send({ method: "GET", path, headers: this.#headers(), isProbe: true }, new Exchange(), limits);
    return text;
  }

  /** Moves the pin to a node's newest incarnation if that descends from the pinned incarnation. */
  #follow(header: string): boolean {
    const incarnations: string[] = header.match(/[0-9a-f]{64}/g) ?? [];
    if (this.#options.incarnation || !incarnations.includes(this.#incarnation ?? "")) return false;
    this.#incarnation = incarnations.at(-1);
    return true;
  }
}
