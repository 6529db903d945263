"""The table of jobs that `costs.py` times, in their order, and the features that need no job.

Put a new job into the section that describes how its work may grow. `costs_kinds.py` has the kinds
of jobs, and `Tenant.fill` has the placeholders.
"""
# ruff: noqa: E501 - one job per line


from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from bitnexus import NewTransaction, NewTransfer
from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.accounts.operations import MAX_BATCH_OPERATIONS
from tools.bench.costs_kinds import (
    Each,
    Job,
    batch,
    call,
    command,
    events,
    get,
    manual_queries,
    post_rows,
    relay,
    send,
    stream,
)
from tools.bench.costs_site import FEW, FEW_ROWS, MANY, Site


class Size(NamedTuple):
    """The tenant of a job, and the number of rows to which its cost may be proportional."""

    label: str
    tenant: str
    rows: Callable[[Site], int]
    grows: bool = True


class Section(NamedTuple):
    """Jobs that run once for each of the `sizes`."""

    title: str
    sizes: Sequence[Size]
    jobs: Sequence[Job]
    writes: bool = False
    is_setup: bool = False
    """True if later sections need these writes."""
    lists: bool = False
    """True if each job's result must be proportional to its rows."""


_FEW: Final = Size("few", FEW, lambda _: FEW_ROWS, grows=False)
_MANY: Final = Size("many", MANY, lambda site: site.rows)
_PAST: Final = Size("past", FEW, lambda site: site.rows)
_ONE: Final = Size("one", MANY, lambda _: 1, grows=False)
_ONE_OF_FEW: Final = Size("one of few", FEW, lambda _: 1, grows=False)
_ONE_BATCH: Final = Size("many", MANY, lambda site: min(site.rows, MAX_BATCH_OPERATIONS))
_CHAIN: Final = Size("chain", FEW, Site.transactions)

_MARCH: Final[dict[str, Any]] = {"since": "{first}", "until": "{last}"}
_DATED: Final = "--from {first} --to {last}"
_TEXTS: Final[dict[str, Any]] = {"memo": "{memo}", "metadata": {"order": "{id}", "note": "{note}"}}
_SPLIT: Final = [("@wallets:{i}", "-3", "EUR"), ("@shop", "2", "EUR"), ("@fees", "1", "EUR")]
_PAYMENT: Final = {"id": "{id}", "from": "@bank", "to": "@till", "amount": "1", "currency": "EUR"}
_FILL: Final = {"id": "{id}", "original": "@tab", "amount": "1", "final": False}
_NEW_TRANSFER: Final = {"id": "{id}", "source": "@bank", "target": "@till", "currency": "EUR"}
_RECORD: Final[dict[str, Any]] = {
    "user_id": "@user",
    "kind": "deposit",
    "payload": {"amount": 5, "currency": "EUR"},
}
_BANK: Final = "--account @books --counter-account @unsorted --balance none"
_STATEMENT: Final = "Date,Amount,Currency,Description"
_LIST: Final = "date,from,to,amount,currency,reference"
_NODE: Final = "--data-dir ledger/node1"

