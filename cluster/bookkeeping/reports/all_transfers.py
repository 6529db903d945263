"""Reads every transfer up to a block, at a cost that the ledger's records do not determine.

The event stream costs nothing per account, but it also has every record. The accounts' activity
skips the records, but takes a request per account. The reader begins with the stream, and switches
to the activity once the stream has wasted as much time as the activity would take.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.lookups import PAGE_SIZE
from bitnexus.node.client.errors import RejectedError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer, TrialBalance
from bitnexus.node.protocol.shapes import BlockDetail

# Each cost is a number of records in the stream.
_BLOCK_COST: Final = 20
_ACCOUNT_COST: Final = 250
_ENTRY_COST: Final = 20


class TransferPart(NamedTuple):
    """Some transfers, and their block if the stream has delivered them."""

    transfers: list[Transfer]
    block: BlockDetail | None
    progress: int
    """An estimate, from 0 to the index of the last block."""


async def all_transfers(
    ledger: LedgerClient, balances: TrialBalance
) -> AsyncGenerator[TransferPart]:
    """Yield the transfers that have changed the accounts, in any order. A transfer can repeat."""
    if not balances.accounts:
        return
    last, streamed = balances.read_index, 0
    budget = sum(_ACCOUNT_COST + _ENTRY_COST * account.version for account in balances.accounts)
    async with aclosing(ledger.events(1)) as blocks:
        while streamed < last and budget >= 0:
            block = await anext(blocks)
            streamed = block.index
            budget -= _BLOCK_COST + len(block.transactions)
            yield TransferPart(block.transfers, block, streamed)
    if streamed == last:
        return
    indexes = range(streamed + 1, last + 1)
    try:
        for number, account in enumerate(balances.accounts):
            progress = streamed + len(indexes) * number // len(balances.accounts)
            async for transfers in _activity(ledger, account.account, indexes):
                yield TransferPart(transfers, None, progress)
    except RejectedError:  # an account has too many accounts below it
        async for transfers in _activity(ledger, None, indexes):
            yield TransferPart(transfers, None, streamed)


async def _activity(
    ledger: LedgerClient, under: str | None, indexes: range
) -> AsyncGenerator[list[Transfer]]:
    """Yield the transfers of some blocks by the page. Without `under`, a node scans the blocks."""
    after = None
    while True:
        page = await ledger.activity_page(
            under=under, consistency="local", min_index=indexes[-1], limit=PAGE_SIZE, after=after
        )
        yield [transfer for transfer in page.transfers if transfer.index in indexes]
        has_passed = any(transfer.index < indexes[0] for transfer in page.transfers[-1:])
        if (after := page.next) is None or has_passed:
            return
