"""Benchmarks Erlang's Mnesia with three nodes that keep a table in memory and on disk.

The clients are Erlang processes on the first node (`mnesia_node.erl`), as in typical use. A write
completes when all three nodes have committed it (`sync_transaction`) and synced it (`sync_log`).
Each node has its own address, so `epmd` is not needed. Scheduler busy-waiting is disabled because
it would starve the other nodes on a small machine.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import shutil
import subprocess
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.figures import BenchError, Workload
from bitnexus.cluster.bench.processes import output_of
from bitnexus.cluster.bench.timings import Timings
from bitnexus.cluster.local.directory import free_ports
from tools.bench.node import Node
from tools.bench.store import CONTENT, HOST, Store

SOURCE: Final = Path(__file__).with_name("mnesia_node.erl")
NODES: Final = ("n1@127.0.0.1", "n2@127.0.0.2", "n3@127.0.0.3")
READS: Final = {Workload.READ_64: "transaction", Workload.LOCAL_READ_64: "dirty"}
_WRITES: Final = (Workload.SEQUENTIAL, Workload.SINGLE_64, Workload.SINGLE_256)
_WITHIN: Final = "clients within the first node"
_VERSION: Final = (
    'application:load(mnesia), io:format("~p", [application:get_key(mnesia, vsn)]), halt().'
)
_LOG_TO_STDERR: Final = "[{handler, default, logger_std_h, #{config => #{type => standard_error}}}]"
_START_TIMEOUT_S: Final = 30.0


class Mnesia(Store):
    name = "Mnesia, sync_transaction and sync_log"
    install = "install Debian's packages erlang-base and erlang-mnesia"
    acknowledgement = "on the disks of all three nodes, fsynced"
    workloads = (*_WRITES, Workload.BATCHED, *READS)
    notes = {  # noqa: RUF012 - declared ClassVar in the base class
        **dict.fromkeys(_WRITES, _WITHIN),
        Workload.BATCHED: f"{_WITHIN}; 1,000 writes, the table locked at once",
        **dict.fromkeys(READS, f"{_WITHIN}, on a table in memory"),
    }
    throughput_only = frozenset(READS)
    leader = NODES[0]

    def __init__(self, directory: Path, *, is_tuned: bool = False) -> None:
        super().__init__(directory, is_tuned=is_tuned)
        self.servers: dict[str, Node] = {}

    @staticmethod
    def version() -> str | None:
        erl = shutil.which("erl")
        if erl is None:
            return None
        command = [erl, "-noinput", "-eval", _VERSION]
        output = subprocess.run(command, capture_output=True, text=True, check=False)
        found = re.search(r'"(.+)"', output.stdout)
        return found[1] if found else None

    async def start(self) -> None:
        await output_of("erlc", "-o", str(self.directory), str(SOURCE))
        (port,) = free_ports(HOST, 1)
        cookie = secrets.token_hex(16)
        for name in NODES:
            command = self._command(name, port, cookie)
            self.servers[name] = await Node.start(command, log=self.directory / f"{name}.log")
        async with asyncio.timeout(_START_TIMEOUT_S):
            for server in self.servers.values():
                await server.ask("ping")
            await self._ask("make", *NODES)

    def _command(self, name: str, port: int, cookie: str) -> list[str]:
        address = name.partition("@")[2].replace(".", ",")
        return [
            *("erl", "-noshell", "-name", name, "-setcookie", cookie),
            *("-start_epmd", "false", "-erl_epmd_port", str(port)),
            *("-kernel", "inet_dist_use_interface", f"{{{address}}}", "logger", _LOG_TO_STDERR),
            *("+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"),
            # With the default of 1,000, Mnesia would dump its log continuously.
            *("-mnesia", "dir", f'"{self.directory / name}"', "dump_log_write_threshold", "50000"),
            *("-pa", str(self.directory), "-s", "mnesia_node", "main", "-extra", CONTENT),
        ]

    async def _ask(self, *words: object) -> list[int]:
        """Run a command on the first node and return the resulting numbers. Raises BenchError."""
        response = await self.servers[self.leader].ask(" ".join(map(str, words)))
        try:
            return [int(number) for number in response.split()]
        except ValueError:
            raise BenchError(f"unexpected response from Mnesia: {response[:200]}") from None

    async def load(self, workload: Workload, clients: int, seconds: int) -> Timings:
        """Run a read or write load from processes on the first node."""
        if workload in READS:
            numbers = await self._ask("read", READS[workload], clients, seconds)
        else:
            batch = self.batch if workload is Workload.BATCHED else 1
            numbers = await self._ask("write", clients, seconds, batch)
        count, elapsed_us, p50_us, p99_us = numbers
        return Timings(count, 1_000_000 * count / elapsed_us, p50_us / 1_000, p99_us / 1_000)

    async def fill(self, transactions: int) -> str:
        await self._ask("fill", transactions, self.batch)
        return f"after {transactions:,} transactions, all of them in memory"

    async def end(self) -> None:
        for server in self.servers.values():
            await server.kill()
