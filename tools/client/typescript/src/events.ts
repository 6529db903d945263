// Follows `GET /events`, and resumes at another node after a failure.
import type { IncomingMessage } from "node:http";
import { PositionError, UnavailableError } from "./errors.js";
import type { ChangedAccount, EventsQuery, FilteredBlock, Problem } from "./generated.js";
import type { CallOptions, Nodes } from "./nodes.js";
import { expectMatch, Failure, kindOf, parseJson } from "./problems.js";

/** The matching operations of one block. The lists are empty if the event only marks the stream's progress. */
export type LedgerEvent = Required<Omit<FilteredBlock, "accounts">> & { accounts: ChangedAccount[] };

/** Nodes send a keep-alive at least every 5 s. */
const SILENCE_MS = 7000;
/** A stream that lasts this long is healthy, even without a block. A node ends it earlier if it has lost its leader. */
const STEADY_MS = 9000;

export async function* followEvents(nodes: Nodes, path: string, filters: EventsQuery, options: CallOptions): AsyncGenerator<LedgerEvent, void> {
  const query = { user_prefix: "", ...filters };
  const tried = new Set<number>();
  let call = nodes.begin(options);
  for (;;) {
    const stream = await nodes.send({ path, query, isStream: true, read: (response: IncomingMessage) => response }, call);
    const [began, hashBefore, incarnation] = [performance.now(), query.previous_hash, nodes.incarnation];
    let failure = new Failure(new UnavailableError("the event stream has ended"));
    try {
      for await (const { id, event, data } of serverSentEvents(stream)) {
        if (options.signal?.aborted || incarnation !== nodes.incarnation) break;
        if (data === undefined) {
          if (/^\d+$/.test(id ?? "")) query.from ??= Number(id) + 1;
          continue;
        }
        const body = parseJson(data) as (LedgerEvent & Problem) | undefined;
        if (event === "problem" && kindOf(body) === "position-lost") throw new PositionError(body?.detail);
        if (event === "problem" || event === "end") throw new Failure(new UnavailableError(body?.detail));
        if (event !== undefined && event !== "progress") continue;
        expectMatch(body?.hash && id === String(body.index) && body.index >= (query.from ?? 0));
        query.from = body.index + 1;
        query.previous_hash = body.hash;
        yield { ...body, transfers: body.transfers ?? [], accounts: body.accounts ?? [], locks: body.locks ?? [] };
      }
    } catch (error) {
      if (!(error instanceof Failure)) throw call.identify(error);
      failure = error;
    } finally {
      stream.destroy();
    }
    options.signal?.throwIfAborted();
    // The timeout limits the search for a node. It restarts after progress, and once for each node that accepts the stream.
    if (query.previous_hash !== hashBefore || performance.now() - began > STEADY_MS) tried.clear();
    const attempt = call.winner!;
    if (!tried.has(attempt.node)) call = nodes.begin(options);
    tried.add(attempt.node);
    nodes.fail(call, attempt, failure);
  }
}

/** Yields the fields of each complete event. Nodes send each field on one line. Throws a Failure. */
async function* serverSentEvents(stream: IncomingMessage): AsyncGenerator<Partial<Record<string, string>>> {
  const watch = () => setTimeout(() => stream.destroy(new Error(`no data for ${SILENCE_MS} ms`)), SILENCE_MS);
  let timer = watch();
  let fields: Record<string, string> = {};
  let partial = "";
  try {
    for await (const chunk of stream.setEncoding("utf8")) {
      clearTimeout(timer); // the consumer's time does not count as silence
      const lines: string[] = chunk.split("\n");
      lines[0] = partial + lines[0];
      partial = lines.pop() ?? "";
      for (const line of lines) {
        const field = /^(id|event|data): ?(.*?)\r?$/s.exec(line);
        if (field) fields[field[1]] = field[2];
        if (line !== "" && line !== "\r") continue;
        yield fields;
        fields = {};
      }
      timer = watch();
    }
  } catch (cause) {
    throw new Failure(new UnavailableError(`the event stream broke: ${(cause as Error).message}`, { cause }));
  } finally {
    clearTimeout(timer);
  }
}
