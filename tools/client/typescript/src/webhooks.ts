// Verifies the webhooks of `bitnexus relay`, and gives them their types.
import { Webhook, WebhookVerificationError } from "standardwebhooks";
import { brand } from "./brands.js";
import { UsageError } from "./errors.js";
import type { AccountWebhook, PeriodWebhook, TransferWebhook, TruncatedWebhook } from "./generated.js";

export { WebhookVerificationError };
brand({ WebhookVerificationError });

/** Check `truncated` and then `type` to narrow `data`. A later release can add types. */
export type WebhookEvent =
  | ((TransferWebhook | AccountWebhook | PeriodWebhook) & { truncated?: undefined })
  | (TruncatedWebhook & { truncated: true });

type Headers = { get(name: string): string | null } | Record<string, string | string[] | undefined>;

/** Returns a webhook's event. Throws WebhookVerificationError if the signature is invalid or older than five minutes. */
export function verifyWebhook(body: string | Uint8Array, headers: Headers, secret: string): WebhookEvent {
  if (typeof body !== "string" && !ArrayBuffer.isView(body)) {
    throw new UsageError("body: must be the request's raw bytes or text, because parsing changes the signed content");
  }
  const header = (name: string) => (typeof headers.get === "function" ? headers.get(name) : (headers as Record<string, unknown>)[name]);
  const signed = ["webhook-id", "webhook-timestamp", "webhook-signature"].map((name) => [name, String(header(name) ?? "")]);
  return new Webhook(secret).verify(body, Object.fromEntries(signed)) as WebhookEvent;
}