ACCOUNTS: Final = [
    *(call("open_account", f"@{name}", currency="EUR", floor=None)
      for name in ("bank", "shop", "fees", "payer", "guest", "bar", "till")),
    call("open_account", "@empty", currency="EUR"),
    call("transfer", "@guest", "@bar", "1000000", "EUR", id="@tab", hold_s=10**6),
    call("transfer", "@bank", "@till", "1000000", "EUR", id="@deposit", hold_s=10**6),
    call("transfer", "@bank", "@till", "1000000", "EUR", id="@sale"),
    call("transfer", "@payer", "@shop", "1000000", "EUR", id="@order", hold_s=10**6),
]
"""The calls that prepare each tenant. They are not timed."""
_ROWS: Final = [
    batch("openings", "open_account", "@wallets:{i}", currency="EUR", floor=None, metadata={"n": "{i}"}),
    batch("payments", "transfer", postings=_SPLIT, id="@payment-{i}", date="{day}", reference="{id}", **_TEXTS),
    batch("holds", "transfer", "@payer", "@shop", "{amount}", "EUR", id="@hold-{i}", hold_s="{hold_s}", reference="@holds"),
    batch("partial captures", "capture", "@tab", amount="1", final=False, id="{id}"),
    batch("declines", "transfer", "@empty", "@shop", "{amount}", "EUR", id="{id}"),
    batch("transfers", "transfer", "@bank", "@till", "{amount}", "EUR", id="@member-{i}", kind="atomic"),
    call("record_transactions", Each(_RECORD, NewTransaction)),
    post_rows("transaction-batches", "transactions", _RECORD | {"user_id": "@users:{i}", "key": "k"}),
]
_HISTORY: Final = [
    batch("backdated holds", "transfer", "@payer", "@shop", "{amount}", "EUR", id="@old-{i}", hold_s="{hold_s}", date="{past}"),
    batch("captures", "capture", "@old-{i}", id="{id}", date="{past}"),
    batch("small captures of one hold", "capture", "@order", amount="0.01", final=False, id="{id}"),
]
_INDEXES: Final = [command("checkpoint prepare --postgres {dsn} --search-indexes")]
_LISTS: Final = [
    get("accounts?prefix=@wallets:"),
    get("accounts?prefix=@wallets:&max_balance=0"),
    get("accounts/@fees/entries"),
    get("accounts/@shop/entries?{march}&by=date&order=desc"),
    get("accounts/@shop/statement?{march}"),
    get("accounts/@fees/proof?by=time"),
    get("accounts/@shop/proof?{march}&by=date&short=true"),
    get("accounts/@payer/holds"),
    get("accounts/@shop/incoming-holds"),
    get("activity?under=@fees"),
    get("activity?outcome=declined&account=@empty"),
    get("transfers?reference=@holds"),
    get("transfers/@tab/follow-ups"),
    get("trial-balance?prefix=@wallets:&at={last}&by=date"),
    get("account-tree?prefix=@wallets:&{march}&layout=flat"),
    get("transactions/@user"),
    get("users?prefix=@users:"),
    call("accounts", "@wallets:"),
    call("get_accounts", Each("@wallets:{i}")),
    call("entries", "@fees", newest_first=True),
    call("statement", "@shop", **_MARCH),
    call("statement", "@fees", by="time"),
    call("statement_proof", "@shop", **_MARCH, by="date", short=True),
    call("statement_proof", "@fees", **_MARCH, by="date", short=False),
    call("holds", "@payer"),
    call("incoming_holds", "@shop"),
    call("activity", under="@fees", memo="order"),
    call("find_transfers", "@holds"),
    call("follow_ups", "@tab"),
    call("trial_balance", prefix="@wallets:"),
    call("account_tree", "@wallets:"),
    call("transactions", "@user"),
    call("users", "@users:"),
    command("account list @wallets:"),
    command(f"statement @shop {_DATED}"),
    command(f"statement @shop {_DATED} --output out.csv"),
    command("statement @user --records"),
    command("trial-balance @wallets: --from {first} --at {last}"),
    command("transactions @user --all"),
    command("users @users:"),
]
_REPORTS: Final = [
    get("totals/@user"),
    get("accounts/@fees/balances"),
    call("totals", "@user"),
    call("balance_proof", "@fees", at="{last}", by="date", short=False),
    command("totals @user"),
    command(f"statement @shop {_DATED} --output out.xlsx"),
    command(f"statement @fees {_DATED} --proof out --whole-history"),
    command(f"statement @shop {_DATED} --proof @proof"),
    command("proof verify @proof --genesis ledger/genesis.json"),
]
_LOOKUPS: Final = [
    get("accounts/@shop"),
    get("accounts/income:fees?at={first}&by=time"),
    get("accounts/@shop?at={last}&by=date"),
    get("accounts/@shop/proof?balance_only=true"),
    get("accounts/@guest/holds"),
    get("accounts/@bar/incoming-holds"),
    get("accounts/@empty/incoming-holds"),
    get("transfers/@tab"),
    get("groups/@member-1"),
    get("transactions-by-id/{record}"),
    get("transactions-by-key/@users:1?key=k"),
    get("receipts/{record}"),
    get("blocks"),
    get("blocks/10"),
    get("head"),
    get("proofs/{record}"),
    get("proofs/{payment}/decision"),
    get("consistency?from=2&to=10"),
    get("/api/v1/cluster"),
    get("/api/v1/cluster/history"),
    get("/api/v1/tokens"),
    get("/metrics"),
    call("account", "@shop", at="{last}", by="date"),
    call("balance_proof", "@shop", at="{last}", by="date", short=True),
    call("get_transfer", "@tab"),
    call("get_group", "@member-1"),
    call("transaction", user_id="@users:1", key="k"),
    call("receipt", "{payment}"),
    call("proof", "{record}", as_admin=True),
    call("decision_proof", "{payment}"),
    call("entries_page", "@shop", newest_first=True),
    call("activity_page", as_admin=True),
    call("history_page", "@user"),
    call("block", 10, as_admin=True),
    call("blocks", as_admin=True),
    call("head", as_admin=True),
    call("tokens", as_admin=True),
    command("account show @shop"),
    command("balance @shop --at {last}"),
    command("transaction {record}"),
    command("receipt {record}"),
    command("block 10"),
    command("proof get {payment} --out out"),
    command("head get --out out"),
    command("token list"),
    command("status"),
]
_QUERIES: Final = manual_queries()
_SCANS: Final = [
    *map(_QUERIES.pop, ("Trial balance", "Open holds", "Operations of one author", "Totals by booking month", "Recent groups")),
    get("activity?account=@fees"),
    get("activity?memo=missing"),
    get("accounts?contains=missing"),
    events("events?from=0"),
    call("activity", account="@fees"),
    stream("events", as_admin=True),
    stream("filtered_events", user_prefix="@"),
    stream("block_headers", as_admin=True),
    command("journal --output out"),
    command("export --node {node} --output out"),
    command(f"export {_NODE} --what blocks --output export.jsonl"),
    command("verify --export export.jsonl --genesis ledger/genesis.json"),
    command(f"verify {_NODE} --postgres {{dsn}}"),
    command(f"backup {_NODE} --output backup"),
    command(f"backup {_NODE} --repository repository"),
    command("checkpoint restore --postgres {dsn} --data-dir new --name new --peer 127.0.0.1:1 --http 127.0.0.1:2"),
]
_IMPORTS: Final = [
    command(f"import @new.csv {_BANK} --open-accounts --floor none --unsigned credit", _STATEMENT, "{year}-06-{date},{amount},EUR,{memo}"),
    command(f"import @next.csv {_BANK} --dry-run", _STATEMENT, "{year}-07-{date},-{amount},EUR,{memo}"),
    command(f"import @next.csv {_BANK}"),
    command(f"import @next.csv {_BANK} --json", code=ExitCode.ALREADY_THERE),
    command("reconcile @next.csv --account @books --from {year}-07-01 --to {year}-07-31"),
    command("import @payees.csv", _LIST, "{year}-08-{date},@payer,@wallets:{i},{amount},EUR,{id}"),
    command("import @payees.csv --undo --yes"),
    command("import @openings.csv --open-accounts --floor 0", _LIST, "{year}-09-{date},@bank,@new:{i},{amount},EUR,{id}"),
    command("import @ids.csv --keep-ids", f"id,{_LIST}", "{id},{year}-10-{date},@payer,@shop,{amount},EUR,{id}"),
    command("submit --file @records.csv --user =@imported --kind =deposit --unsigned credit", _STATEMENT, "{year}-06-{date},{amount},EUR,{memo}"),
]
_BATCHES: Final = [
    post_rows("transfers/batch", "transfers", _PAYMENT),
    post_rows("operations", "operations", {"void": {"id": "{id}", "original": "@hold-{i}"}}, "voids", atomic=False),
    post_rows("operations", "operations", {"atomic": [{"capture": _FILL}, {"transfer": _PAYMENT | {"id": "{id}-fee"}}]}, "ordered groups", atomic=False),
    batch("reversals", "reverse", "@payment-{i}", id="{id}"),
]
_SINGLE_WRITES: Final = [
    send("POST transactions", _RECORD),
    send("POST accounts", {"account": "{id}", "currency": "EUR"}),
    send("PATCH accounts/@till", {"metadata": {"n": "{id}"}}),
    send("POST transfers", _PAYMENT),
    *(send(f"POST transfers/@deposit/{action}", {"id": "{id}", "amount": "1"}) for action in ("void", "increase")),
    send("POST transfers/@tab/capture", {"id": "{id}", "amount": "1", "final": False}),
    send("POST transfers/@sale/reverse", {"id": "{id}", "amount": "1"}),
    call("record_transaction", **_RECORD),
    call("open_account", "{id}", currency="EUR"),
    call("update_account", "@till", metadata={"n": "{id}"}),
    call("transfer", "@wallets:1", "@shop", "1", "EUR", id="{id}"),
    *(call(action, "@deposit", amount="1", id="{id}") for action in ("void", "increase")),
    call("capture", "@tab", amount="1", final=False, id="{id}"),
    call("reverse", "@sale", amount="1", id="{id}"),
    command("account open {id} --currency EUR"),
    command("account update @till --metadata '{{\"n\": \"{id}\"}}'"),
    command("transfer @bank @till 1 EUR --id {id}"),
    *(command(f"{action} @deposit --amount 1 --id {{id}}") for action in ("void", "increase")),
    command("capture @tab --amount 1 --keep-open --id {id}"),
    command("reverse @sale --amount 1 --id {id}"),
]
_SINGLE_BATCHES: Final = [
    call("transfers", Each(_NEW_TRANSFER | {"amount": "{amount}"}, NewTransfer)),
    command("operations @list.json", '{"atomic": false, "operations": %s}', {"transfer": _PAYMENT}),
]
_LOCKS: Final = [post_rows("operations", "operations", {"lock_period": {"id": "{id}", "through": "{year}-01-31"}}, "locks", atomic=False)]
_LOCK_LISTS: Final = [get("period-locks"), call("period_locks")]

