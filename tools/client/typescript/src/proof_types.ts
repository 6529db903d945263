// The arguments and the results of proofs. Amounts are decimal strings, and times are RFC 3339 text.

/** The content of a proof file. */
export type ProofDocument = string | Uint8Array;
export type Outcome = "posted" | "recorded" | "applied" | "declined" | "held" | "voided" | "expired" | "undisclosed" | "empty";

/** The content of a policy file. `{ cluster_id }` requires a majority of the voters. */
export interface Policy {
  cluster_id: string;
  keys?: string[];
  threshold?: number | null;
  accepted_recoveries?: string[];
  witnesses?: string[];
  witness_threshold?: number | null;
}

/** The trusted input of a verifier. Without a policy, one member's signature suffices. */
export type Trust = { cluster_id: string; policy?: Policy } | { cluster_id?: string; policy: Policy };

export type ExpectedDecision = Trust & {
  /** The outcomes to accept in addition to "posted", "recorded" and "applied". */
  allow?: Outcome[];
  /** The public keys in hex that must have signed the request. */
  signed_by?: string[];
};

export type ExpectedPayment = Trust & NetAmount & {
  reference?: string;
  /** The proof of a capture's hold, which has its payee and its reference. */
  hold?: ProofDocument | undefined;
  signed_by?: string[];
};

export interface DecisionProofRequest {
  /** The account whose state to disclose. By default, the proof discloses no balance. */
  account?: string;
  /** If true, the proof also discloses the name of the token that sent the request. Needs a token without a scope. */
  author?: boolean;
  allow?: Outcome[];
  policy?: Policy;
}

interface AccountProofRequest {
  /** Selects by recording time or by booking date. By default, only the days of a statement are booking dates. */
  by?: "time" | "date";
  /** By booking date, the proof includes only the period. If false, it discloses the account's whole history. */
  short?: boolean;
  /** Ignores all later blocks. */
  at_index?: number;
  policy?: Policy;
}

export interface BalanceProofRequest extends AccountProofRequest {
  /** A day or a time. The default is now. A day needs `by` if its amounts by booking date differ from the recorded amounts. */
  at?: string;
}

/** `from` and `to` are inclusive days or times. */
export interface StatementProofRequest extends AccountProofRequest {
  from?: string;
  to?: string;
}

export interface NetAmount {
  account: string;
  amount: string;
  currency: string;
}

/** An account's state after an entry. `amount` is the change that the entry made. */
export interface ProvedBalance extends NetAmount {
  version: number;
  balance: string;
  held: string;
  available: string;
  floor: string | null;
  ceiling: string | null;
  frozen: "debits" | "all" | null;
  closed: boolean;
  keys: string[];
  threshold: number;
}

/** A request as it was recorded. An integer in `metadata` that is not safe is a `bigint`. */
export interface ProvedOperation {
  type: string;
  original?: string;
  amount?: string;
  memo?: string;
  reference?: string;
  [term: string]: unknown;
}

export interface ProvedHead {
  size: number;
  root: string;
  note: string;
  signer: string;
  /** The members whose signatures satisfy the policy. Empty without a policy. */
  cosigners: string[];
  witnesses: { vkey: string; timestamp: string }[];
  recoveries: { index: number; member: string; with_recovery_key: boolean; block_hash: string }[];
}

interface Proved {
  /** The proof, for saving to a file. */
  document: string;
  cluster_id: string;
  head: ProvedHead;
  /** Messages by code, about booking dates that can mislead, or a period that changed after it was closed. */
  warnings: Record<string, string>;
}

interface ProvedRequest {
  id: string;
  outcome: Outcome;
  /** Null if the proof withholds the operation. */
  operation: ProvedOperation | null;
  signed_by: string[];
  /** True if the operation has `force`, so that it could override floors, ceilings and freezes. Null if it is withheld. */
  forced: boolean | null;
  index: number;
  position: number;
  /** The recording time. */
  time: string;
}

export interface ProvedDecision extends Proved, ProvedRequest {
  /** "accepted", "itemized", or the reason for a decline. */
  verdict: string;
  reason: string | null;
  facts: { account?: string; available?: string; last?: string };
  /** The account whose state or decline facts are in `document`. */
  discloses: string | null;
  state: ProvedBalance | null;
  /** The proved changes of balances, without trailing zeros. Only this field shows that money moved. */
  net_amounts: NetAmount[];
  held_amounts: NetAmount[];
  remaining: NetAmount[];
  /** The deadline of this hold or of this follow-up's hold, in Unix microseconds. */
  deadline_us: string | null;
  /** The number of withheld parts other than the operation. A withheld author counts too. */
  withheld_results: number;
  /** The token name that a node recorded, if it is disclosed. Only `signed_by` proves who acted. */
  author: string | null;
}

export interface ProvedEntry extends ProvedRequest {
  state: ProvedBalance;
  date: string | null;
}

export interface ProvedStatement extends Proved {
  account: string;
  currency: string;
  balance_only: boolean;
  by: "time" | "date";
  from: string | null;
  to: string | null;
  /** The recording time through which the statement is complete. */
  through: string;
  /** True if the period starts after `through`, so that only the balance at `through` is proved. */
  starts_after_head: boolean;
  opening_balance: string;
  closing_balance: string;
  opening_held: string;
  closing_held: string;
  closing: ProvedBalance | null;
  entries: ProvedEntry[];
  /** By booking date, the actual balance at the proof's last block. */
  recorded_balance: string | null;
  /** In a whole-history proof that reaches beyond `to`, the actual balance at the end of that day in UTC. */
  recorded_closing_balance: string | null;
  lock: { through: string; index: number; time: string } | null;
  /** True if members attest that `lock` is in force and covers `to`, which needs a short proof. */
  locked: boolean;
  /** The member that signed that no later entry exists. */
  attested_by: string | null;
  /** True if only the entries are proved, and `attesters` signed the other figures. */
  short: boolean;
  attesters: string[];
  member_count: number | null;
}
