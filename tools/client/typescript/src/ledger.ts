// `Ledger`: builds each request, checks that the response belongs to it, and reports a true outcome.
import { checked, pathSegment, splitNames } from "./arguments.js";
import { BatchError, ConflictError, DeclinedError, InvalidContentError, RejectedError, UnknownOutcomeError } from "./errors.js";
import { followEvents, type LedgerEvent } from "./events.js";
import type { Call } from "./failover.js";
import type * as api from "./generated.js";
import { idToUuid, memberUuid, newId } from "./ids.js";
import { type CallOptions, type LedgerOptions, Nodes, type Request } from "./nodes.js";
import { errorOf, expectMatch, Failure, kindOf } from "./problems.js";
import { proveAccount, proveDecision } from "./proof_calls.js";
import type * as proofs from "./proof_types.js";
import { sumByCurrency } from "./sums.js";

type With<Field extends keyof api.NewTransfer> = Required<Pick<api.NewTransfer, Field>>;
/** A transfer has `postings`, or else a source, a target and an amount. */
export type TransferRequest = api.NewTransfer &
  (With<"postings"> | (With<"to" | "currency"> & (With<"from"> | With<"sources">) & (With<"amount"> | With<"up_to">)));
/** One operation of a group or a batch. It has exactly one field. */
export type Operation = Omit<api.NewOperation, "transfer"> & { transfer?: TransferRequest };
/** An operation of a batch, or an atomic group within a batch. */
export type BatchItem = Operation | { atomic: Operation[] };
/** The result of one operation of a group, a batch or a dry run. */
export type Result = Omit<api.OperationResult, "status" | "problem"> & { status: Exclude<api.OperationResult["status"], "failed"> };

export interface ListOptions extends CallOptions {
  /** Decide against the current state, and record nothing. A decline is then a result, not an error. */
  dry_run?: boolean;
}

type Page = { next: string | null; read_index: number };

const BASE = "/api/v1/ledger/";
const LARGEST_PAGE = 1_000;
const TOO_LARGE = 413;

/** A client of one cluster. Create it once, and share it between concurrent calls. */
export class Ledger {
  readonly #nodes: Nodes;

  constructor(options: LedgerOptions) {
    this.#nodes = new Nodes(options);
  }

  /** Opens an account. If the account already exists with the same settings, returns it. */
  async openAccount(request: api.NewAccount, options?: CallOptions): Promise<api.Account> {
    const body = checked(request, "NewAccount", "open");
    return this.#write("POST", "accounts", body, options, (result: api.Account) => isAccount(result, body.account));
  }

  async updateAccount(request: api.NamedChange, options?: CallOptions): Promise<api.Account> {
    const { account, ...body } = checked(request, "NamedChange", "update");
    return this.#write("PATCH", `accounts/${pathSegment(account)}`, body, options, (result: api.Account) => isAccount(result, account));
  }

  /** Moves money, or reserves it if `hold_s` is set. Throws DeclinedError if the ledger declines. */
  async transfer(request: TransferRequest, options?: CallOptions): Promise<api.Transfer> {
    return this.#write("POST", "transfers", checked(request, "NewTransfer", "transfer"), options, hasUuid);
  }

  /** Posts all or part of the hold `original`. */
  async capture(request: api.NamedCapture, options?: CallOptions): Promise<api.Transfer> {
    return this.#followUp("capture", "NamedCapture", request, options);
  }

  /** Releases all or part of the hold `original`. */
  async void(request: api.NamedPart, options?: CallOptions): Promise<api.Transfer> {
    return this.#followUp("void", "NamedPart", request, options);
  }

  /** Adds an amount to the hold `original`, or extends its deadline. */
  async increase(request: api.NamedIncrease, options?: CallOptions): Promise<api.Transfer> {
    return this.#followUp("increase", "NamedIncrease", request, options);
  }

  /** Refunds all or part of the transfer or capture `original`. */
  async reverse(request: api.NamedReversal, options?: CallOptions): Promise<api.Transfer> {
    return this.#followUp("reverse", "NamedReversal", request, options);
  }