SECTIONS: Final = (
    Section("rows", [_FEW, _MANY], _ROWS, writes=True, is_setup=True),
    Section("the past", [_PAST], _HISTORY, writes=True, is_setup=True),
    Section("search indexes", [_CHAIN], _INDEXES, writes=True, is_setup=True),
    Section("lists", [_FEW, _MANY], _LISTS, lists=True),
    Section("reports", [_FEW, _MANY], _REPORTS),
    Section("webhooks", [_MANY], [relay("@")]),
    Section("lookups", [_ONE], _LOOKUPS),
    Section("queries", [_ONE_OF_FEW], [*_QUERIES.values()]),
    Section("scans", [_CHAIN], _SCANS),
    Section("imports", [_FEW, _MANY], _IMPORTS, writes=True),
    Section("batches", [_FEW, _MANY], _BATCHES, writes=True),
    Section("single batches", [_ONE_BATCH], _SINGLE_BATCHES, writes=True),
    Section("single writes", [_ONE], _SINGLE_WRITES, writes=True),
    Section("locks", [_MANY], _LOCKS, writes=True, is_setup=True),
    Section("lists of locks", [_MANY], _LOCK_LISTS, lists=True),
)

EXEMPT: Final = {
    "handles no rows of the ledger": [
        "GET /", "GET /checker.html", "GET /web/{name}", "GET /openapi.json", "GET /livez", "GET /readyz", "GET /api/v1/access",
        "Ledger.close", "Ledger.aclose", "Ledger.prepare",
        "bitnexus up", "bitnexus completion", "bitnexus doctor", "bitnexus key *", "bitnexus witness *", "bitnexus proof checker",
        "bitnexus cluster new", "bitnexus cluster add", "bitnexus cluster renew", "bitnexus cluster new-authority",
        "bitnexus node init", "bitnexus node genesis", "bitnexus node wait", "bitnexus node rejoin",
        "bitnexus token new", "bitnexus token remove", "bitnexus token copy",
        "bitnexus prepared show", "bitnexus prepared sign", "bitnexus prepared merge",
    ],
    "administers the cluster": [
        "* /api/v1/cluster/members*", "POST /api/v1/cluster/*", "Ledger.*_member", "Ledger.members",
        "Ledger.transfer_leadership", "Ledger.upgrade_chain", "Ledger.set_recovery_key", "Ledger.confirm_clock",
        "bitnexus member *", "bitnexus transfer-leadership", "bitnexus kubernetes *",
        "bitnexus cluster upgrade", "bitnexus cluster confirm-clock", "bitnexus cluster recovery-key", "bitnexus node confirm",
    ],
    "makes the same request as a job": [
        "POST /api/v1/ledger/period-locks", "Ledger.*_page", "Ledger.cluster", "Ledger.consistency", "Ledger.lock_period",
        "Ledger.submit_prepared", "bitnexus prepared submit", "bitnexus lock-period", "bitnexus head verify",
        "bitnexus account close", "bitnexus account reopen",
    ],
    "tools.bench.tokens measures many tokens": [
        "POST /api/v1/tokens", "DELETE /api/v1/tokens/{name}", "Ledger.issue_token", "Ledger.revoke_token",
        "bitnexus token issue", "bitnexus token revoke",
    ],
    "tools.bench.aging measures starts and recoveries": [
        "bitnexus node run", "bitnexus node adopt", "bitnexus node recover", "bitnexus cluster restore",
    ],
    "tests or measures a cluster of its own": ["bitnexus simulate", "bitnexus chaos *", "bitnexus bench*"],
}
"""Patterns for the routes, methods and commands that have no job, by the reason."""
