"""The clients' writes to raftos, in the form that `cluster.checker.check` verifies."""

import asyncio

from bitnexus.cluster.checker.check import Write, WriteOutcome

DEADLINE_S = 3.0
"""After this time a client gives up, and the outcome is unknown."""


class History:
    """All writes, in the order in which they were sent."""

    def __init__(self, now_us):
        self.writes = []
        self._now_us = now_us

    async def write(self, node, view, *, client=0):
        """Send one new write to a leader, and record its outcome.

        raftos returns no log index, so the index is looked up after the acknowledgement. No text
        contains a newline byte, which would corrupt the raftos log.
        """
        name, value = f"entry {len(self.writes)}", f"by client {client}"
        write = Write(
            client=client,
            invoke_us=self._now_us(),
            user="everybody",
            id=name.encode(),
            content=value.encode(),
        )
        self.writes.append(write)
        try:
            async with asyncio.timeout(DEADLINE_S):
                await node.write(name, value)
        except TimeoutError, ValueError:  # ValueError: its log of term 10 is unreadable
            return write
        write.outcome = WriteOutcome.ACKNOWLEDGED
        write.complete_us = self._now_us()
        write.place = next(((index, 0) for index, each, _ in view.entries() if each == name), None)
        return write
