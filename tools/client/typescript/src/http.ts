// The connections to one node. They use node:http, because `fetch` cannot discard a connection, and does not report
// whether a request was sent.
import { setMaxListeners } from "node:events";
import * as http from "node:http";
import * as https from "node:https";
import type { Socket } from "node:net";
import type { TLSSocket } from "node:tls";
import { CertificateError, UnavailableError, UsageError } from "./errors.js";

/** Shorter than a node's idle timeout, so that no request races with a close. */
const KEEP_ALIVE_MS = 60_000;
const MAX_CONNECTIONS = 64;

export interface HttpRequest {
  method: string;
  path: string;
  headers: Record<string, string>;
  body?: string;
  /** If true, a successful response is returned unread, on a connection of its own. */
  isStream?: boolean;
}

/** One attempt of a request. */
export class Exchange {
  /** True once the node may have received the request. */
  wasSent = false;
  socket?: Socket;
}

export class Endpoint {
  readonly url: string;
  readonly #protocol: typeof http | typeof https;
  readonly #agent: http.Agent;
  readonly #ca?: string;

  constructor(url: string, ca?: string) {
    if (!URL.canParse(url) || !/^https?:\/\/[^@?#,]+$/.test(url)) {
      throw new UsageError("urls: each URL must be like https://node1.example:8001, without a password or a query");
    }
    this.url = url.replace(/\/+$/, "");
    this.#protocol = url.startsWith("https:") ? https : http;
    this.#ca = ca;
    this.#agent = new this.#protocol.Agent({ keepAlive: true, timeout: KEEP_ALIVE_MS, maxSockets: MAX_CONNECTIONS, ca });
  }

  /** Sends a request once, and returns the response and its body. Throws UnavailableError. */
  send(request: HttpRequest, exchange: Exchange, timeoutMs: number, signal?: AbortSignal): Promise<[http.IncomingMessage, string]> {
    const { method, headers, body, isStream } = request;
    const path = new URL(this.url).pathname.replace(/\/$/, "") + request.path;
    const outgoing = this.#protocol.request(this.url, { method, path, headers, ca: this.#ca, agent: isStream ? false : this.#agent });
    return new Promise((resolve, reject) => {
      const fail = (cause: NodeJS.ErrnoException) => {
        clearTimeout(timer);
        signal?.removeEventListener("abort", abort);
        outgoing.destroy();
        const detail = cause.message || cause.code;
        if (!(exchange.socket as TLSSocket | undefined)?.authorizationError || exchange.wasSent) reject(new UnavailableError(detail, { cause }));
        else reject(new CertificateError(`${detail}. Pass the cluster's CA as \`ca\`, and use a host name that the certificate lists`, { cause }));
      };
      const abort = () => fail(new Error("the call was aborted"));
      const timer = setTimeout(() => fail(new Error(`no response within ${Math.round(timeoutMs)} ms`)), timeoutMs);
      if (signal) setMaxListeners(0, signal); // any number of calls can share a signal
      signal?.addEventListener("abort", abort);
      outgoing.on("close", () => signal?.removeEventListener("abort", abort));
      outgoing.on("error", fail);
      outgoing.on("socket", (socket) => {
        exchange.socket = socket;
        if (!socket.connecting) exchange.wasSent = true;
        else socket.once(this.#protocol === https ? "secureConnect" : "connect", () => (exchange.wasSent = true));
      });
      outgoing.on("response", (response) => {
        const chunks: Buffer[] = [];
        const finish = () => {
          clearTimeout(timer);
          resolve([response, Buffer.concat(chunks).toString()]);
        };
        response.on("error", fail);
        if (isStream && response.statusCode === 200) finish();
        else response.on("data", (chunk) => chunks.push(chunk)).on("end", finish);
      });
      outgoing.end(body);
    });
  }

  /** Closes the connection of a failed attempt, and all idle connections, which may have failed too. */
  discard(exchange: Exchange): void {
    exchange.socket?.destroy();
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }
}
