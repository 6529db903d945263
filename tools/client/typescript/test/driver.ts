// Connects the client to the fault generator in tests/cluster/client_faults, through its line protocol.
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import * as client from "bitnexus-ledger-client";

interface Command {
  n: number;
  op: "connect" | "transfer" | "batch" | "group" | "groups" | "account" | "get_transfer";
  urls: string[];
  token: string;
  ca_file: string | null;
  timeout_s: number;
  attempt_timeout_s: number;
  abort_s?: number;
  transfers: { id: string | null; from: string; to: string; amount: string; currency: string; reference: string }[];
  account: string;
  id: string;
}

const OUTCOMES = [
  [client.DeclinedError, "declined"],
  [client.ConflictError, "conflict"],
  [client.NotFoundError, "not_found"],
  [client.RejectedError, "rejected"],
  [client.UnavailableError, "unavailable"],
  [client.ProtocolError, "unavailable"], // for a write, it promises that nothing was recorded
  [DOMException, "unavailable"], // a signal's reason promises the same
  [client.UnknownOutcomeError, "unknown"],
] as const;

let ledger: client.Ledger;

function outcomeOf(result: unknown): { outcome: string; id?: string } {
  const { status, id } = result as { status: string; id?: string };
  return { outcome: result instanceof Error ? (OUTCOMES.find(([type]) => result instanceof type)?.[1] ?? "crash") : (status ?? "no status"), id };
}

async function run(command: Command, signal?: AbortSignal): Promise<object[] | undefined> {
  const transfers = command.transfers?.map(({ id, ...rest }) => (id === null ? rest : { id, ...rest }));
  const operations = transfers?.map((transfer) => ({ transfer }));
  const options = { timeout_ms: command.timeout_s * 1000, ...(signal && { signal }) };
  switch (command.op) {
    case "connect": {
      const { urls, token, ca_file, attempt_timeout_s } = command;
      const ca = ca_file ? readFileSync(ca_file, "utf8") : undefined;
      ledger = new client.Ledger({ urls, token, ca, attempt_timeout_ms: attempt_timeout_s * 1000, ...options });
      return undefined;
    }
    case "transfer":
      return [outcomeOf(await ledger.transfer(transfers[0], options))];
    case "batch":
      return (await ledger.batch(operations, options)).map(outcomeOf);
    case "group":
      return (await ledger.atomic(operations, options)).map(outcomeOf);
    case "groups": {
      const groups = operations.flatMap((_, first) => (first % 2 ? [] : [{ atomic: operations.slice(first, first + 2) }]));
      return (await ledger.batch(groups, options)).map(outcomeOf);
    }
    case "account":
      return [{ ...(await ledger.account(command.account, {}, { signal })), outcome: "found" }];
    case "get_transfer":
      return [outcomeOf(await ledger.getTransfer(command.id, {}, { signal }))];
  }
}

function failed({ op, transfers }: Command, error: unknown): object {
  if (error instanceof client.BatchError && op === "groups") return { results: error.items.flatMap((item) => (Array.isArray(item) ? item : [item, item])).map(outcomeOf) };
  if (error instanceof client.BatchError) return { results: error.outcomes.map(outcomeOf) };
  if (error instanceof client.DeclinedError && op === "transfer") return { results: [outcomeOf(error)] };
  const isUnreadable = error instanceof client.ProtocolError && transfers === undefined;
  return { error: isUnreadable ? "unknown" : outcomeOf(error).outcome, detail: String(error) };
}

const OPERATIONS = ["transfer", "transfer", "batch", "groups", "group", "account", "get_transfer"];
console.log(JSON.stringify({ operations: OPERATIONS, modes: { promises: 12 }, owns_connections: true, aborting_modes: ["promises"], burst_mode: "promises" }));
createInterface({ input: process.stdin })
  .on("line", async (line) => {
    const command: Command = JSON.parse(line);
    const signal = command.abort_s ? AbortSignal.timeout(Math.ceil(command.abort_s * 1000)) : undefined;
    const reply = await run(command, signal).then((results) => ({ results }), (error) => failed(command, error));
    console.log(JSON.stringify({ n: command.n, ...reply }));
  })
  .on("close", () => process.exit());
