"""`bitnexus verify --node`: checks the chains that nodes serve over HTTP.

The canonical bytes, hashes, roots and signatures are recomputed from the JSON responses.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from bitnexus.cluster.calls import open_client
from bitnexus.cluster.cli.audits.verify_result import VerifyResult
from bitnexus.cluster.offline.audit import AuditFailure, ChainAuditor, check_served_block
from bitnexus.cluster.output import progress_bar
from bitnexus.consensus.membership.members import Genesis
from bitnexus.node.client.errors import AccessError, NotFoundError, RejectedError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.client.policy.urls import hide_passwords
from bitnexus.node.protocol.shapes import BlockDetail

_AHEAD: Final = 16
"""The number of blocks that are requested concurrently."""


async def verify_nodes(
    urls: Sequence[str], *, genesis: Genesis | None, timeout_s: float
) -> list[VerifyResult]:
    """Verify the chain that each node serves, and check that the chains agree."""
    verdicts: list[VerifyResult] = []
    longest: list[str] = []
    for url in urls:
        auditor = ChainAuditor(genesis)
        hashes: list[str] = []
        async with open_client([url], timeout_s=timeout_s) as ledger:
            last_index = (await ledger.cluster()).applied_index
            with progress_bar(f"verify {hide_passwords(url)}", total=last_index + 1) as move:
                finding = await _walk_node(ledger, last_index, auditor, hashes, longest, move)
        own = 1 + len(auditor.changes) + auditor.token_records.total()
        verdicts.append(
            VerifyResult(
                subject="node",
                where=hide_passwords(url),
                through=auditor.next_index - 1,
                transactions=auditor.transactions,
                finding=finding,
                changes=tuple(auditor.changes),
                cluster_records=own if hashes else 0,
            )
        )
        if finding is not None:
            break
        longest = max(longest, hashes, key=len)
    return verdicts


async def _walk_node(
    ledger: LedgerClient,
    last_index: int,
    auditor: ChainAuditor,
    hashes: list[str],
    others: Sequence[str],
    move: Callable[[int], None],
) -> AuditFailure | None:
    """Verify a node's blocks and return the first failure. `others` has another node's hashes."""
    try:
        async for served in _served_blocks(ledger, last_index):
            finding = check_served_block(auditor, served)
            if finding is not None:
                return finding
            hashes.append(served.hash)
            known = others[served.index] if served.index < len(others) else served.hash
            if known != served.hash:
                detail = f"fork: the hash is {served.hash} here, but {known} on another node"
                return AuditFailure(served.index, detail)
            move(served.index + 1)
    except AccessError:
        raise  # an access error is not a fault of the chain
    except NotFoundError:
        return AuditFailure(auditor.next_index, "the node does not serve this block")
    except RejectedError as error:
        return AuditFailure(
            auditor.next_index, f"the node rejected the request for this block: {error}"
        )
    return None


async def _served_blocks(ledger: LedgerClient, last_index: int) -> AsyncIterator[BlockDetail]:
    """Yield blocks 0 to `last_index` in order, fetching several concurrently."""
    for first in range(0, last_index + 1, _AHEAD):
        indexes = range(first, min(first + _AHEAD, last_index + 1))
        for detail in await asyncio.gather(*(ledger.block(index) for index in indexes)):
            yield detail
