// Verifies offline that a proof shows one specific payment, with the rules of node/proofs/payments.py in the same order.
import { checked } from "./arguments.js";
import { InvalidContentError } from "./errors.js";
import { PaymentError, PolicyError, ProofError } from "./proof_errors.js";
import type { ExpectedPayment, NetAmount, ProofDocument, ProvedDecision, ProvedOperation, Trust } from "./proof_types.js";
import { OUTCOMES, verifyDecision, verifyFile } from "./proofs.js";

/**
 * Verifies that a transfer or a capture credited `account` with exactly this net amount. Throws PaymentError or ProofError.
 *
 * The proof cannot show a later refund. Store the result's `id`, so that the same payment is not accepted twice.
 */
export async function verifyPayment(document: ProofDocument, expected: ExpectedPayment): Promise<ProvedDecision> {
  const { account, amount, currency, reference, hold, signed_by, ...trust } = checked(expected, "ExpectedPayment", "expected");
  if ("reference" in expected) checked(reference, "string", "expected.reference"); // undefined must not skip the check
  const wanted = positiveAmount(amount);
  if (!wanted) throw new InvalidContentError("expected.amount", `must be a positive decimal number such as "19.99", not ${JSON.stringify(amount)}`);
  if (!/^[A-Z][A-Z0-9_]{0,15}$/.test(currency)) throw new InvalidContentError("expected.currency", 'must be an upper-case code such as "EUR"');

  const { decision: proved, statement } = await verifyFile(document, { ...trust, signed_by });
  if (statement) throw new PaymentError("format", "this is a balance or a statement. Use the transfer's proof");
  if (!proved) throw new PaymentError("outcome", "a record moves no money between accounts");
  const operation = requirePayment(proved);
  const credit = () => proved.net_amounts.find((one) => one.account === account);
  let held: ProvedDecision | undefined;
  if (operation.type === "capture" && proved.verdict === "accepted" && !credit()) {
    held = await verifyHold("account", operation, hold, trust);
    proved.net_amounts = captured(proved, held);
  }
  const net = credit();
  if (!net) throw new PaymentError("account", `the transfer does not affect "${account}"`);
  if (net.amount !== wanted || net.currency !== currency) {
    throw new PaymentError("amount", `the balance of "${account}" changed by ${net.amount} ${net.currency}, not by ${amount} ${currency}`);
  }
  if (reference !== undefined) {
    const inherits = operation.reference === undefined && operation.original !== undefined;
    const found = (inherits ? held ?? (await verifyHold("reference", operation, hold, trust)) : proved).operation?.reference;
    if (found !== reference) throw new PaymentError("reference", `is ${JSON.stringify(found) ?? "missing"}, but "${reference}" is required`);
  }
  return proved;
}

/** Returns an amount without needless zeros, or undefined unless it is a decimal number above 0. */
function positiveAmount(text: string): string | undefined {
  const [, whole, fraction = ""] = /^\+?(\d{1,50})(?:\.(\d{1,50}))?$/.exec(text) ?? [];
  return whole && /[1-9]/.test(text) ? `${BigInt(whole)}.${fraction}`.replace(/\.?0*$/, "") : undefined;
}

function requirePayment({ outcome, operation }: ProvedDecision): ProvedOperation {
  if (outcome === "held") throw new PaymentError("outcome", "a hold only reserves money. Verify the proof of its capture");
  if (outcome !== "posted" && outcome !== "undisclosed") throw new PaymentError("outcome", `is "${outcome}", so no money moved`);
  if (!operation) throw new PaymentError("operation", "is withheld, so this could be a reversal. Get a proof that discloses it");
  if (outcome === "undisclosed") throw new PaymentError("outcome", "the proof withholds the amounts that moved. Get a proof that discloses them");
  if (operation.type === "reverse") throw new PaymentError("operation", `is a reversal, which returned the money of ${operation.original}`);
  return operation;
}

/** Verifies the proof of a capture's hold, which is needed to check `field`. */
async function verifyHold(field: string, { original }: ProvedOperation, hold: ProofDocument | undefined, trust: Trust): Promise<ProvedDecision> {
  if (hold === undefined) throw new PaymentError(field, `this proof of a capture does not show the ${field}. Pass the proof of ${original} as \`hold\``);
  const held = await verifyDecision(hold, { ...trust, allow: OUTCOMES }).catch((error) => {
    throw error instanceof ProofError ? new (error instanceof PolicyError ? PolicyError : ProofError)("hold", error.message) : error;
  });
  if (held.id !== original) throw new PaymentError("hold", `is the proof of ${held.id}, but the capture ends ${original}`);
  if (!held.operation) throw new PaymentError("hold", "its operation is withheld. Get a proof that discloses it");
  return held;
}

/** Returns the amounts of a capture that is not itemized: the whole hold, or `amount` between the hold's two accounts. */
function captured({ deadline_us, operation }: ProvedDecision, hold: ProvedDecision): NetAmount[] {
  // After a forced recovery, another hold can reuse the id of a lost hold whose proof stays valid.
  if (deadline_us === null || deadline_us !== hold.deadline_us) {
    throw new PaymentError("hold", "does not show the same deadline as the capture, so it may be another hold. Get both proofs again");
  }
  if (operation?.amount === undefined) return hold.held_amounts;
  const part = positiveAmount(operation.amount);
  if (!part) throw new ProofError("decision.operation", "the capture has an invalid amount");
  return hold.held_amounts.map((one) => ({ ...one, amount: one.amount.startsWith("-") ? `-${part}` : part }));
}
