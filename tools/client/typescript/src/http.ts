// The connections to one node. They use node:http, because `fetch` cannot discard a connection, and does not report
// whether a request was sent.
import * as http from "node:http";
import * as https from "node:https";
import type { Socket } from "node:net";
import type { TLSSocket } from "node:tls";
import { CertificateError, UnavailableError, UsageError } from "./errors.js";
import { sharedLookup } from "./lookup.js";
import { onAbort } from "./signals.js";
import type { TrustStore } from "./trust.js";

/** Shorter than a node's idle timeout, so that no request races with a close. */
const KEEP_ALIVE_MS = 60_000;
/** Silence is counted in ticks, so a stall of the application's own event loop counts as one tick at most. */
const TICK_MS = 250;
const SUSPICIOUS_MS = 500;
/** Each part of a response with this size restarts the attempt's timer. */
const PROGRESS_BYTES = 1024;
/** Socket buffers hide the progress of an upload, so large uploads get the time that a slow link needs. */
const LARGE_UPLOAD_BYTES = 32 * 1024;
const SLOWEST_BYTES_PER_MS = 16;

export interface HttpRequest {
  method: string;
  path: string;
  headers: Record<string, string>;
  body?: string;
  /** If true, a successful response is returned unread, on a connection of its own. */
  isStream?: boolean;
  /** If true, the request does not keep the process alive. */
  isProbe?: boolean;
}

export interface Limits {
  /** The longest time without progress. */
  silenceMs: number;
  /** The end of the call, as a value of `performance.now`. */
  deadline: number;
  signal?: AbortSignal;
  /** Is called repeatedly while the response is late. The attempt fails if it resolves with true. */
  isFrozen?: () => Promise<boolean>;
}

/** One attempt of a request. */
export class Exchange {
  /** True once the node may have received the request. */
  wasSent = false;
  receivedBytes = 0;
  socket?: Socket;
  isCancelled = false;
  onCancel?: () => void;

  /** Fails the attempt and closes its connection, because another attempt has ended the call. */
  cancel(): void {
    this.isCancelled = true;
    this.onCancel?.();
  }
}

export class Endpoint {
  readonly url: string;
  /** Increases whenever the node sends a part of any response. */
  receivedParts = 0;
  /** The size of the request bodies in flight. */
  #uploadBytes = 0;
  readonly #protocol: typeof http | typeof https;
  readonly #agent: http.Agent;
  readonly #trust: TrustStore;

  constructor(url: string, trust: TrustStore) {
    if (!URL.canParse(url) || !/^https?:\/\/[^@?#,]+$/.test(url)) {
      throw new UsageError("urls: each URL must be like https://node1.example:8001, without a password or a query");
    }
    this.url = url.replace(/\/+$/, "");
    this.#protocol = url.startsWith("https:") ? https : http;
    this.#trust = trust;
    this.#agent = new this.#protocol.Agent({ keepAlive: true, timeout: KEEP_ALIVE_MS });
  }

  /** Sends a request once, and returns the response and its body. Throws UnavailableError. */
  send(request: HttpRequest, exchange: Exchange, limits: Limits): Promise<[http.IncomingMessage, string]> {
    const { method, headers, body, isStream, isProbe } = request;
    const { signal } = limits;
    const path = new URL(this.url).pathname.replace(/\/$/, "") + request.path;
    const outgoing = this.#protocol.request(this.url, { method, path, headers, ca: this.#trust.ca, lookup: sharedLookup, agent: isStream ? false : this.#agent });
    return new Promise((resolve, reject) => {
      const fail = (cause: NodeJS.ErrnoException) => {
        timer.stop();
        signal?.removeEventListener("abort", abort);
        outgoing.destroy();
        const detail = cause.message || cause.code;
        if (!(exchange.socket as TLSSocket | undefined)?.authorizationError || exchange.wasSent) return reject(new UnavailableError(detail, { cause }));
        this.#trust.reload();
        reject(new CertificateError(`${detail}. Pass the cluster's CA as \`ca_file\` or \`ca\`, and use a host name that the certificate lists`, { cause }));
      };
      const abort = (exchange.onCancel = () => fail(new Error("the call was aborted")));
      const timer = this.#startTimer(request, exchange, limits, (detail) => fail(new Error(detail)));
      onAbort(signal, abort);
      outgoing.on("close", () => signal?.removeEventListener("abort", abort));
      outgoing.on("error", fail);
      outgoing.on("socket", (socket) => {
        exchange.socket = socket;
        if (isProbe) socket.unref();
        if (!socket.connecting) exchange.wasSent = true;
        else socket.once(this.#protocol === https ? "secureConnect" : "connect", () => (exchange.wasSent = true));
      });
      outgoing.on("response", (response) => {
        const chunks: Buffer[] = [];
        const receive = (chunk: Buffer) => {
          chunks.push(chunk);
          exchange.receivedBytes += chunk.length;
          this.receivedParts++;
        };
        const finish = () => {
          timer.stop();
          this.receivedParts++;
          resolve([response, Buffer.concat(chunks).toString()]);
        };
        response.on("error", fail);
        if (isStream && response.statusCode === 200) finish();
        else response.on("data", receive).on("end", finish);
      });
      outgoing.end(body);
    });
  }

  /** Closes the connection of a failed attempt, and all idle connections, which may have failed too. */
  discard(exchange: Exchange): void {
    exchange.socket?.destroy();
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }

  /** Returns the additional time for large uploads. Half of the call's remaining time is kept for a retry. */
  uploadMs(leftMs: number): number | undefined {
    return this.#uploadBytes >= LARGE_UPLOAD_BYTES ? Math.min(this.#uploadBytes / SLOWEST_BYTES_PER_MS, leftMs / 2) : undefined;
  }

  /** Calls `expire` once a request exceeds its limits. */
  #startTimer({ body = "", isProbe }: HttpRequest, exchange: Exchange, limits: Limits, expire: (detail: string) => void) {
    const [began, bodyBytes] = [performance.now(), Buffer.byteLength(body)];
    let timer: NodeJS.Timeout | undefined;
    let [silentMs, countedBytes] = [0, 0];
    let uploadMs: number | undefined;
    const schedule = () => {
      const stepMs = Math.max(1, Math.ceil(Math.min(TICK_MS, limits.silenceMs + (uploadMs ?? 0) - silentMs, limits.deadline - performance.now())));
      timer = setTimeout(tick, stepMs, stepMs);
      if (isProbe) timer.unref?.(); // jsdom's timers are numbers
    };
    const tick = (stepMs: number) => {
      const leftMs = limits.deadline - performance.now();
      silentMs += stepMs;
      if (exchange.receivedBytes >= countedBytes + PROGRESS_BYTES) [silentMs, countedBytes] = [0, exchange.receivedBytes];
      if (silentMs >= limits.silenceMs && exchange.wasSent) uploadMs ??= this.uploadMs(leftMs);
      if (leftMs <= 0 || silentMs >= limits.silenceMs + (uploadMs ?? 0)) return expire(`no response within ${Math.round(performance.now() - began)} ms`);
      if (silentMs >= SUSPICIOUS_MS) void limits.isFrozen?.().then((isFrozen) => isFrozen && timer && expire("the node is frozen or reports that it is slow"));
      schedule();
    };
    const stop = () => {
      if (timer) this.#uploadBytes -= bodyBytes;
      clearTimeout(timer);
      timer = undefined;
    };
    this.#uploadBytes += bodyBytes;
    schedule();
    return { stop };
  }
}
