"""The jobs that `aging.py` measures on an old ledger.

A job prepares itself, and does its work inside `with measured() as cost`. The placeholders in the
tables are those of `Subject.fill_in`.
"""

from __future__ import annotations

import csv
import json
import re
from contextlib import ExitStack, closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urljoin
from uuid import uuid4

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.local.directory import free_ports
from bitnexus.node.config import CHAIN_DIRECTORY, INDEX_DIRECTORY
from tools.bench.aging_cost import Cost, measured
from tools.bench.aging_node import DATE_INDEX_METRIC, LEDGER_PATH, PAYMENT
from tools.bench.aging_takeover import from_packed_copy, from_snapshot, from_standby, pack, unpack
from tools.bench.old_ledger import FEES, USER

if TYPE_CHECKING:
    from collections.abc import Callable

    from tools.bench.aging_node import Subject

_ALL: Final = "#all"
"""Ends a request whose pages are all read. Other requests stop at the first page with a row."""
REQUESTS: Final = {
    "read/accounts": "accounts?limit=1000#all",
    "read/balance": "accounts/{fees}",
    "read/balance-by-time": "accounts/{fees}?{month_end}&by=time",
    "read/balance-by-date": "accounts/{fees}?{month_end}&by=date",
    "read/balance-by-date-at-index": "accounts/{fees}?{month_end}&by=date&at_index={block}",
    "read/entries-by-time": "accounts/{fees}/entries?{month}&by=time",
    "read/entries-by-date": "accounts/{fees}/entries?{month}&by=date",
    "read/statement-by-time": "accounts/{fees}/statement?{month}&by=time",
    "read/statement-by-date": "accounts/{fees}/statement?{month}",
    "read/statement-by-date-at-index": "accounts/{fees}/statement?{month}&at_index={block}",
    "read/holds": "accounts/customers:0001/holds?limit=100#all",
    "read/incoming-holds": "accounts/{fees}/incoming-holds?limit=100#all",
    "read/chart": "accounts/{fees}/balances",
    "read/trial-balance": "trial-balance?limit=1000#all",
    "read/trial-balance-by-time": "trial-balance?{month_end}&by=time&limit=1000#all",
    "read/trial-balance-by-date": "trial-balance?{month_end}&by=date&limit=1000#all",
    "read/tree-by-date-at-index": "account-tree?{month}&layout=flat&at_index={block}#all",
    "read/record-by-key": "transactions-by-key/{user}?key=k",
    "read/node": "/livez /readyz /metrics /api/v1/cluster/members /api/v1/cluster/history",
    "page/start": "/ /checker.html /openapi.json /api/v1/access /api/v1/cluster",
    "page/overview": "account-tree activity?outcome=accepted&limit=10"
    " activity?outcome=declined&limit=5",
    "page/accounts": "account-tree?limit=100 account-tree?prefix=customers:&limit=100",
    "page/account": "accounts/{fees} accounts/{fees}/balances accounts/{fees}/entries?limit=25"
    " accounts/{fees}/holds activity?outcome=declined&account={fees}&limit=5",
    "page/account-statement": "accounts/{fees}/statement?{month}&limit=1000#all",
    "page/month-end": "period-locks?limit=1 account-tree?{month}&limit=100",
    "page/transfers": "activity?limit=50 activity?outcome=declined&limit=50",
    "page/transfer": "transfers/{payment} transfers/{payment}/follow-ups groups/group-0",
    "page/new-transfer": "accounts?prefix=merch&limit=10 accounts/{rare}",
    "page/search": "accounts?contains=rare users?prefix=rare transfers?reference=rare-10",
    "page/user": "transactions/{user}?limit=50 totals/{user}",
    "page/statement": "transactions/{user}?limit=1000#all head?size={block}",
    "page/transaction": "receipts/{record} transactions-by-id/{record} proofs/{record}",
    "page/block": "blocks/{block}",
    "page/chain": "blocks?limit=20 transactions/cluster?limit=100",
    "page/health": "/api/v1/cluster head consistency?from=2&to={block}",
    "proof/payment": "proofs/{payment}/decision",
    "proof/balance": "accounts/{fees}/proof?balance_only=true",
    "proof/month-by-time": "accounts/{fees}/proof?{month}&by=time#all",
    "proof/month-short": "accounts/{fees}/proof?{month}&by=date&short=true#all",
    "bulk/activity": "activity?account={rare}#all",
    "bulk/whole-history-proof": "accounts/merchants:00/proof?{month}&by=date&short=false#all",
}
_COMMANDS: Final = {
    "command/status": "status",
    "command/accounts": "account list",
    "command/balance": "balance {fees} --at {last}",
    "command/statement": "statement {fees} --from {first} --to {last}",
    "command/short-proof": "statement {fees} --from {first} --to {last} --proof out",
    "command/trial-balance": "trial-balance --from {first} --at {last}",
    "command/transactions": "transactions {user}",
    "command/totals": "totals {user}",
    "bulk/journal": "journal --output out",
    "bulk/export": "export --output out",
}
_MANUAL: Final = Path(__file__).resolve().parents[2] / "docs"
QUERY_FILES: Final = (
    "books/postgresql.md",
    "develop/search.md",
    "examples/queries.md",
    "examples/records.sql",
)
_SQL_NAMES: Final = {
    "'ada'": f"'{FEES}'",
    "'shop'": f"'{FEES}'",
    "'alice'": f"'{USER}'",
    "2026-0017": "rare-10",
    "49.90": "499.00",
    "order-17": "rare-10",
}
_TIMEOUT_S: Final = 600


