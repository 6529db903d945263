"""The jobs of `aging.py` that follow docs/operate/restoring.md.

Each takeover loses the only voter, and works on copies of the node, its backup repository and any
PostgreSQL. Its time runs from the operator's first command until a new payment is committed.
"""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final
from uuid import uuid4

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.stage import get, parse_metrics
from bitnexus.cluster.local.directory import free_ports
from bitnexus.node.system.files.pending_audit import PENDING_AUDIT_FILE
from tools.bench.aging_cost import Cost, measured, settle
from tools.bench.aging_node import (
    DATE_INDEX_METRIC,
    LEDGER_PATH,
    PAYMENT,
    RunningNode,
    Subject,
    configure,
)

SNAPSHOT_AGE: Final = 1_000
"""The number of payments that the snapshot lacks. Each has its own block."""
_STANDBY_PAYMENTS: Final = 10


def from_standby(subject: Subject) -> Cost:
    """Stop a running read replica, and recover it."""
    with _site(subject, "node1", "standby") as settings, ExitStack() as standby:
        data_dir = subject.scratch / "standby"
        replica = standby.enter_context(subject.running(data_dir, **settings, read_replica=True))
        last_id = _pay_and_lose(subject, settings, _STANDBY_PAYMENTS, replica)
        settings["read_replica"] = True
        return _take_over(subject, data_dir, settings, last_id, standby.close)


def from_snapshot(subject: Subject) -> Cost:
    """Recover a copy of the voter's directory that is `SNAPSHOT_AGE` payments old."""
    with _site(subject, "node1") as settings:
        data_dir = subject.copy(subject.scratch / "node1")
        configure(data_dir, **settings)
        last_id = _pay_and_lose(subject, settings, SNAPSHOT_AGE)
        return _take_over(subject, data_dir, settings, last_id, lambda: None)


def from_packed_copy(subject: Subject) -> Cost:
    """Unpack and recover a copy after the ledger has grown by 1%. There is no PostgreSQL."""
    _copy([subject.data_dir, subject.repository], subject.scratch)
    settings = _backup_settings(subject)
    configure(subject.scratch / "node1", **settings)
    file, data_dir = _pack(subject, subject.scratch / "node1"), subject.scratch / "unpacked"
    last_id = _pay_and_lose(subject, settings, max(1, subject.ledger.payments // 100))
    return _take_over(subject, data_dir, settings, last_id, partial(_unpack, file, data_dir))


def pack(subject: Subject) -> Cost:
    """Pack the directory of a stopped node. The result is the packed copy."""
    subject.evict(subject.data_dir)
    with measured() as cost:
        cost.size = _pack(subject, subject.data_dir).stat().st_size
    return cost


def unpack(subject: Subject) -> Cost:
    """Unpack a copy, which is the part of its recovery that grows with the ledger's age."""
    file = _pack(subject, subject.data_dir)
    os.sync()
    subject.evict(subject.scratch)
    with measured() as cost:
        _unpack(file, subject.scratch / "unpacked")
    return cost


def _pack(subject: Subject, data_dir: Path) -> Path:
    file = subject.scratch / "copy.tar.zst"
    _run("tar", "-I", "zstd -T0", "-cf", file, "-C", data_dir, ".")
    _run("sync", file)
    return file


def _unpack(file: Path, data_dir: Path) -> None:
    data_dir.mkdir()
    _run("tar", "--zstd", "-xf", file, "-C", data_dir)
    _run("sync", "-f", data_dir)


def _take_over(
    subject: Subject,
    data_dir: Path,
    settings: dict[str, object],
    last_id: str,
    first_step: Callable[[], None],
) -> Cost:
    """Measure the procedure, which starts with `first_step`. Check that no payment is lost."""
    os.sync()  # otherwise the first fsync would also write the copies
    settle()
    subject.evict(subject.scratch)
    with ExitStack() as stack:
        with measured() as cost:
            first_step()
            for options in ("", "--yes"):
                subject.run(f"node recover --unsafe --defer-audit {options} --data-dir", data_dir)
            node = stack.enter_context(subject.running(data_dir, **settings))
            node.wait_ready()
            node.post("transfers", {"id": str(uuid4()), **PAYMENT})
        get(f"{node.url}{LEDGER_PATH}transfers/{last_id}")  # raises BenchError if it is lost
    return cost


def _pay_and_lose(
    subject: Subject, settings: dict[str, object], count: int, replica: RunningNode | None = None
) -> str:
    """Pay until the copies have `count` more payments, kill the voter, and return the last id."""
    with subject.running(subject.scratch / "node1", **settings) as voter:
        voter.wait_ready()
        for number in range(count):
            voter.post("transfers", {"id": f"site-{number}", **PAYMENT})
        last_index = _applied_index(voter)
        voter.wait_for("backup_index", last_index)
        if "postgres_dsn" in settings:
            voter.wait_for("checkpointed_index", last_index)
        if replica is not None:
            replica.wait_for("applied_index", last_index)
        voter.process.kill()
    return f"site-{count - 1}"


@contextmanager
def _site(subject: Subject, *nodes: str) -> Iterator[dict[str, object]]:
    """Copy the site to the job's directory, run its PostgreSQL, and yield the nodes' settings."""
    site = subject.kept / "site"
    if not site.exists():
        _build_site(subject, site)
    _copy([site / name for name in (*nodes, "repository", "postgres")], subject.scratch)
    with subject.postgres(subject.scratch / "postgres") as dsn:
        yield {"postgres_dsn": dsn, **_backup_settings(subject)}


def _backup_settings(subject: Subject) -> dict[str, object]:
    return {"backup_repository": str(subject.scratch / "repository"), "backup_interval_s": 1}


def _build_site(subject: Subject, site: Path) -> None:
    """Keep a voter, its copies, and a read replica that has finished its audit and indexes."""
    copies = [subject.database_dir, subject.repository]
    building = site.with_suffix(".partial")
    shutil.rmtree(building, ignore_errors=True)
    building.mkdir()
    _copy([subject.data_dir, *copies], building)
    standby = building / "standby"
    with subject.running(building / "node1") as voter:
        voter.wait_ready()
        peer, http = (f"127.0.0.1:{port}" for port in free_ports("127.0.0.1", 2))
        addresses = "--peer", peer, "--http", http, "--join", voter.url
        subject.run("node init --name standby --data-dir", standby, *addresses)
        with subject.running(standby, read_replica=True) as replica:
            subject.run("member add --wait --file", standby / "member.json", "--node", voter.url)
            replica.wait_for(DATE_INDEX_METRIC, subject.ledger.last_index)
            replica.wait_until(lambda: not (standby / PENDING_AUDIT_FILE).exists())
    building.rename(site)


def _applied_index(node: RunningNode) -> int:
    return int(parse_metrics(get(f"{node.url}/metrics"))["applied_index"])


def _copy(directories: list[Path], target: Path) -> None:
    """Copy directories with their owners, because PostgreSQL may run as another user."""
    _run("cp", "-a", *directories, target)


def _run(*command: str | Path) -> None:
    if code := subprocess.call(command):
        raise BenchError(f"`{command[0]}` exited with code {code}")
