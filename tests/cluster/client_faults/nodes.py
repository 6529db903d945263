"""Three real nodes with TLS and tokens, and a direct client that reads their chain."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from itertools import count

from bitnexus import LedgerClient
from bitnexus.cluster.bench.secure_loads import write_certificates
from bitnexus.cluster.local.directory import FREE_PORT, Shape, open_directory
from bitnexus.cluster.local.process import Program, SupervisedProcess
from bitnexus.cluster.local.supervisor import node_command
from bitnexus.node.config import split_address
from bitnexus.node.keys.access import add_client
from bitnexus.node.protocol.rights import Right

ACCOUNTS = [f"shop:{side}{number}" for side in "ab" for number in range(4)]
PATIENCE_S = 60


class Nodes:
    """The cluster. `token` covers `shop:*`, and `narrow_token` covers only `shop:a*`."""

    def __init__(self, base):
        self.ca_file, self.key_pair = write_certificates(base, "127.0.0.1")
        access, paying = base / "access.toml", frozenset({Right.READ, Right.PAY, Right.RECORD})
        self.token = add_client(access, "shop", paying, ["shop:*"])
        self.narrow_token = add_client(access, "narrow", paying, ["shop:a*"])
        managing = paying | {Right.MANAGE, Right.FORCE}
        operator = add_client(access, "operator", managing, all_accounts=True)
        self.operator_token = operator
        directory = open_directory(base / "data", Shape(nodes=3, http_port=FREE_PORT))
        settings = {"access_file": str(access), "tls_certificate": str(self.key_pair)}
        directory.write_node_files(settings | {"initial_chain_format": 5}, postgres_dsn=None)
        directory.close()
        self.ports = [split_address(member.http)[1] for member in directory.members]
        self.numbers = count()
        """The source of ids and references that this chain has not seen."""
        self.processes = {}
        for name in (member.name for member in directory.members):
            command, log = node_command(directory.node_dir(name)), base / f"{name}.log"
            program = Program(name=name, command=command, log=log, restart=False)
            self.processes[name] = SupervisedProcess(program, report=lambda _: None)
        self._options = {"token": operator, "ca_file": str(self.ca_file), "timeout_s": PATIENCE_S}
        self.ledger = self._client(self.ports)

    async def status(self):
        """Return the cluster's status once it has a leader."""
        async with asyncio.timeout(PATIENCE_S):
            while (status := await self.ledger.cluster()).leader is None:
                await self.ledger.accounts_page(limit=1)  # a linearizable read waits for a leader
        return status

    async def kill_leader(self):
        """Kill the leader, and restart it once the other nodes have elected a successor."""
        process = self.processes[(await self.status()).leader]
        await process.kill()
        await self.ledger.accounts_page(limit=1)
        await process.start()
        await self.wait_for_all()

    @contextmanager
    def frozen_except(self, port):
        pairs = zip(self.ports, self.processes.values(), strict=True)
        pids = [process.pid for own, process in pairs if own != port]
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    async def wait_for_all(self):
        for port in self.ports:
            async with self._client([port]) as ledger:
                await ledger.accounts_page(limit=1)

    async def open_accounts(self):
        async with self.ledger.atomic() as group:
            for name in "bank", "outside":
                group.open_account(name, currency="EUR", floor=None)
            for name in ACCOUNTS:
                group.open_account(name, currency="EUR")
                group.transfer("bank", name, "500.00", "EUR")

    def _client(self, ports):
        return LedgerClient([f"https://127.0.0.1:{port}" for port in ports], **self._options)


@asynccontextmanager
async def running_nodes(base):
    nodes = Nodes(base)
    async with AsyncExitStack() as stack:
        for process in nodes.processes.values():
            await process.start()
            stack.push_async_callback(process.stop, deadline_s=0)
        await stack.enter_async_context(nodes.ledger)
        await nodes.wait_for_all()
        await nodes.open_accounts()
        yield nodes
