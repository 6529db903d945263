"""Runs one release on a copy of an old ledger, for the jobs in `aging_jobs.py`."""

import asyncio
import json
import math
import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec
import psycopg

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.stage import get, parse_metrics, post
from bitnexus.cluster.local.postgres import EmbeddedPostgres
from bitnexus.cluster.local.process import last_lines
from bitnexus.node.config import NODE_FILE, NodeConfig, dump_toml, load_config
from bitnexus.storage.postgres.checkpoint import prepare
from tools.bench.aging_cost import settle
from tools.bench.old_ledger import SUMMARY_FILE, OldLedger

LEDGER_PATH: Final = "/api/v1/ledger/"
PAYMENT: Final = {"from": "customers:0500", "to": "merchants:50", "amount": "1", "currency": "EUR"}
DATE_INDEX_METRIC: Final = "date_indexed_index"
_WAIT_S: Final = 7_200
_SAVE_S: Final = 3
"""The time after which an idle node has saved its indexes."""


@dataclass(frozen=True)
class RunningNode:
    """A node process, which may still be starting. Its methods raise BenchError."""

    process: subprocess.Popen[bytes]
    url: str
    log: Path

    def wait_ready(self) -> None:
        """Wait until the node serves a linearizable read."""
        self.wait_until(lambda: get(f"{self.url}/readyz") and get(f"{self.url}{LEDGER_PATH}head"))

    def wait_for(self, metric: str, index: int) -> None:
        """Wait until a metric reaches a block index, unless the release lacks that metric."""
        self.wait_ready()
        self.wait_until(
            lambda: parse_metrics(get(f"{self.url}/metrics")).get(metric, math.inf) >= index
        )

    def post(self, path: str, body: object) -> None:
        """Send a write, and wait until it is committed."""
        post(self.url + LEDGER_PATH + path, json.dumps(body).encode())

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Poll a condition, which may raise OSError or BenchError, until it is true."""
        started = time.monotonic()
        while self.process.poll() is None and (waited_s := time.monotonic() - started) < _WAIT_S:
            with suppress(OSError, BenchError):
                if condition():
                    return
            time.sleep(min(1, 0.02 + waited_s / 100))  # each poll costs the node CPU time
        raise BenchError(f"the node exited or made no progress: {last_lines(self.log, 1)}")


@dataclass
class Subject:
    """One release with one ledger. Its methods raise BenchError and OSError."""

    python: str
    source: Path
    """The directory that `old_ledger.build` wrote. No node runs in it."""
    kept: Path
    """The directory for this release's node, backup and database, which later runs reuse."""
    scratch: Path
    """The directory for the files of one job."""
    is_cold: bool

    @cached_property
    def ledger(self) -> OldLedger:
        """The ledger's summary."""
        return msgspec.json.decode((self.source / SUMMARY_FILE).read_bytes(), type=OldLedger)

    @cached_property
    def data_dir(self) -> Path:
        """A node with complete indexes."""
        path = self.kept / "node1"
        if not path.exists():
            self.kept.mkdir(exist_ok=True)
            self.copy(self.source / "node1").rename(path)
        with self.running(path) as node:
            node.wait_for(DATE_INDEX_METRIC, self.ledger.last_index)
            time.sleep(_SAVE_S)
        return path

    @cached_property
    def repository(self) -> Path:
        """A backup of `data_dir`."""
        path = self.kept / "repository"
        self.run("backup", "--data-dir", self.data_dir, "--repository", path)
        return path

    def copy(self, data_dir: Path, *omitted: str) -> Path:
        """Copy a node's data directory for one job."""
        ignore = shutil.ignore_patterns(*omitted)
        return shutil.copytree(data_dir, self.scratch / "copy", ignore=ignore)

    def run(self, command: str, *arguments: object) -> None:
        """Run a `bitnexus` command."""
        words = [*shlex.split(command), *map(str, arguments)]
        done = subprocess.run(
            [self.python, "-P", "-m", "bitnexus.cluster", *words],
            cwd=self.scratch,
            env={name: one for name, one in os.environ.items() if not name.startswith("BITNEXUS_")},
            capture_output=True,
            check=False,
        )
        if done.returncode:
            detail = " ".join((done.stderr or done.stdout).decode().split())[-300:]
            raise BenchError(f"`{words[0]}` exited with code {done.returncode}: {detail}")

    @contextmanager
    def running(self, data_dir: Path, **settings: object) -> Iterator[RunningNode]:
        """Run a node with these settings inside the `with` block."""
        config, log = configure(data_dir, **settings), self.scratch / f"{data_dir.name}.log"
        self.evict(data_dir)
        command = self.python, "-P", "-m", "bitnexus.node", "--data-dir", data_dir
        with log.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
            try:
                yield RunningNode(process, f"http://127.0.0.1:{config.http_port}", log)
            finally:
                process.terminate()

    @contextmanager
    def restarted(self) -> Iterator[str]:
        """Start the node in `data_dir`, and yield its URL when it is ready and idle."""
        with self.running(self.data_dir) as node:
            node.wait_ready()
            settle()
            yield node.url

    @contextmanager
    def database(self) -> Iterator[psycopg.Connection]:
        """Restart the PostgreSQL copy, and connect to it."""
        with self.postgres(self.database_dir) as dsn, psycopg.connect(dsn) as connection:
            yield connection

    @cached_property
    def database_dir(self) -> Path:
        """The files of a PostgreSQL with a copy of `data_dir`."""
        data_dir, path = self.data_dir, self.kept / "postgres"
        with self.postgres(path) as dsn, psycopg.connect(dsn, autocommit=True) as connection:
            with self.running(data_dir, postgres_dsn=dsn) as node:
                node.wait_for("checkpointed_index", self.ledger.last_index)
            asyncio.run(prepare(dsn, role=None, search_indexes=True))
            connection.execute("VACUUM ANALYZE")
        return path

    @contextmanager
    def postgres(self, path: Path) -> Iterator[str]:
        """Run PostgreSQL inside the `with` block, and yield its DSN."""
        self.evict(path)
        with asyncio.Runner() as runner:
            server = EmbeddedPostgres(path, stop_timeout_s=_WAIT_S)
            try:
                yield runner.run(server.start())
            finally:
                runner.run(server.stop())

    def evict(self, directory: Path) -> None:
        """If the run is cold, remove a directory's files from the page cache."""
        if self.is_cold:
            evict(directory)


def evict(directory: Path) -> None:
    """Remove a directory's files from the page cache, except for mapped pages."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def configure(data_dir: Path, **settings: object) -> NodeConfig:
    """Replace a node's settings, except for its name and port. Return its old configuration."""
    config = load_config(data_dir)
    settings |= {"name": config.name, "http_port": config.http_port}
    (data_dir / NODE_FILE).write_text(dump_toml(settings), encoding="utf-8")
    return config
