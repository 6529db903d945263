// Fetches proofs for `Ledger`, verifies them, and checks that each proof is the requested proof.
import { pathSegment } from "./arguments.js";
import { InvalidContentError, UsageError } from "./errors.js";
import { idToUuid } from "./ids.js";
import type { Call } from "./failover.js";
import type { Nodes } from "./nodes.js";
import { expectMatch } from "./problems.js";
import { NotProvedError, OutcomeError, PaymentError, PolicyError, ProofError } from "./proof_errors.js";
import type { DecisionProofRequest, Policy, ProvedDecision, ProvedStatement, StatementProofRequest, Trust } from "./proof_types.js";
import { parsePolicy, verifyDecision, verifyStatement } from "./proofs.js";
import { withoutBalance } from "./web/account_proof.js";
import { LATEST_US } from "./web/proof_basics.js";

type Page = { account: string; balance_only: boolean; from_us: number | null; to_us: number | null; size: number; next: string | null };

const BASE = "/api/v1/ledger/";
const DAY_US = 86_400_000_000;

export async function proveDecision(nodes: Nodes, call: Call, id: string, request: DecisionProofRequest): Promise<ProvedDecision> {
  const { account, author = false, allow = [], policy } = request;
  const uuid = idToUuid(id);
  const read = (proof: { id?: string; decision?: { results?: unknown } }, text: string) => {
    expectMatch(proof.id === uuid && Array.isArray(proof.decision?.results)); // the verifier binds `id`
    return account === undefined ? withoutBalance(text) : text;
  };
  const query = { account, ...(author && { author }), ...(await policyQuery(nodes, policy)) };
  const document = await nodes.send({ path: `${BASE}proofs/${uuid}/decision`, query, read }, call);
  const proved = await verifyDecision(document, { ...trustOf(nodes, policy), allow }).catch((error) => blameNode(error, call));
  if (proved.author !== null && !author) throw call.identify(new NotProvedError("the node returned a proof with an author, which was not requested"));
  if (account === undefined) return proved;
  if ((proved.discloses ?? account) !== account) throw call.identify(new NotProvedError("the node returned the proof of another account"));
  const isAffected = [...proved.net_amounts, ...proved.held_amounts].some((one) => one.account === account && one.amount !== "0");
  if (!isAffected && ["posted", "held"].includes(proved.outcome)) throw new PaymentError("account", `the transfer does not affect "${account}"`);
  return proved;
}

export async function proveAccount(
  nodes: Nodes, call: Call, account: string, request: StatementProofRequest & { balance_only: boolean },
): Promise<ProvedStatement> {
  const { policy, at_index, ...period } = request;
  const { from, to } = period;
  const ends = [from, to].filter((end) => end !== undefined);
  const isDated = ends.length > 0 ? !ends.some((end) => end.includes(":")) : period.short;
  const isDefaultBalance = period.balance_only && period.by === undefined && period.short === undefined;
  const { by = isDated && !isDefaultBalance ? "date" : "time", short = by === "date" } = period;
  const selection = isDefaultBalance ? period : { ...period, by, short }; // the node checks the default
  if (short && by !== "date") throw new InvalidContentError("request.short", 'a short proof selects by booking date. Pass days, without by: "time"');
  const [path, size] = [`${BASE}accounts/${pathSegment(account)}/proof`, at_index === undefined ? undefined : at_index + 1];
  const { quorum, ...witnesses } = await policyQuery(nodes, policy); // only the first page needs cosignatures
  let document = "";
  const read = (page: Page, text: string) => {
    expectMatch(page.account === account && page.balance_only === period.balance_only);
    document += `${text.replaceAll("\n", "")}\n`;
    return page;
  };
  let page = await nodes.send({ path, query: { ...selection, size, quorum, ...witnesses }, read }, call);
  while (page.next) page = await nodes.send({ path, query: { ...selection, size: page.size, quorum, after: page.next, consistency: "local" }, read }, call);

  const proved = await verifyStatement(document, trustOf(nodes, policy)).catch((error) => blameNode(error, call));
  const isSamePeriod = by === "date"
    ? proved.from === (from ?? null) && proved.to === (to ?? null)
    : page.from_us === microseconds(from, 0) && page.to_us === microseconds(to, DAY_US - 1);
  if (!isSamePeriod || proved.by !== by || proved.short !== short || proved.head.size !== (size ?? page.size)) {
    throw call.identify(new NotProvedError("the node returned the proof of another period"));
  }
  return proved;
}

/** Returns the query parameters that request a policy's signatures. */
async function policyQuery(nodes: Nodes, policy?: Policy): Promise<{ quorum?: string; witnesses?: number; witness_ids?: string }> {
  if (!policy) return {};
  const { witnesses, witnessThreshold } = await parsePolicy(policy, nodes.clusterId);
  return { quorum: "majority", ...(witnessThreshold && { witnesses: witnessThreshold, witness_ids: witnesses.map(({ id }) => id).join() }) };
}

function trustOf({ clusterId }: Nodes, policy?: Policy): Trust {
  if (policy) return { policy };
  if (clusterId) return { cluster_id: clusterId };
  throw new UsageError("a client with `incarnation` also needs `cluster_id` to verify proofs");
}

function blameNode(error: unknown, call: Call): never {
  if (!(error instanceof ProofError) || error instanceof OutcomeError) throw error;
  const what = error instanceof PolicyError ? "a proof that does not satisfy the policy" : "an invalid proof";
  throw call.identify(new NotProvedError(`the node returned ${what}: ${error.message}`, { cause: error }));
}

/** Converts a time, or a day with an offset into that day, to an end of a page's period. */
function microseconds(moment: string | undefined, dayOffsetUs: number): number | null {
  if (moment === undefined) return null;
  const rest = moment.includes(":") ? Number((/\.\d{3}(\d{1,3})/.exec(moment)?.[1] ?? "").padEnd(3, "0")) : dayOffsetUs;
  const ms = Date.parse(moment);
  return Number.isNaN(ms) ? NaN : Math.min(Math.max(Number(BigInt(ms) * 1000n + BigInt(rest)), 0), Number(LATEST_US));
}
