// The public names of the package.
export * from "./errors.js";
export type { LedgerEvent } from "./events.js";
export type * from "./generated.js";
export { idToUuid } from "./ids.js";
export { type BatchItem, Ledger, type ListOptions, type Operation, type Result, type TransferRequest } from "./ledger.js";
export type { CallOptions, LedgerOptions } from "./nodes.js";
export { verifyPayment } from "./payments.js";
export * from "./proof_errors.js";
export type * from "./proof_types.js";
export { verifyDecision, verifyStatement } from "./proofs.js";
export { verifyWebhook, WebhookVerificationError, type WebhookEvent } from "./webhooks.js";
