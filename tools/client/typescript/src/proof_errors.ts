// The errors of proofs. They have their names from the Python client.
import { brand } from "./brands.js";
import { ProtocolError } from "./errors.js";
import type { Outcome } from "./proof_types.js";
import { printable } from "./web/printable.js";

/** A proof failed verification. `field` is the path of the invalid part. */
export class ProofError extends Error {
  override name = this.constructor.name;

  constructor(readonly field: string, detail: string) {
    super(printable(`${field}: ${detail}`)); // the detail can quote the proof
  }
}

/** A proof lacks signatures that `policy` or `signed_by` requires, or shows an unaccepted recovery. */
export class PolicyError extends ProofError {}

/** A proof is authentic, but does not show the expected payment. */
export class PaymentError extends ProofError {}

/** A proof is authentic, but shows a decline, a hold or another outcome that is not in `allow`. */
export class OutcomeError extends ProofError {
  constructor(readonly outcome: Outcome) {
    super("outcome", `is "${outcome}", which does not prove a payment. Pass allow: ["${outcome}"] to accept it`);
  }
}

/** A node returned an invalid proof, or another proof than the requested proof. */
export class NotProvedError extends ProtocolError {}

brand({ ProofError, PolicyError, PaymentError, OutcomeError, NotProvedError });
