// The connections to one node. They use node:http, because `fetch` cannot discard a connection, and does not report
// whether a request was sent.
import * as http from "node:http";
import * as https from "node:https";
import type { Socket } from "node:net";
import type { TLSSocket } from "node:tls";
import { CertificateError, UnavailableError, UsageError } from "./errors.js";
import { sharedLookup } from "./lookup.js";
import type { TrustStore } from "./trust.js";

/** Closes a silent connection. It is shorter than a node's idle timeout, so that no request races with a close. */
const KEEP_ALIVE_MS = 60_000;
/** Each part of a response with this size counts as progress. */
const PROGRESS_BYTES = 1024;
const UPLOAD_PART_BYTES = 16 * 1024;
/** The kernel accepts more data when a third of its buffer is free. The buffered rest of an upload therefore takes three such waits. */
const BUFFERED_WAITS = 3;

export interface HttpRequest {
  method: string;
  path: string;
  headers: Record<string, string>;
  body?: string;
  /** If true, a successful response is returned unread, on a connection of its own. */
  isStream?: boolean;
}

/** The transport's state for one attempt. Times are values of `performance.now`. */
export class Exchange {
  readonly began = performance.now();
  /** The time of the latest progress. It is in the future while the kernel is probably still sending the request. */
  progressAt = this.began;
  endedAt?: number;
  /** True once the node may have received the request. */
  wasSent = false;
  socket?: Socket;
  /** Fails the exchange and closes its connection. */
  cancel = () => {};
}

export class Endpoint {
  readonly url: string;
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
  send(request: HttpRequest, exchange: Exchange): Promise<[http.IncomingMessage, string]> {
    const { method, headers, body, isStream } = request;
    const path = new URL(this.url).pathname.replace(/\/$/, "") + request.path;
    const options = { method, path, headers, ca: this.#trust.ca, lookup: sharedLookup, timeout: KEEP_ALIVE_MS };
    const outgoing = this.#protocol.request(this.url, { ...options, agent: isStream ? false : this.#agent });
    return new Promise((resolve, reject) => {
      const fail = (cause: NodeJS.ErrnoException) => {
        exchange.endedAt = performance.now();
        outgoing.destroy();
        const detail = cause.message || cause.code;
        if (!(exchange.socket as TLSSocket | undefined)?.authorizationError || exchange.wasSent) return reject(new UnavailableError(detail, { cause }));
        this.#trust.reload();
        reject(new CertificateError(`${detail}. Pass the cluster's CA as \`ca_file\` or \`ca\`, and use a host name that the certificate lists`, { cause }));
      };
      exchange.cancel = () => fail(new Error("the attempt was cancelled"));
      outgoing.on("timeout", () => exchange.endedAt ?? fail(new Error(`no data for ${KEEP_ALIVE_MS} ms`)));
      outgoing.on("error", fail);
      outgoing.on("socket", (socket) => {
        exchange.socket = socket;
        if (!socket.connecting) exchange.wasSent = true;
        else socket.once(this.#protocol === https ? "secureConnect" : "connect", () => (exchange.wasSent = true));
      });
      outgoing.on("response", (response) => {
        const chunks: Buffer[] = [];
        let newBytes = 0;
        const receive = (chunk: Buffer) => {
          chunks.push(chunk);
          newBytes += chunk.length;
          if (newBytes >= PROGRESS_BYTES) [newBytes, exchange.progressAt] = [0, performance.now()];
        };
        const finish = () => {
          exchange.endedAt = performance.now();
          resolve([response, Buffer.concat(chunks).toString()]);
        };
        response.on("error", fail);
        if (isStream && response.statusCode === 200) finish();
        else response.on("data", receive).on("end", finish);
      });
      if (body !== undefined && body.length > UPLOAD_PART_BYTES) upload(outgoing, Buffer.from(body), exchange);
      else outgoing.end(body);
    });
  }

  /** Closes all idle connections. After a failure or a silence, they may have failed too. */
  closeIdle(): void {
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }
}

/** Writes a large body in parts, so that a slow upload counts as progress. */
function upload(outgoing: http.ClientRequest, body: Buffer, exchange: Exchange): void {
  let acceptedAt: number | undefined;
  const writeFrom = (start: number) =>
    outgoing.write(body.subarray(start, start + UPLOAD_PART_BYTES), (error) => {
      if (error || outgoing.destroyed) return;
      const now = performance.now();
      exchange.progressAt = Math.max(exchange.progressAt, now + BUFFERED_WAITS * (now - (acceptedAt ?? now)));
      acceptedAt = now;
      if (start + UPLOAD_PART_BYTES < body.length) writeFrom(start + UPLOAD_PART_BYTES);
      else outgoing.end();
    });
  outgoing.setHeader("content-length", body.length);
  writeFrom(0);
}
