// The errors of the client. Each class calls for different handling, and has its name from the Python client.
import { brand } from "./brands.js";
import type { OperationResult, Problem, Transfer } from "./generated.js";

export type DeclineReason = NonNullable<Transfer["reason"]>;

/** The base class of the errors of `Ledger`. */
export class LedgerClientError extends Error {
  override name = this.constructor.name;
  /** The id under which a node logs the call's last request. It is undefined if no request was sent. */
  declare request_id?: string;
}

/** The client was used incorrectly. Nothing was sent, and a retry cannot help. */
export class UsageError extends LedgerClientError {}

/** An argument is invalid, and nothing was sent. */
export class InvalidContentError extends UsageError {
  constructor(readonly field: string, detail: string) {
    super(`${field}: ${detail}`);
  }
}

/** The ledger recorded a decline. The same id returns the same decline, so a new attempt needs a new id. */
export class DeclinedError extends LedgerClientError {
  readonly reason: DeclineReason;
  /** The UUID of the declined operation. */
  readonly id: string;
  readonly account: string | null;
  readonly available: string | null;

  /** `position` is the place of the operation in its group, from 0. */
  constructor(decline: Problem | OperationResult, readonly position: number | null = null) {
    super(position === null ? `${decline.detail}` : `operation ${position} of the group was ${decline.detail}`);
    this.reason = decline.reason as DeclineReason;
    this.id = decline.id ?? "";
    this.account = decline.account ?? null;
    this.available = decline.available ?? null;
  }
}

/** The ledger rejected the request and recorded nothing. */
export class RejectedError extends LedgerClientError {
  constructor(readonly problem: Problem) {
    super(problem.detail);
  }
}

/** The id is already recorded with different content. The first operation stands. */
export class ConflictError extends RejectedError {}

/** The token is missing, is invalid or lacks the required right. */
export class AccessError extends RejectedError {}

/** The account, transfer or group does not exist. */
export class NotFoundError extends RejectedError {}

/** None of the client's nodes belongs to its cluster and its incarnation. */
export class ClusterMismatchError extends RejectedError {
  constructor(problem: Problem) {
    super(problem);
    this.message += ". Check urls, and the options cluster_id and incarnation, which default to BITNEXUS_CLUSTER_ID and BITNEXUS_INCARNATION";
  }
}

/** No node served the request in time, and nothing was recorded. Retry later. */
export class UnavailableError extends LedgerClientError {}

/** The nodes' disks are full, and nothing was recorded. */
export class LedgerFullError extends UnavailableError {}

/** No node has a certificate that the client trusts, and nothing was sent. */
export class CertificateError extends UnavailableError {}

/** The operation may have been recorded. Repeat the call with `id` to get its outcome. */
export class UnknownOutcomeError extends LedgerClientError {
  constructor(readonly id: string, cause: unknown) {
    super(`transaction ${id} may have been recorded: ${cause instanceof Error ? cause.message : cause}`, { cause });
  }
}

/**
 * Some operations of a batch have no result. `outcomes` has a result or an error for each operation, in order.
 * `items` has an entry for each item of the request. The entry of a group is the list of its results, or its error.
 */
export class BatchError extends LedgerClientError {
  constructor(readonly outcomes: (OperationResult | Error)[], readonly items: (OperationResult | OperationResult[] | Error)[] = outcomes) {
    const errors = outcomes.filter((outcome) => outcome instanceof Error);
    super(`${errors.length} of ${outcomes.length} operations have no result; first error: ${errors[0].message}`);
  }
}

/** The server is not a ledger node, or the URL has a wrong path. Check the URLs. */
export class ProtocolError extends LedgerClientError {}

/** The chain lacks the block at which an event stream resumes, for example after a restore. */
export class PositionError extends ProtocolError {}

brand({
  LedgerClientError, UsageError, InvalidContentError, DeclinedError, RejectedError, ConflictError, AccessError, NotFoundError,
  ClusterMismatchError, UnavailableError, LedgerFullError, CertificateError, UnknownOutcomeError, BatchError, ProtocolError, PositionError,
});
