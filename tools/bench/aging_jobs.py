"""The jobs that `aging.py` measures on an old ledger.

A job prepares itself, and does its work inside `with measured() as cost`.
"""

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Final
from uuid import uuid4

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.local.directory import free_ports
from bitnexus.node.config import CHAIN_DIRECTORY, INDEX_DIRECTORY
from tools.bench.aging_cost import Cost, measured
from tools.bench.aging_node import DATE_INDEX_METRIC, LEDGER_PATH, PAYMENT, Subject
from tools.bench.aging_takeover import from_packed_copy, from_snapshot, from_standby, pack, unpack
from tools.bench.old_ledger import RARE

_TIMEOUT_S: Final = 600


def all_jobs() -> dict[str, Callable[[Subject], Cost]]:
    """Return the jobs by name."""
    return {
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


def _events(subject: Subject) -> Cost:
    """Stream the events of one account from block 0 to the end of the chain."""
    with subject.restarted() as url:
        connection = HTTPConnection(url.removeprefix("http://"), timeout=_TIMEOUT_S)
        with closing(connection), measured() as cost:
            connection.request("GET", f"{LEDGER_PATH}events?from=0&user_prefix={RARE}")
            for line in connection.getresponse():
                cost.size += len(line)
                if line.startswith(b"id:") and int(line[3:]) >= subject.ledger.last_index:
                    return cost
    raise BenchError("the event stream ended before the last block")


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
