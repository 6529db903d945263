"""Checks that a request flood causes no election: `python -m tools.bench.siege`.

Many clients send expensive requests to the leader of three local nodes at once: pages of 1,000
rows, unauthenticated calls, and pages that they never read. Meanwhile another client submits single
transactions. Each load prints one line with the number of elections, the worst event-loop stall and
the submit latency. The exit code is 1 if a check fails. Timings are only meaningful on an idle
machine.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ssl
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import httpx
import msgspec

from bitnexus.cluster.bench import generator
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import run_program
from bitnexus.cluster.bench.stage import SUBMIT_PATH, USER, batch_body, parse_metrics
from bitnexus.cluster.errors import ClusterError
from bitnexus.cluster.local.directory import FREE_PORT, Shape, open_directory
from bitnexus.cluster.local.process import Program, SupervisedProcess
from bitnexus.cluster.local.supervisor import node_command
from bitnexus.cluster.new.authority import Authority
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import ALL_RIGHTS
from tools.bench import siege_clients

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

MAX_STALL_MS: Final = 100
MAX_P99_MS: Final = 500
_PAGE: Final = f"{SUBMIT_PATH}/{USER}?limit=1000"
_SUBMITS_PER_S: Final = 50.0
_SUBMITTERS: Final = 16
_GRACE_S: Final = 30.0
_ROWS_OF_A_BLOCK: Final = 20
"""Rows per block. A small number spreads a page over many blocks, as in a multi-user ledger."""
_BLOCKS: Final = 60
_NODES: Final = 3
_REQUEST_TIMEOUT_S: Final = 30.0
"""A node that takes longer to respond is considered hung."""
_START_TIMEOUT_S: Final = 60.0
_STOP_S: Final = 10.0
_POLL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Load:
    name: str
    clients: int
    target: str = _PAGE
    requests: int = 1
    is_read: bool = True
    is_secure: bool = False


LOADS: Final = (
    Load("nobody", 0),
    Load("pages", 20),
    Load("pages", 200),
    Load("pages", 4_000),
    Load("refused", 300, "/api/v1/cluster", requests=50, is_secure=True),
    Load("refused", 1_000, "/api/v1/cluster", requests=50, is_secure=True),
    Load("unread", 800, requests=4, is_read=False),
    Load("unread", 4_000, requests=4, is_read=False),
)
"""The first load is a baseline. The largest loads nearly reach a node's connection limit."""


class Outcome(msgspec.Struct, frozen=True):
    """The leader's metrics and the clients' reports for one load."""

    elections: int
    stall_ms: float
    clients: siege_clients.Report
    submits: generator.Report

    @property
    def faults(self) -> list[str]:
        p99_ms = self.submits.p99_ms
        rules = {
            "the leader changed": self.elections > 0,
            f"event-loop stall above {MAX_STALL_MS} ms": self.stall_ms > MAX_STALL_MS,
            f"submit p99 above {MAX_P99_MS} ms": p99_ms is None or p99_ms > MAX_P99_MS,
            "submits without a receipt": self.submits.accepted == 0
            or self.submits.refused + self.submits.failed + self.submits.unanswered > 0,
        }
        return [rule for rule, is_broken in rules.items() if is_broken]


async def _measure(nodes: Nodes, load: Load, *, seconds: float, sources: int) -> Outcome:
    leader = await nodes.leader()
    url = nodes.urls[leader]
    before = [await nodes.metrics(name) for name in nodes.urls]
    certificate = "" if nodes.certificate is None else str(nodes.certificate)
    asked = siege_clients.LoadSpec(
        url=url + load.target,
        clients=load.clients,
        requests=load.requests,
        seconds=seconds,
        is_read=load.is_read,
        sources=sources,
        certificate=certificate,
    )
    submitted = generator.LoadSpec(
        url=url,
        seconds=seconds,
        connections=_SUBMITTERS,
        rate_per_s=_SUBMITS_PER_S,
        grace_s=_GRACE_S,
        pool_timeout_s=seconds,
        certificate=certificate,
        token=nodes.token,
    )
    clients, submits = await _offer(asked, submitted)
    after = [await nodes.metrics(name) for name in nodes.urls]
    stalls_us = dict(zip(nodes.urls, (one["loop_stall_worst_us"] for one in after), strict=True))
    return Outcome(
        elections=int(max(one["term"] for one in after) - max(one["term"] for one in before)),
        stall_ms=stalls_us[leader] / 1_000,
        clients=clients,
        submits=submits,
    )


