"""Implements `--if-needed`, which skips a change of the cluster if its result already holds.

Only the leader's committed state counts. A follower may lag, and every node lists a membership
change as soon as it has the block, although a new leader may still discard that block.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from bitnexus.cluster.cli.node_options import ClientOptions
from bitnexus.cluster.cli.operations.status import take_snapshot
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.members import POLL_S
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.shapes import Cluster

_SNAPSHOT_TIMEOUT_S: Final = 8.0
"""Limits the delay that a dead member causes, which is a quarter of this time."""


def change_unless[Result](
    is_done: Callable[[Cluster], bool],
    make: Callable[[LedgerClient], Awaitable[Result]],
    nodes: ClientOptions,
) -> Result | Cluster:
    """Return the leader's status if it satisfies `is_done`, and otherwise the result of `make`."""
    if is_done(status := asyncio.run(committed_status(nodes))):
        return status
    try:
        return nodes.call(make)
    except CommandError as error:
        # Another client may have made the same change in the meantime.
        is_refused = error.exit_code in {ExitCode.CHANGE_REFUSED, ExitCode.NOT_FOUND}
        if is_refused and is_done(status := asyncio.run(committed_status(nodes))):
            return status
        raise


async def committed_status(nodes: ClientOptions) -> Cluster:
    """Return a status of the leader once all of its blocks are committed. Raises CommandError."""
    deadline_s = time.monotonic() + nodes.timeout
    first: Cluster | None = None
    while True:
        seen = await take_snapshot(nodes.urls, timeout_s=min(nodes.timeout, _SNAPSHOT_TIMEOUT_S))
        if len(seen.histories) > 1:
            detail = "the cluster has two histories. Run `bitnexus status` to list them"
            raise CommandError(detail, ExitCode.OTHER_CLUSTER)
        latest, cause = seen.best, "no leader responds"
        if latest.leader == latest.node:
            if first is None or first.term != latest.term:
                first = latest
            if latest.commit_index >= first.last_index:
                return first
            cause = f"the leader {latest.node} has not committed block {first.last_index}"
        else:
            seen.check_leader_contact()
        if time.monotonic() >= deadline_s:
            detail = f"cannot check whether the change is needed, because {cause}"
            raise CommandError(f"{detail}. Run `bitnexus status`", ExitCode.UNREACHABLE)
        await asyncio.sleep(POLL_S)
