"""Runs a checkpointer in child processes that kill themselves at chosen points.

The argument is a connection string. For each input line `BOUNDARY`, a forked child copies one block
per SQL transaction until it finishes, or until it sends itself SIGKILL before the exchange with
that number, counted from 0. Killing it after an exchange would look the same to the server.

The program prints `copied N` when a block is confirmed and `end STATUS` when a child exits.
"""

import asyncio
import os
import signal
import sys
from random import Random

import psycopg

from bitnexus.node.runtime.copies import checkpointer as module
from bitnexus.node.runtime.copies.checkpointer import Checkpointer
from tests.postgres_fixture import Chain

BLOCKS = 2


class Copied(Exception):  # noqa: N818 - signals completion
    """Everything is in the database."""


class ReportingCheckpointer(Checkpointer):
    """A checkpointer that prints its progress after each confirmed batch."""

    def _note_copied(self, blocks):
        super()._note_copied(blocks)
        os.write(1, f"copied {self.checkpointed_index}\n".encode())
        if self.lag == 0:
            raise Copied


def make_chain():
    """Return a chain that is identical in every process."""
    chain = Chain()
    chain.grow(blocks=BLOCKS)
    return chain


def dying_at(kill_at, wait):
    """Wrap `wait` so that the process kills itself before exchange number `kill_at`."""
    count = 0

    async def bounded(*given, **named):
        nonlocal count
        if count == kill_at:
            os.kill(os.getpid(), signal.SIGKILL)
        count += 1
        return await wait(*given, **named)

    return bounded


async def run(dsn):
    """Copy everything."""
    chain = make_chain()
    checkpointer = ReportingCheckpointer(
        dsn, chain, cluster_id=chain.cluster_id, random=Random(1), sleep=lambda _: asyncio.sleep(0)
    )
    try:
        await checkpointer.run()
    except Copied:
        return


def main(dsn):
    """Fork a child for each line."""
    for line in sys.stdin:
        child = os.fork()
        if child == 0:
            module.BATCH_BYTES = 1
            connection = psycopg.AsyncConnection
            connection.wait = dying_at(int(line), connection.wait)
            asyncio.run(run(dsn))
            os._exit(0)
        _, status = os.waitpid(child, 0)
        os.write(1, f"end {status}\n".encode())


if __name__ == "__main__":
    main(sys.argv[1])
