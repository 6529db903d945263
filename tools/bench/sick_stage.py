"""The clusters, faults and client processes of `tools.bench.sick`."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus import ChangeRefusedError, LedgerClient
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.stage import wait_until
from bitnexus.cluster.chaos import world
from bitnexus.cluster.chaos.fault_context import both_ways
from bitnexus.cluster.chaos.sites.proxy import Condition
from bitnexus.cluster.chaos.sites.site import Site, SiteOptions
from bitnexus.cluster.local.process import send_signal

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence

    from bitnexus.cluster.chaos.sites.proxy import Proxy
    from bitnexus.cluster.chaos.sites.site import SiteNode
    from bitnexus.consensus.membership.members import Member

NAMES: Final = ("node1", "node2", "node3")
_START_S: Final = 120
_LAUNCHER: Final = f"""
import runpy, signal, time
signal.signal(signal.SIGRTMIN, lambda *_: time.sleep(0.7))
signal.signal(signal.SIGRTMIN + 1, lambda *_: time.sleep(3))
raise SystemExit(runpy.run_path({world.__file__!r})["main"](wraps_children=False))
"""
"""Runs a node of any release with this release's fake disk. Two signals stall its event loop."""


class Calls(NamedTuple):
    """The calls of one kind of client in one period."""

    per_s: float
    failed: int
    longest_gap_s: float


class Clients:
    """One process for each kind of client."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._directory = temporary_directory(stack)
        self._processes: dict[str, asyncio.subprocess.Process] = {}

    async def start(self, commands: Mapping[str, Sequence[str]], urls: Sequence[str]) -> None:
        """Start the processes, and wait for the first successful call of each."""
        for kind, command in commands.items():
            with (self._directory / kind).open("wb") as output:
                process = await asyncio.create_subprocess_exec(*command, *urls, stdout=output)
            self._stack.push_async_callback(_end, process)
            self._processes[kind] = process

        async def are_calling() -> bool:
            return all(self._calls(kind, 0, time.time()).per_s for kind in commands)

        await wait_until(are_calling, what="the first calls", timeout_s=_START_S, poll_s=0.2)

    async def measure(self, seconds: float, *, after_s: float = 0) -> dict[str, Calls]:
        """Wait for `after_s`, and return the calls that end in the following `seconds`."""
        start_s = time.time() + after_s
        await asyncio.sleep(after_s + seconds)
        return {kind: self._calls(kind, start_s, start_s + seconds) for kind in self._processes}

    def _calls(self, kind: str, start_s: float, end_s: float) -> Calls:
        if (code := self._processes[kind].returncode) is not None:
            raise BenchError(f"the client process for {kind} exited with code {code}")
        lines = map(str.split, (self._directory / kind).read_text().split("\n")[:-1])
        calls = [(float(at), outcome) for at, outcome in lines if start_s <= float(at) < end_s]
        done = [at_s for at_s, outcome in calls if outcome == "ok"]
        gap_s = max(later - earlier for earlier, later in pairwise([start_s, *done, end_s]))
        return Calls(len(done) / (end_s - start_s), len(calls) - len(done), gap_s)


class _DirectSite(Site):
    """A cluster without proxies, which would take processor time from the nodes."""

    def _peer_bind(self, member: Member) -> str:
        return member.peer

    def _peer_proxies(self, _node: SiteNode) -> tuple[Proxy, ...]:
        return ()

    def _client_proxies(self, _node: SiteNode) -> tuple[Proxy, ...]:
        return ()


async def start_cluster(
    stack: AsyncExitStack, pythons: Sequence[str], *, has_proxies: bool = False
) -> Site:
    """Start three nodes with these interpreters and two accounts. node1 leads."""

    def command(data_dir: Path, file: Path) -> Sequence[str]:
        python = pythons[NAMES.index(data_dir.name)]
        return (python, "-P", "-c", _LAUNCHER, "--world", str(file), "--data-dir", str(data_dir))

    options = SiteOptions(data_dir=temporary_directory(stack), postgres=False, command=command)
    site = (Site if has_proxies else _DirectSite)(options, report=lambda _: None)
    await site.start()
    stack.push_async_callback(site.stop)
    async with _administrator(site) as ledger:
        await ledger.open_account("bank", currency="EUR", floor=None)
        await ledger.open_account("shop", currency="EUR")

        async def is_leading() -> bool:
            if (await ledger.cluster()).leader == NAMES[0]:
                return True
            with suppress(ChangeRefusedError):  # the node may still be catching up
                await ledger.transfer_leadership(NAMES[0])
            return False

        await wait_until(is_leading, what="node1 to lead", timeout_s=_START_S, poll_s=0.2)
    return site


async def term_of(site: Site) -> int:
    async with _administrator(site) as ledger:
        return (await ledger.cluster()).term


async def inject(fault: str, site: Site, name: str) -> None:
    """Apply a fault to one node. A periodic fault continues until it is cancelled."""
    pid, fakes = site.pid(name), site.nodes[name].world
    assert fakes is not None
    match fault:
        case "sync-50" | "sync-400":
            fakes.delay_syncs(int(fault.removeprefix("sync-")) / 1_000)
        case "throttled" | "frozen":
            await suspend(fault, pid)
        case "distant":
            site.links.put(0, both_ways([name], NAMES), Condition(delay_s=0.04))
        case "one-stall":
            _stall(pid, 1)
        case "stalls":
            while True:
                _stall(pid, 0)
                await asyncio.sleep(1)
        case "crash":
            site.kill([name])


async def suspend(fault: str, pid: int | None) -> None:
    """Stop a process group until cancelled: entirely, or for 90 ms of every 100 ms."""
    while True:
        send_signal(pid, signal.SIGSTOP, to_group=True)
        try:
            await asyncio.sleep(0.09 if fault == "throttled" else 86_400)
        finally:
            send_signal(pid, signal.SIGCONT, to_group=True)
        await asyncio.sleep(0.01)


@asynccontextmanager
async def running(*faults: Coroutine[None, None, None]) -> AsyncIterator[None]:
    """Run the faults during the block."""
    async with asyncio.TaskGroup() as group:
        tasks = list(map(group.create_task, faults))
        yield
        for task in tasks:
            task.cancel()


def temporary_directory(stack: AsyncExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bitnexus-sick-")))


def _administrator(site: Site) -> LedgerClient:
    return LedgerClient([node.url for node in site.nodes.values()], timeout_s=_START_S)


def _stall(pid: int | None, number: int) -> None:
    assert pid is not None
    os.kill(pid, signal.SIGRTMIN + number)


async def _end(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
    await process.wait()