  /** Records up to 100 operations, all or none. Throws the DeclinedError of the member that caused a decline. */
  async atomic(operations: Operation[], options: ListOptions = {}): Promise<Result[]> {
    const { dry_run = false, ...callOptions } = checked(options, "ListOptions", "options");
    const list = checked(operations, "NewOperation[]", "operations");
    if (list.length === 0) return [];
    const { id, uuids } = identifyGroup(list, "operations");
    const call = this.#begin(callOptions);
    const read = (results: api.OperationResult[]) => {
      expectMatch(results.every((result) => result.status !== "failed"));
      return results as Result[];
    };
    const results = await this.#nodes.send(listRequest({ operations: list, atomic: true, dry_run }, uuids, read), call).catch((error) => {
      throw dry_run ? error : trueError(error, id, call);
    });
    const declines = dry_run ? [] : results.filter((result) => result.status === "declined");
    const cause = declines.find((result) => result.reason !== "group_declined") ?? declines[0];
    if (cause) throw call.identify(new DeclinedError(cause, results.indexOf(cause)));
    return results;
  }

  /** Decides operations and atomic groups in order, and returns one result for each operation. A decline is a result with the `status` "declined". */
  async batch(operations: BatchItem[], options: ListOptions = {}): Promise<Result[]> {
    const { dry_run = false, ...callOptions } = checked(options, "ListOptions", "options");
    const list = checked(operations, "NewItem[]", "operations");
    if (list.length === 0) return [];
    const items = list.map((item, position) => identifyItem(item, `operations[${position}]`));
    const ids = items.flatMap(({ id, uuids }) => uuids.map(() => id));
    const call = this.#begin(callOptions);
    const errorAt = (position: number, error: unknown) => (dry_run ? call.identify(error) : trueError(error, ids[position], call)) as Error;
    const known = new Map<number, Result | Error>();
    const rejections = new Map<number, Error>(); // converted after the call, because an overlapped attempt may still be open in `read`
    // Every attempt sends the whole batch, to keep its order. A rejection is therefore final only in the last response.
    const read = (results: api.OperationResult[]) => {
      const outcomes = results.map((result, position) =>
        known.get(position) ?? (result.status === "failed" ? errorOf(result.problem as api.Problem) : (result as Result)));
      const failures = outcomes.filter((outcome) => outcome instanceof Failure);
      for (const [position, outcome] of outcomes.entries()) {
        if (!(outcome instanceof Error) || outcome instanceof ConflictError) known.set(position, call.identify(outcome));
        else if (failures.length === 0) rejections.set(position, outcome);
      }
      if (failures.length > 0) throw Object.assign(failures[0], { mayBeRecorded: failures.some((one) => one.mayBeRecorded) });
    };
    const ending = await this.#nodes.send(listRequest({ operations: list, dry_run }, items.flatMap((item) => item.uuids), read), call).catch((error) => {
      if (known.size === 0 && (dry_run || !call.mayBeRecorded)) throw error;
      return error instanceof Error ? error : new Error(String(error)); // a signal's reason can be any value
    });
    const outcomes = ids.map((_, position) => known.get(position) ?? errorAt(position, rejections.get(position) ?? ending));
    if (!outcomes.some((outcome) => outcome instanceof Error)) return outcomes as Result[];
    const rest = [...outcomes];
    const byItem = items.map(({ uuids }, position) => {
      const own = rest.splice(0, uuids.length);
      return own.find((outcome) => outcome instanceof Error) ?? ("atomic" in list[position] ? (own as Result[]) : own[0]);
    });
    throw call.identify(new BatchError(outcomes, byItem));
  }

  /** Returns an account with its balance, now or at an earlier time. A day is a booking date. Throws NotFoundError. */
  async account(name: string, query: api.AccountQuery = {}, options?: CallOptions): Promise<api.Account> {
    return this.#get(`accounts/${pathSegment(name)}`, "AccountQuery", query, options, (result: api.Account) => isAccount(result, name));
  }

  /** Returns accounts by name, in the given order and as of one block. Missing and forbidden accounts are omitted. */
  async getAccounts(names: readonly string[], query: api.ReadQuery = {}, options: CallOptions = {}): Promise<Map<string, api.Account>> {
    const pending = splitNames(checked(names, "string[]", "names"));
    const freshness: api.AccountsQuery = checked(query, "ReadQuery", "query");
    const found = new Map<string, api.Account>();
    while (pending.length > 0) {
      const [part] = pending.splice(0, 1);
      const read = matching((page: api.AccountPage) => page.accounts?.every(({ account }) => part.includes(account)));
      try {
        const page = await this.#nodes.send({ path: `${BASE}accounts`, query: { ...freshness, names: JSON.stringify(part) }, read }, this.#begin(options));
        for (const account of page.accounts) found.set(account.account, account);
        freshness.at_index = page.read_index;
      } catch (error) {
        if (!(error instanceof RejectedError) || error.problem.status !== TOO_LARGE || part.length === 1) throw error;
        const half = Math.floor(part.length / 2);
        pending.unshift(part.slice(0, half), part.slice(half));
      }
    }
    return found;
  }

  /** Returns a transfer with its current status, even if it was declined. Throws NotFoundError. */
  async getTransfer(id: string, query: api.ReadQuery = {}, options?: CallOptions): Promise<api.Transfer> {
    return this.#get(`transfers/${idToUuid(id)}`, "ReadQuery", query, options, (result: api.Transfer) => hasUuid(result, idToUuid(id)));
  }

  /** Returns the group that has a member with this id. Throws NotFoundError. */
  async getGroup(id: string, query: api.ReadQuery = {}, options?: CallOptions): Promise<api.Group> {
    const isMatch = (group: api.Group) => group.members?.some((member) => member.id === idToUuid(id));
    return this.#get(`groups/${idToUuid(id)}`, "ReadQuery", query, options, isMatch);
  }

  /** Yields the accounts that match the filters, sorted by name and as of one block. */
  async *accounts(query: api.AccountsQuery = {}, options?: CallOptions): AsyncGenerator<api.Account, void> {
    const read = (next: api.AccountsQuery) => this.accountsPage(next === query ? next : { ...next, at_index: next.min_index }, options);
    for await (const page of pages(query, read)) yield* page.accounts;
  }

  async accountsPage(query: api.AccountsQuery = {}, options?: CallOptions): Promise<api.AccountPage> {
    return this.#get("accounts", "AccountsQuery", query, options, (page: api.AccountPage) => page.accounts);
  }

  /** Yields an account's entries, each with the resulting balance, newest first. */
  async *entries(account: string, query: api.EntriesQuery = {}, options?: CallOptions): AsyncGenerator<api.Entry, void> {
    for await (const page of pages(query, (next) => this.entriesPage(account, next, options))) yield* page.entries;
  }

  async entriesPage(account: string, query: api.EntriesQuery = {}, options?: CallOptions): Promise<api.EntryPage> {
    return this.#get(`accounts/${pathSegment(account)}/entries`, "EntriesQuery", query, options, (page: api.EntryPage) => page.entries);
  }

  /** Yields the pages of a statement. Every page has the opening and the closing balance of the whole period. */
  statement(account: string, query: api.StatementQuery = {}, options?: CallOptions): AsyncGenerator<api.Statement, void> {
    return pages(query, (next) => this.statementPage(account, next, options));
  }

  async statementPage(account: string, query: api.StatementQuery = {}, options?: CallOptions): Promise<api.Statement> {
    const isMatch = (page: api.Statement) => page.rows && page.account === account;
    return this.#get(`accounts/${pathSegment(account)}/statement`, "StatementQuery", query, options, isMatch);
  }

  /** Returns the accounts of all pages as of one block, and the exact sums of their balances per currency. */
  async trialBalance(query: api.TrialBalanceQuery = {}, options?: CallOptions): Promise<api.TrialBalance> {
    const all: api.TrialBalance[] = [];
    const first = { limit: LARGEST_PAGE, ...checked(query, "TrialBalanceQuery", "query") };
    for await (const page of pages(first, (next) => this.trialBalancePage(next, options))) all.push(page);
    return { ...all[0], accounts: all.flatMap((page) => page.accounts), sums: sumByCurrency(all.flatMap((page) => page.sums)), next: null };
  }

  /** Returns one page of a trial balance. Its `sums` cover only that page. */
  async trialBalancePage(query: api.TrialBalanceQuery = {}, options?: CallOptions): Promise<api.TrialBalance> {
    return this.#get("trial-balance", "TrialBalanceQuery", query, options, (page: api.TrialBalance) => page.accounts && page.sums);
  }

  /** Yields the pages of the group `prefix`, such as "customers:", as of one block. Pages have no rows while the node computes the sums. */
  accountTree(query: api.TreeQuery = {}, options?: CallOptions): AsyncGenerator<api.TreePage, void> {
    return pages(query, (next) => this.accountTreePage(next, options));
  }

  async accountTreePage(query: api.TreeQuery = {}, options?: CallOptions): Promise<api.TreePage> {
    return this.#get("account-tree", "TreeQuery", query, options, (page: api.TreePage) => page.rows && page.scanned_index !== undefined);
  }

  /** Yields the transfers that match the filters, newest first. */
  activity(query: api.ActivityQuery = {}, options?: CallOptions): AsyncGenerator<api.Transfer, void> {
    return transfers(query, (next) => this.activityPage(next, options));
  }

  async activityPage(query: api.ActivityQuery = {}, options?: CallOptions): Promise<api.TransferPage> {
    return this.#get("activity", "ActivityQuery", query, options, hasTransfers);
  }

  /** Yields the transfers with a reference, oldest first, and the follow-ups that inherit it. `follow_ups: "all"` adds the other follow-ups. */
  findTransfers(query: api.ReferenceQuery, options?: CallOptions): AsyncGenerator<api.Transfer, void> {
    return transfers(query, (next) => this.findTransfersPage(next, options));
  }

  async findTransfersPage(query: api.ReferenceQuery, options?: CallOptions): Promise<api.TransferPage> {
    return this.#get("transfers", "ReferenceQuery", query, options, hasTransfers);
  }

  /** Yields a transfer's accepted follow-ups, such as its refunds, oldest first. */
  followUps(id: string, query: api.PageQuery = {}, options?: CallOptions): AsyncGenerator<api.Transfer, void> {
    return transfers(query, (next) => this.followUpsPage(id, next, options));
  }

  async followUpsPage(id: string, query: api.PageQuery = {}, options?: CallOptions): Promise<api.TransferPage> {
    return this.#get(`transfers/${idToUuid(id)}/follow-ups`, "PageQuery", query, options, hasTransfers);
  }

  /** Yields the open holds that debit an account, newest first. */
  holds(account: string, query: api.PageQuery = {}, options?: CallOptions): AsyncGenerator<api.Transfer, void> {
    return transfers(query, (next) => this.holdsPage(account, next, options));
  }

  async holdsPage(account: string, query: api.PageQuery = {}, options?: CallOptions): Promise<api.TransferPage> {
    return this.#get(`accounts/${pathSegment(account)}/holds`, "PageQuery", query, options, hasTransfers);
  }

  /** Yields the open holds that credit an account. */
  incomingHolds(account: string, query: api.PageQuery = {}, options?: CallOptions): AsyncGenerator<api.Transfer, void> {
    return transfers(query, (next) => this.incomingHoldsPage(account, next, options));
  }

  async incomingHoldsPage(account: string, query: api.PageQuery = {}, options?: CallOptions): Promise<api.TransferPage> {
    return this.#get(`accounts/${pathSegment(account)}/incoming-holds`, "PageQuery", query, options, hasTransfers);
  }

  /** Yields each matching block once and in order, without end. To resume, pass `index + 1` as `from`, and `hash` as `previous_hash`. */
  async *events(query: api.EventsQuery = {}, options: CallOptions = {}): AsyncGenerator<LedgerEvent, void> {
    yield* followEvents(this.#nodes, `${BASE}events`, checked(query, "EventsQuery", "query"), checked(options, "CallOptions", "options"));
  }

  /** Fetches and verifies the proof of a transfer or of another operation. It discloses no balance, except that of `account`. */
  async decisionProof(id: string, request: proofs.DecisionProofRequest = {}, options?: CallOptions): Promise<proofs.ProvedDecision> {
    return proveDecision(this.#nodes, this.#begin(options), id, checked(request, "DecisionProofRequest", "request"));
  }

  /** Fetches and verifies the proof of an account's balance, which is the result's `closing_balance`. */
  async balanceProof(account: string, request: proofs.BalanceProofRequest = {}, options?: CallOptions): Promise<proofs.ProvedStatement> {
    const { at, ...rest } = checked(request, "BalanceProofRequest", "request");
    return proveAccount(this.#nodes, this.#begin(options), account, { ...rest, to: at, balance_only: true });
  }

  /** Fetches and verifies the proof of all entries in a period. */
  async statementProof(account: string, request: proofs.StatementProofRequest = {}, options?: CallOptions): Promise<proofs.ProvedStatement> {
    return proveAccount(this.#nodes, this.#begin(options), account, { ...checked(request, "StatementProofRequest", "request"), balance_only: false });
  }

  #begin(options: CallOptions = {}): Call {
    return this.#nodes.begin(checked(options, "CallOptions", "options"));
  }

  #followUp(action: string, shape: string, request: api.NamedPart, options?: CallOptions): Promise<api.Transfer> {
    const { original, ...body } = checked(request, shape, action);
    return this.#write("POST", `transfers/${idToUuid(original)}/${action}`, body, options, hasUuid);
  }

  async #write<T>(
    method: "POST" | "PATCH", path: string, body: { id?: string }, options: CallOptions | undefined, isMatch: (result: T, uuid: string) => boolean,
  ): Promise<T> {
    const id = (body.id ??= newId());
    const uuid = idToUuid(id);
    const call = this.#begin(options);
    const read = matching((result: T) => isMatch(result, uuid));
    return this.#nodes.send({ method, path: BASE + path, body: JSON.stringify(body), uuids: [uuid], read }, call).catch((error) => {
      throw trueError(error, id, call);
    });
  }

  async #get<T>(path: string, shape: string, query: object, options: CallOptions | undefined, isMatch: (result: T) => unknown): Promise<T> {
    return this.#nodes.send({ path: BASE + path, query: checked(query, shape, "query"), read: matching(isMatch) }, this.#begin(options));
  }
}