def all_jobs() -> dict[str, Callable[[Subject], Cost]]:
    """Return the jobs by name. A query of the manual is named after its first comment line."""
    queries = {}
    for file in QUERY_FILES:
        text = (_MANUAL / file).read_text(encoding="utf-8")
        for found in re.finditer(r"(?m)^-- (.*)\n(?:--.*\n)*((?:SELECT|WITH) (?s:.*?);)$", text):
            queries[f"sql/{found[1].lower().replace(' ', '-')}"] = partial(_query, found[2])
    return {
        **{name: partial(_requests, one) for name, one in REQUESTS.items()},
        **{name: partial(_command, one) for name, one in _COMMANDS.items()},
        "command/reconcile": _reconcile,
        **queries,
        "bulk/events": _events,
        "bulk/verify": _verify,
        "bulk/date-index": partial(_upgrade, DATE_INDEX_METRIC),
        "bulk/replace": _replace,
        "bulk/restore": partial(_restore, ""),
        "bulk/restore-deferred": partial(_restore, "--defer-audit"),
        "takeover/standby": from_standby,
        "takeover/snapshot": from_snapshot,
        "packed/pack": pack,
        "packed/unpack": unpack,
        "packed/recover": from_packed_copy,
        "start/restart": lambda subject: _start(subject, subject.data_dir, "applied_index"),
        "start/upgrade": partial(_upgrade, "applied_index"),
        "disk/node": lambda subject: _disk(subject.data_dir),
        "disk/backup": lambda subject: _disk(subject.repository),
        "disk/postgresql": _database_size,
    }


def _requests(templates: str, subject: Subject) -> Cost:
    with subject.restarted() as url, _connect(url) as connection, measured() as cost:
        cost.size = sum(_read(connection, one) for one in subject.fill_in(templates).split())
    return cost


def _connect(url: str) -> closing[HTTPConnection]:
    return closing(HTTPConnection(url.removeprefix("http://"), timeout=_TIMEOUT_S))


def _get(connection: HTTPConnection, target: str) -> HTTPResponse:
    connection.request("GET", urljoin(LEDGER_PATH, target))
    response = connection.getresponse()
    if response.status != HTTPStatus.OK:
        raise BenchError(f"{target} returned status {response.status}: {response.read(300)!r}")
    return response


def _read(connection: HTTPConnection, request: str) -> int:
    """Read the pages of a request, and return their total size."""
    target, cursor, size = request.removesuffix(_ALL), "", 0
    while True:
        body = _get(connection, target + cursor).read()
        size += len(body)
        page = json.loads(body) if body.startswith(b"{") else {}
        has_rows = any(value for value in page.values() if isinstance(value, list))
        if not page.get("next") or (has_rows and target == request):
            return size
        cursor = f"{'&' if '?' in target else '?'}after={quote(page['next'])}"
        cursor += f"&size={page['size']}" if "/proof" in target else ""


