"""Benchmarks raftos 0.2.6, a Python Raft implementation over UDP from 2017.

Three processes run the adapter from `tests/control/`, which patches raftos for current Python
without changing its protocol. raftos never syncs its files and forgets votes, so it can lose
acknowledged writes (`tests/control/test_raftos_simulated.py`). Only sequential writes are measured
because it loses concurrent writes.
"""

from __future__ import annotations

import asyncio
import json
import sys
from importlib.util import find_spec
from itertools import count, cycle
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bitnexus.cluster.bench.figures import BenchError, Workload
from bitnexus.cluster.bench.stage import transaction, wait_until
from bitnexus.cluster.bench.timings import keep_calling
from bitnexus.cluster.local.directory import free_ports
from tools.bench.node import Node
from tools.bench.store import HOST, Store

if TYPE_CHECKING:
    from bitnexus.cluster.bench.timings import Timings

ADAPTER: Final = Path(__file__).resolve().parents[2] / "tests" / "control" / "raftos_adapter.py"
_NODES: Final = 3
_ATTEMPT_EVERY_S: Final = 0.01
_RESPONSE_TIMEOUT_S: Final = 15.0


class Raftos(Store):
    name = "raftos"
    install = "`./tools/dev test` installs it from requirements-control.lock"
    acknowledgement = (
        "in the page cache of a majority of three nodes, never fsynced, and may be lost: "
        "nodes forget their votes"
    )
    is_durable = False
    workloads = (Workload.SEQUENTIAL,)
    failovers = (Workload.FAILOVER,)
    notes = {  # noqa: RUF012 - declared ClassVar in the base class
        Workload.FAILOVER: "heartbeat 150 ms instead of its 300"
    }

    def __init__(self, directory: Path, *, is_tuned: bool = False) -> None:
        super().__init__(directory, is_tuned=is_tuned)
        self.servers: dict[str, Node] = {}
        self._names = (f"t{number}" for number in count(1))

    @staticmethod
    def version() -> str | None:
        return "0.2.6, patched to run" if find_spec("raftos") and find_spec("msgpack") else None

    async def start(self) -> None:
        addresses = [f"{HOST}:{port}" for port in free_ports(HOST, _NODES)]
        for number, address in enumerate(addresses, 1):
            data = self.directory / f"node{number}"
            command = [sys.executable, str(ADAPTER), address, "--log-path", str(data)]
            self.servers[address] = await Node.start(
                [*command, "--cluster", *addresses], log=data.with_suffix(".log")
            )
        await wait_until(self._is_led, what="all three nodes to follow one leader")

    async def _is_led(self) -> bool:
        responses = [await self._ask(address, do="leader") for address in self.servers]
        leaders = {response["leader"] for response in responses}
        self.leader = leaders.pop()
        return not leaders and self.leader in self.servers

    async def _ask(self, address: str, **command: object) -> dict[str, Any]:
        response: dict[str, Any] = json.loads(await self.servers[address].ask(json.dumps(command)))
        return response

    async def load(self, workload: Workload, clients: int, seconds: int) -> Timings:
        assert (workload, clients) == (Workload.SEQUENTIAL, 1), "raftos loses concurrent writes"

        async def write() -> None:
            if not await self._write(self.leader):
                raise BenchError("the leader was deposed in the middle of a load")

        async with asyncio.timeout(seconds + _RESPONSE_TIMEOUT_S):
            return await keep_calling([write], seconds)

    async def _write(self, address: str) -> bool:
        """Write a transaction through a node. Return False if the node is not the leader."""
        name = next(self._names)
        response = await self._ask(address, do="update", name=name, values=transaction())
        return "updated" in response

    async def fill(self, transactions: int) -> str:
        """Write nothing, because filling raftos would take hours."""
        del transactions
        return "empty"

    async def fail_over(self) -> None:
        """Kill the leader, then try the survivors in rotation until one accepts a write.

        If the new leader is deposed during the write, the cluster never commits again.
        """
        await self.servers.pop(self.leader).kill()
        survivors = cycle(self.servers)
        while not await self._write(next(survivors)):  # noqa: ASYNC110 - another process
            await asyncio.sleep(_ATTEMPT_EVERY_S)

    async def end(self) -> None:
        for server in self.servers.values():
            await server.kill()