/** After an attempt that may have recorded a write, only a decline or a conflict proves the outcome. */
function trueError(error: unknown, id: string, call: Call): unknown {
  const isProven = !call.mayBeRecorded || error instanceof DeclinedError || error instanceof ConflictError;
  return call.identify(isProven ? error : new UnknownOutcomeError(id, error));
}

function matching<T>(isMatch: (result: T) => unknown): (result: T) => T {
  return (result) => {
    expectMatch(isMatch(result));
    return result;
  };
}

/** A declined transfer, a statement and a proof have the field `account` too. */
function isAccount(result: api.Account, name: string): boolean {
  return result.account === name && typeof result.balance === "string";
}

function hasUuid(transfer: api.Transfer, uuid: string): boolean {
  return transfer.id === uuid && Array.isArray(transfer.postings);
}

function hasTransfers(page: api.TransferPage): boolean {
  return Array.isArray(page.transfers);
}

/** The id with which a caller repeats an operation or a group, and the UUID of each operation. */
type Identity = { id: string; uuids: string[] };

/** Generates the id of a batch's item if it has none. */
function identifyItem(item: BatchItem, path: string): Identity {
  const body = bodyOf(item, path);
  if ("atomic" in item) return identifyGroup(item.atomic, `${path}.atomic`);
  body.id ??= newId();
  return { id: body.id, uuids: [idToUuid(body.id)] };
}

