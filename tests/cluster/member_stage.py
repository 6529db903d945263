"""Load, probes and a forced recovery for tests that change an `InProcessCluster`'s members."""

import asyncio
import uuid
from dataclasses import dataclass, field

from bitnexus.node.protocol.outcomes import NodeFailedError, NodeReceipt, RefusedError
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.support.in_process_cluster import TIMEOUT_S, InProcessCluster


def has_removed_alarm(node):
    """Return whether the node raises the REMOVED alarm."""
    return any(alarm.startswith("REMOVED: ") for alarm in node.status().alarms)


def key_of(node):
    return node._parts.core.raft.member


@dataclass
class Load:
    """Records transactions continuously at the running nodes, and retries each until it commits."""

    cluster: InProcessCluster
    workers: int = 4
    receipts: dict[bytes, NodeReceipt] = field(default_factory=dict)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)
    _stopped: bool = False

    async def _work(self, number):
        while not self._stopped:
            await self.record(number)

    async def record(self, number=0):
        """Record one transaction, retrying after failures."""
        wanted = uuid.uuid4()
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                nodes = list(self.cluster.nodes.values())
                node = nodes[(len(self.receipts) + number) % len(nodes)]
                try:
                    receipt = await node.record_transaction(
                        user_id=f"user{number}",
                        kind="note",
                        payload=number,
                        transaction_id=wanted,
                        timeout_s=2.0,
                    )
                except RefusedError, NodeFailedError:
                    await asyncio.sleep(0)  # a node that has stopped refuses at once
                    continue
                self.receipts[wanted.bytes] = receipt
                return

    async def __aenter__(self):
        self._tasks = [asyncio.create_task(self._work(n)) for n in range(self.workers)]
        return self

    async def __aexit__(self, kind, error, trace):
        """Stop after the transactions in flight are recorded."""
        self._stopped = True
        if error is not None:
            for task in self._tasks:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=error is not None)


def recover(cluster, name):
    """Run a forced recovery on a stopped node."""
    folder = cluster.configs[name].data_dir
    (folder / "node.toml").write_text(f'name = "{name}"\nhttp_port = {free_ports(1)[0]}\n')
    result = run("node", "recover", "--unsafe", "--yes", "--data-dir", folder)
    assert (0, "") == (result.code, result.stderr)
