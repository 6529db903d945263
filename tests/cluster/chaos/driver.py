"""A client that drives a test: it injects faults and waits for their effects, never for a time.

Relies on the harness's own caller and nemesis.
"""

import asyncio
from contextlib import asynccontextmanager
from uuid import UUID

from bitnexus.cluster.chaos.caller import Caller, Offer
from bitnexus.cluster.chaos.history import Outcome
from bitnexus.cluster.chaos.nemesis import Nemesis
from bitnexus.cluster.chaos.scenario import FaultSpec, injection
from bitnexus.cluster.chaos.workloads import ClientGroup

DRIVER = 700_000
"""Its number among the clients."""
TIMEOUT_S = 60.0
LONG_S = 600.0
"""How long a fault lasts that is ended by hand."""
PAUSE_S = 0.05


class Driver:
    """A client that sees to it that something happens, and a nemesis at its side."""

    def __init__(self, context):
        self.context = context
        self.caller = Caller(DRIVER, context.site, context.journal)
        self.nemesis = Nemesis(context)
        self._ids = self._faults = 0

    def offer(self):
        """A new transaction of the driver."""
        self._ids += 1
        return Offer(id=UUID(int=self._ids), user="driver", kind="chaos", payload=self._ids)

    async def record(self, offer, *nodes):
        """Offer it to one of these nodes after the other, until one has recorded it."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                for node in nodes:
                    if (await self.caller.write(node, offer)).outcome is Outcome.OK:
                        return
                await asyncio.sleep(PAUSE_S)

    async def strike(self, kind, target=None, *, for_s=LONG_S):
        """Begin a fault, and return when it is at work: with the task that ends when it does."""
        self._faults += 1
        fault = FaultSpec(kind=kind, at_s=0.0, for_s=for_s, target=target)
        begun = asyncio.get_running_loop().create_future()
        planned = injection(fault, number=self._faults, seed=0, last_s=LONG_S)
        task = self.nemesis.begin(planned, begun=begun)
        await begun
        return task


@asynccontextmanager
async def among_clients(scenario, context):
    """A driver, while clients work as the scenario says; its faults are healed in the end."""
    clients, driver = ClientGroup(scenario, context.site, context.journal), Driver(context)
    clients.start()
    try:
        yield driver
        await driver.nemesis.heal()
    finally:
        await clients.stop()
        await driver.caller.close()