def _events(subject: Subject) -> Cost:
    """Stream the events of one account from block 0 to the end of the chain."""
    with subject.restarted() as url, _connect(url) as connection:
        target = subject.fill_in("events?from=0&user_prefix={rare}")
        with measured() as cost, _get(connection, target) as stream:
            for line in stream:
                cost.size += len(line)
                if line.startswith(b"id:") and int(line[3:]) >= subject.ledger.last_index:
                    return cost
    raise BenchError("the event stream ended before the last block")


def _command(command: str, subject: Subject) -> Cost:
    with subject.restarted() as url, measured() as cost:
        cost.size = subject.run(command, "--node", url)
    return cost


def _reconcile(subject: Subject) -> Cost:
    """Reconcile the reported month with a bank statement that has the account's own entries."""
    _command("statement {fees} --from {first} --to {last} --output own.csv", subject)
    own = (subject.scratch / "own.csv").read_text(encoding="utf-8-sig").splitlines()
    rows = [row for row in csv.DictReader(own) if row["reference"] and float(row["amount"] or 0)]
    lines = ["date,reference,amount", *map("{date},{reference},{amount}".format_map, rows)]
    (subject.scratch / "bank.csv").write_text("\n".join(lines), encoding="utf-8")
    command = "reconcile bank.csv --unsigned credit --account {fees} --from {first} --to {last}"
    return _command(command, subject)


def _query(query: str, subject: Subject) -> Cost:
    days = {"2026-03-01": subject.ledger.first_day, "2026-03-31": subject.ledger.last_day}
    for example, name in (_SQL_NAMES | days).items():
        query = query.replace(example, str(name))
    with subject.database() as connection, measured() as cost:
        cost.size = len(str(connection.execute(query.encode()).fetchall()))
    return cost


def _database_size(subject: Subject) -> Cost:
    with subject.database() as connection:
        [(size,)] = connection.execute("SELECT pg_database_size(current_database())")
    return Cost(size=size)


def _disk(directory: Path) -> Cost:
    return Cost(size=sum(path.stat().st_blocks * 512 for path in directory.rglob("*")))


def _verify(subject: Subject) -> Cost:
    subject.evict(subject.data_dir)
    with measured() as cost:
        subject.run("verify", "--data-dir", subject.data_dir)
    return cost


def _upgrade(metric: str, subject: Subject) -> Cost:
    """Start a node without a date index, as release 0.4 leaves it."""
    return _start(subject, subject.copy(subject.data_dir, "dates"), metric)


def _start(subject: Subject, data_dir: Path, metric: str) -> Cost:
    with ExitStack() as stack, measured() as cost:
        stack.enter_context(subject.running(data_dir)).wait_for(metric, subject.ledger.last_index)
    return cost


def _replace(subject: Subject) -> Cost:
    """Add an empty node, and wait until it votes. The figures include the leader's work."""
    with subject.running(subject.copy(subject.data_dir)) as leader:
        leader.wait_ready()
        peer, http = (f"127.0.0.1:{port}" for port in free_ports("127.0.0.1", 2))
        addresses = "--peer", peer, "--http", http, "--join", leader.url
        subject.run("node init --name new --data-dir new", *addresses)
        with subject.running(subject.scratch / "new"), measured() as cost:
            subject.run("member add --file new/member.json --wait", "--node", leader.url)
    return cost


def _restore(option: str, subject: Subject) -> Cost:
    """Restore a node that has lost its chain, and record the first payment."""
    subject.evict(subject.repository)
    data_dir = subject.copy(subject.source / "node1", CHAIN_DIRECTORY, INDEX_DIRECTORY)
    paths = "--data-dir", data_dir, "--from-backup", subject.repository
    with ExitStack() as stack, measured() as cost:
        subject.run(f"node recover --unsafe --yes {option}", *paths)
        node = stack.enter_context(subject.running(data_dir))
        node.wait_ready()
        node.post("transfers", {"id": str(uuid4()), **PAYMENT})
    return cost
