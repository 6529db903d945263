// Converts a node's problem details (RFC 9457) to a final error, or to a failure that another attempt may overcome.
import type { IncomingHttpHeaders } from "node:http";
import * as errors from "./errors.js";
import type { Problem } from "./generated.js";

const PREFIX = "urn:bitnexus:problem:";
const RETRIED = new Set([408, 429]);
/** HTTP defines a request with these statuses as not processed, whichever server responds. */
const NOT_PROCESSED = new Set([400, 401, 405, 407, 411, 413, 414, 415, 421, 426, 431]);
const NOT_RECORDED = new Set(["queue-full", "no-space", "unavailable", "too-slow"]);
const REJECTIONS = new Map([
  ["conflict", errors.ConflictError],
  ["unauthenticated", errors.AccessError],
  ["forbidden", errors.AccessError],
  ["not-found", errors.NotFoundError],
]);

/** The failure of one attempt. `error` describes it to the caller if the call ends. */
export class Failure extends Error {
  mayBeRecorded = true;
  /** True if a node reported the failure, so that the connection is intact. */
  isFromNode = false;
  /** True if waiting does not help, as with a wrong URL. */
  isPermanent = false;
  /** True if the delay applies to all nodes, because they share the leader's queue. */
  isOverload = false;
  retryAfterMs = 0;

  constructor(readonly error: Error, details: Partial<Failure> = {}) {
    super(error.message);
    Object.assign(this, details);
  }
}

/** Throws a Failure unless a response belongs to its request. */
export function expectMatch(isMatch: unknown): asserts isMatch {
  if (!isMatch) throw new Failure(new errors.ProtocolError("the response does not match the request"));
}

/** Returns the problem's type without its prefix, or undefined if `body` is not a node's problem details. */
export function kindOf(body: unknown): string | undefined {
  const { type, detail } = (body ?? {}) as Partial<Problem>;
  return typeof type === "string" && type.startsWith(PREFIX) && typeof detail === "string" ? type.slice(PREFIX.length) : undefined;
}

export function errorOf(problem: Problem): errors.LedgerClientError | Failure {
  const kind = kindOf(problem) ?? "";
  if (kind === "declined") return new errors.DeclinedError(problem);
  if (kind === "position-lost") return new errors.PositionError(problem.detail);
  if (problem.status === 421) return new Failure(new errors.ClusterMismatchError(problem), { mayBeRecorded: false, isPermanent: true });
  // An unknown route has the same type as an unknown account or transfer, but proves nothing about the ledger.
  if (kind === "not-found" && problem.detail.startsWith("no endpoint at ")) {
    return new Failure(new errors.ProtocolError(problem.detail), { mayBeRecorded: false, isPermanent: true });
  }
  if (problem.status < 500 && !RETRIED.has(problem.status)) return new (REJECTIONS.get(kind) ?? errors.RejectedError)(problem);
  const error = new (kind === "no-space" ? errors.LedgerFullError : errors.UnavailableError)(problem.detail);
  const retryAfterMs = Number(problem.retry_after_s) * 1000 || 0;
  return new Failure(error, { isFromNode: true, mayBeRecorded: !NOT_RECORDED.has(kind), isOverload: problem.status === 429, retryAfterMs });
}

/** Returns the failure for a response that is not from a node, such as a proxy's error page. */
export function foreignFailure(status: number, retryAfterMs: number): Failure {
  const detail = `received status ${status} without a node's response`;
  const mayBeRecorded = !NOT_PROCESSED.has(status);
  const error = mayBeRecorded ? new errors.ProtocolError(detail) : new errors.RejectedError({ type: "about:blank", title: "", status, detail });
  return new Failure(error, { mayBeRecorded, isPermanent: status < 500 && !RETRIED.has(status), isOverload: status === 429, retryAfterMs });
}

/** Returns the delay in a valid Retry-After header (RFC 9110 §10.2.3). A date is relative to the sender's clock. */
export function retryAfterMs({ "retry-after": value = "", date = "" }: IncomingHttpHeaders): number | undefined {
  const delayMs = /^\d+$/.test(value) ? Number(value) * 1000 : value.endsWith(" GMT") ? Date.parse(value) - (Date.parse(date) || Date.now()) : NaN;
  return Number.isNaN(delayMs) ? undefined : Math.min(delayMs, Number.MAX_SAFE_INTEGER);
}

export function parseJson(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
