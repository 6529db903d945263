"""What clients asked of raftos and heard, in the form that `cluster.checker.check` judges.

Relies on the checker's own types; `History` is the same in virtual and in real time.
"""

import asyncio

from bitnexus.cluster.checker.check import Write, WriteOutcome

DEADLINE_S = 3.0
"""After this a client gives up and does not know."""


class History:
    """Everything that was written, in the order in which it was offered."""

    def __init__(self, now_us):
        self.writes = []
        self._now_us = now_us

    async def write(self, node, view, *, client=0):
        """Offer something new to a node that leads, once, and keep what became of it.

        raftos tells no place, so it is looked up where raftos acknowledges. No text holds the byte
        of a newline, which its log would not survive.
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
        except (TimeoutError, ValueError):  # ValueError: it cannot read its own log, of term 10
            return write
        write.outcome = WriteOutcome.ACKNOWLEDGED
        write.complete_us = self._now_us()
        write.place = next(((index, 0) for index, each, _ in view.entries() if each == name), None)
        return write