/** Generates an id only if no member has one, because the ledger derives the other ids from the first id. */
function identifyGroup(operations: Operation[], path: string): Identity {
  if (operations.length === 0) throw new InvalidContentError(path, "must not be empty");
  const members = operations.map((operation, position) => bodyOf(operation, `${path}[${position}]`));
  const id = members.find((member) => member.id !== undefined)?.id ?? (members[0].id = newId());
  return { id, uuids: members.map((member, position) => (member.id === undefined ? memberUuid(id, position) : idToUuid(member.id))) };
}

function bodyOf(item: BatchItem, path: string): { id?: string } {
  const bodies = Object.values(item);
  if (bodies.length !== 1) throw new InvalidContentError(path, "must have exactly one field, such as `transfer`");
  return bodies[0];
}

function listRequest<T>(
  body: { operations: BatchItem[]; atomic?: true; dry_run: boolean }, uuids: string[], convert: (results: api.OperationResult[]) => T,
): Request<T> {
  const read = ({ results, dry_run }: { results?: api.OperationResult[]; dry_run?: boolean }) => {
    expectMatch(dry_run === body.dry_run && Array.isArray(results) && results.length === uuids.length);
    expectMatch(results.every((result, position) => result?.id === uuids[position] && (result.status !== "failed" || kindOf(result.problem))));
    return convert(results);
  };
  return { method: "POST", path: `${BASE}operations`, body: JSON.stringify(body), uuids, read };
}

/** Yields all pages of a list. No page is older than the previous page, at any node. */
async function* pages<Query, P extends Page>(query: Query, read: (query: Query) => Promise<P>): AsyncGenerator<P, void> {
  for (let page = await read(query); ; page = await read({ ...query, after: page.next, min_index: page.read_index })) {
    yield page;
    if (page.next === null) return;
  }
}

async function* transfers<Query>(query: Query, read: (query: Query) => Promise<api.TransferPage>): AsyncGenerator<api.Transfer, void> {
  for await (const page of pages(query, read)) yield* page.transfers;
}
