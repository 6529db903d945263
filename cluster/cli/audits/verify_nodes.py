"""`bitnexus verify --node`: checks the chains that nodes serve over HTTP.

The canonical bytes, hashes, roots and signatures are recomputed from the JSON responses.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final

from bitnexus.cluster.calls import CommandClient, open_client
from bitnexus.cluster.cli.audits.verify_result import VerifyResult
from bitnexus.cluster.offline.audit import check_served_block
from bitnexus.cluster.offline.chain_auditor import AuditFailure, ChainAuditor, Tally, other_cluster
from bitnexus.cluster.output import progress_bar
from bitnexus.node.client.errors import (
    AccessError,
    ClusterMismatchError,
    NotFoundError,
    RejectedError,
)
from bitnexus.node.client.policy.urls import hide_passwords
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind

_AHEAD: Final = 16
"""The number of blocks that are requested concurrently."""
_OTHER_CLUSTER: Final = TYPE_PREFIX + ProblemKind.CLUSTER_MISMATCH


async def verify_nodes(
    urls: Sequence[str], *, cluster_id: bytes | None, timeout_s: float
) -> list[VerifyResult]:
    """Verify the chain that each node serves, and check that the chains agree."""
    verdicts: list[VerifyResult] = []
    hashes: list[bytes] = []
    for url in urls:
        tally, where = Tally(), hide_passwords(url)
        async with open_client([url], timeout_s=timeout_s, cluster_id=cluster_id) as ledger:
            try:
                await _walk_node(ledger, where, ChainAuditor(cluster_id), tally, hashes)
            except ClusterMismatchError as error:
                if cluster_id is None or error.problem.type != _OTHER_CLUSTER:
                    raise
                tally.finding = other_cluster(cluster_id)
        verdicts.append(VerifyResult.of("node", where, tally))
        if tally.finding is not None:
            break
    return verdicts


async def _walk_node(
    ledger: CommandClient, where: str, auditor: ChainAuditor, tally: Tally, hashes: list[bytes]
) -> None:
    """Add a node's blocks to `tally`, up to the first finding. `hashes` is the longest chain."""
    last_index = (await ledger.cluster()).applied_index
    try:
        with progress_bar(f"verify {where}", total=last_index + 1) as move:
            async for served in _served_blocks(ledger, last_index):
                step = check_served_block(auditor, served)
                if step.index == len(hashes):
                    hashes.append(step.block_hash)
                if step.finding is None and (known := hashes[step.index]) != step.block_hash:
                    detail = f"{step.block_hash.hex()} here, but {known.hex()} on another node"
                    tally.finding = AuditFailure(step.index, f"fork: the hash is {detail}")
                else:
                    tally.add(step)
                if tally.finding is not None:
                    return
                move(step.index + 1)
    except AccessError, ClusterMismatchError:
        raise  # these errors are not faults of a block
    except NotFoundError:
        tally.finding = AuditFailure(auditor.next_index, "the node does not serve this block")
    except RejectedError as error:
        detail = f"the node rejected the request for this block: {error}"
        tally.finding = AuditFailure(auditor.next_index, detail)


async def _served_blocks(ledger: CommandClient, last_index: int) -> AsyncIterator[bytes]:
    """Yield the JSON of blocks 0 to `last_index` in order, fetching several concurrently."""
    for first in range(0, last_index + 1, _AHEAD):
        indexes = range(first, min(first + _AHEAD, last_index + 1))
        for served in await asyncio.gather(*map(ledger.served_block, indexes)):
            yield served