async def _offer(
    asked: siege_clients.LoadSpec, submitted: generator.LoadSpec
) -> tuple[siege_clients.Report, generator.Report]:
    """Run the flood and the submits concurrently, starting when all clients are connected."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", siege_clients.__name__, msgspec.json.encode(asked).decode()),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        if not await process.stdout.readline():
            raise BenchError("the clients could not connect")
        process.stdin.write(b"\n")
        submits = await run_program(
            generator.__name__, [msgspec.json.encode(submitted).decode()], generator.Report
        )
        report = await process.stdout.read()
    finally:
        process.stdin.close()
        await process.wait()
    return msgspec.json.decode(report, type=siege_clients.Report), submits


class Nodes:
    """An HTTP(S) client for the nodes of the cluster under test."""

    def __init__(self, urls: Mapping[str, str], *, certificate: Path | None, token: str) -> None:
        """Create a client. Without TLS, `certificate` is None and `token` is empty."""
        self.urls = urls
        self.certificate = certificate
        self.token = token
        self.http = httpx.AsyncClient(
            verify=ssl.create_default_context(cafile=certificate),
            headers={"Authorization": f"Bearer {token}"} if token else {},
            timeout=_REQUEST_TIMEOUT_S,
            trust_env=False,
        )

    async def leader(self) -> str:
        """Wait until all nodes report the same leader, and return its name."""
        try:
            async with asyncio.timeout(_START_TIMEOUT_S):
                while True:
                    with contextlib.suppress(httpx.HTTPError):
                        leaders = {await self._leader_at(url) for url in self.urls.values()}
                        if len(leaders) == 1 and (leader := leaders.pop()):
                            return leader
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise BenchError(f"the nodes agree on no leader after {_START_TIMEOUT_S:g} s") from None

    async def _leader_at(self, url: str) -> str | None:
        response = await self.http.get(f"{url}/api/v1/cluster")
        leader: str | None = response.raise_for_status().json()["leader"]
        return leader

    async def metrics(self, name: str) -> dict[str, float]:
        response = await self.http.get(f"{self.urls[name]}/metrics")
        return parse_metrics(response.raise_for_status().text)

    async def record(self, count: int) -> None:
        url = self.urls[await self.leader()] + SUBMIT_PATH
        headers = {"Content-Type": "application/json"}
        response = await self.http.post(url, content=batch_body(count), headers=headers)
        response.raise_for_status()


@asynccontextmanager
async def nodes_in(directory: Path, *, is_secure: bool) -> AsyncIterator[Nodes]:
    """Run three nodes during the block, which starts once they have elected a leader.

    Raises:
        BenchError, ClusterError, OSError: the nodes could not be started.
    """
    certificate, token = _credentials(directory) if is_secure else (None, "")
    settings: dict[str, object] = {}
    if certificate is not None:
        settings = {
            "tls_certificate": str(certificate),
            "access_file": str(directory / "access.toml"),
        }
    async with AsyncExitStack() as opened:
        cluster = open_directory(directory / "nodes", Shape(nodes=_NODES, http_port=FREE_PORT))
        opened.callback(cluster.close)
        cluster.write_node_files(settings, postgres_dsn=None)
        for member in cluster.members:
            data_dir = cluster.node_dir(member.name)
            program = Program(
                name=member.name,
                command=node_command(data_dir),
                log=data_dir / "node.log",
                restart=False,
            )
            process = SupervisedProcess(program, report=lambda _: None)
            await process.start()
            opened.push_async_callback(process.stop, deadline_s=_STOP_S)
        scheme = "https" if is_secure else "http"
        urls = {member.name: f"{scheme}://{member.http}" for member in cluster.members}
        nodes = Nodes(urls, certificate=certificate, token=token)
        opened.push_async_callback(nodes.http.aclose)
        await nodes.leader()
        yield nodes


def _credentials(directory: Path) -> tuple[Path, str]:
    """Create a PEM file with a loopback certificate and its key, and a token with all rights."""
    authority = Authority.create("bench")
    certificate = directory / "certificate.pem"
    certificate.write_text(authority.certify("bench", "127.0.0.1") + authority.certificate_pem)
    return certificate, add_client(directory / "access.toml", "bench", ALL_RIGHTS)


async def _run(options: argparse.Namespace) -> int:
    loads = [load for load in LOADS if not options.only or load.name in options.only]
    if options.clients:
        loads = [replace(load, clients=options.clients) if load.clients else load for load in loads]
        loads = list(dict.fromkeys(loads))
    has_faults = False
    for load in loads * options.runs:
        try:
            outcome = await measure_alone(load, seconds=options.seconds, sources=options.sources)
        except (BenchError, ClusterError, OSError, httpx.HTTPError) as error:
            line, has_faults = f"-> {error!r}", True
        else:
            line = _line(outcome)
            has_faults |= bool(outcome.faults)
        sys.stdout.write(f"{load.name} {load.clients}: {line}\n")
        sys.stdout.flush()
    return int(has_faults)


async def measure_alone(load: Load, *, seconds: float, sources: int = 1) -> Outcome:
    """Apply a load to a new cluster, so that no work is left over from the previous load.

    Raises:
        BenchError, ClusterError, OSError: the nodes failed to start or stopped responding.
    """
    with tempfile.TemporaryDirectory(prefix="siege-") as directory:
        async with nodes_in(Path(directory), is_secure=load.is_secure) as nodes:
            for _ in range(_BLOCKS):
                await nodes.record(_ROWS_OF_A_BLOCK)
            return await _measure(nodes, load, seconds=seconds, sources=sources)


def _line(outcome: Outcome) -> str:
    submits, clients = outcome.submits, outcome.clients
    responses = ", ".join(
        f"{count} x {status}" for status, count in sorted(clients.responses.items())
    )
    return (
        f"elections {outcome.elections}, stall {outcome.stall_ms:.0f} ms,"
        f" submits p50 {submits.p50_ms or 0:.0f} p99 {submits.p99_ms or 0:.0f} ms"
        f" ({submits.accepted} recorded, {submits.refused} refused, {submits.failed} failed,"
        f" {submits.unanswered} unanswered), clients: {responses or 'read nothing'},"
        f" {clients.closed} closed, slowest {clients.slowest_s:.1f} s"
        f" -> {'; '.join(outcome.faults) or 'good'}"
    )


def _options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    names = list(dict.fromkeys(load.name for load in LOADS))
    parser.add_argument(
        "--only", action="append", choices=names, help="run only this load (repeatable)"
    )
    parser.add_argument("--clients", type=int, help="override the number of clients in each load")
    parser.add_argument("--sources", type=int, default=1, help="number of client source addresses")
    parser.add_argument("--seconds", type=float, default=8.0, help="duration of each load")
    parser.add_argument("--runs", type=int, default=1, help="number of runs of each load")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(asyncio.run(_run(_options(sys.argv[1:]))))
