// Verifies proofs offline with the browser's verifier (`web` links to node/web), and converts each failure to an error.
import { checked } from "./arguments.js";
import { InvalidContentError } from "./errors.js";
import { OutcomeError, PolicyError, ProofError } from "./proof_errors.js";
import type { ExpectedDecision, Outcome, Policy, ProofDocument, ProvedDecision, ProvedStatement, Trust } from "./proof_types.js";
import { checkFile } from "./web/account_proof.js";
import { POLICY_STEPS, readPolicy } from "./web/proof.js";
import { decodeText } from "./web/proof_json.js";

const FINAL_OUTCOMES: Outcome[] = ["posted", "recorded", "applied"];
export const OUTCOMES: Outcome[] = [...FINAL_OUTCOMES, "declined", "held", "voided", "expired", "undisclosed", "empty"];

/** Verifies the proof of a transfer or of another operation. A refund passes too, so use `verifyPayment` if you expect money. */
export async function verifyDecision(document: ProofDocument, expected: ExpectedDecision): Promise<ProvedDecision> {
  const { allow = [], ...trust } = checked(expected, "ExpectedDecision", "expected");
  const unknown = allow.find((outcome) => !OUTCOMES.includes(outcome));
  if (unknown !== undefined) throw new InvalidContentError("allow", `"${unknown}" is not one of ${OUTCOMES.join(", ")}`);
  const { decision } = await verifyFile(document, trust);
  if (!decision) throw new ProofError("format", "this is the proof of a balance, a statement or a record, not of a decision");
  if (![...FINAL_OUTCOMES, ...allow].includes(decision.outcome)) throw new OutcomeError(decision.outcome);
  return decision;
}

/** Verifies the proof of a statement or a balance. Check the result's account and period, because the holder chooses them. */
export async function verifyStatement(document: ProofDocument, trust: Trust): Promise<ProvedStatement> {
  const { statement } = await verifyFile(document, checked(trust, "Trust", "trust"));
  if (!statement) throw new ProofError("format", "this is the proof of a decision or a record, not of a balance or a statement");
  return statement;
}

/** Verifies a proof of any format and with any outcome. The result is empty for a plain record. */
export async function verifyFile(
  given: ProofDocument, { policy, cluster_id = policy?.cluster_id, signed_by = [] }: ExpectedDecision,
): Promise<{ decision?: ProvedDecision; statement?: ProvedStatement }> {
  if (cluster_id === undefined) throw new InvalidContentError("cluster_id", "is required, because anyone can make a valid proof in another cluster");
  if (policy) await parsePolicy(policy, cluster_id);
  const content = typeof given === "string" ? given.replace(/^\ufeff/, "") : checked(given, "document", "document");
  const { steps, decision, statement, block, head, warnings } = await checkFile(content, cluster_id, { policy });
  if (!head) {
    const { title, field, detail } = steps.at(-1);
    throw new (POLICY_STEPS.includes(title) ? PolicyError : ProofError)(field, detail);
  }
  const common = { cluster_id, head, warnings, document: decodeText(content) };
  if (!decision) return { statement: statement && { ...statement, ...common } };
  const missing = signed_by.find((key) => !decision.signed_by.includes(key));
  if (missing) throw new PolicyError("signed_by", `a signature of ${missing} is required, but the proof shows none`);
  for (const forDisplay of ["fields", "operation_json"]) delete decision[forDisplay];
  return { decision: { ...decision, index: block.index, position: block.position, time: block.time, ...common } };
}

/** Validates a policy, and returns the cosignatures that it requires. Throws InvalidContentError. */
export function parsePolicy(policy: Policy, clusterId = policy.cluster_id): Promise<{ witnesses: { id: string }[]; witnessThreshold: number | null }> {
  return readPolicy(policy, clusterId).catch((error) => {
    throw error instanceof TypeError ? new InvalidContentError("policy", error.message) : error;
  });
}
