"""A test client that injects faults and waits for their effects instead of sleeping."""

import asyncio
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import UUID

from bitnexus.cluster.chaos.clients.caller import Caller, Offer
from bitnexus.cluster.chaos.faults.nemesis import Nemesis
from bitnexus.cluster.chaos.history import Outcome
from bitnexus.cluster.chaos.scenario import FaultSpec, injection
from bitnexus.cluster.chaos.workloads.workloads import ClientGroup

DRIVER = 700_000
"""The driver's client number."""
TIMEOUT_S = 60.0
LONG_S = 600.0
"""The duration of a fault that the test ends explicitly."""
PAUSE_S = 0.05


def defective_command(defect, data_dir, world):
    return (
        *(sys.executable, str(Path(__file__).with_name("defective_node.py")), defect),
        *("--world", str(world), "--data-dir", str(data_dir)),
    )


class Driver:
    """A client with its own nemesis."""

    def __init__(self, context):
        self.context = context
        self.caller = Caller(DRIVER, context.site, context.journal)
        self.nemesis = Nemesis(context)
        self._ids = self._faults = 0

    def offer(self):
        """Returns a new transaction."""
        self._ids += 1
        return Offer(id=UUID(int=self._ids), user="driver", kind="chaos", payload=self._ids)

    async def record(self, offer, *nodes):
        """Sends the transaction to each of `nodes` in turn until it is recorded."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                for node in nodes:
                    if (await self.caller.write(node, offer)).outcome is Outcome.OK:
                        return
                await asyncio.sleep(PAUSE_S)

    async def strike(self, kind, target=None, *, for_s=LONG_S, seed=0):
        """Starts a fault and waits until it is active. Returns the task that runs the fault."""
        self._faults += 1
        fault = FaultSpec(kind=kind, at_s=0.0, for_s=for_s, target=target)
        begun = asyncio.get_running_loop().create_future()
        planned = injection(fault, number=self._faults, seed=seed, last_s=LONG_S)
        task = self.nemesis.begin(planned, begun=begun)
        await begun
        return task


@asynccontextmanager
async def among_clients(scenario, context):
    """Yields a driver while the scenario's clients run, and heals its faults afterwards."""
    clients, driver = ClientGroup(scenario, context.site, context.journal), Driver(context)
    clients.start()
    try:
        yield driver
        await driver.nemesis.heal()
    finally:
        await clients.stop()
        await driver.caller.close()
