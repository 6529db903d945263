"""The journal tags that show how a transfer relates to the controls of its accounts.

The *steps* of an entry are the entry itself and, for a capture, its hold and each earlier increase
that reserved money. `node/web/marks.js` follows the same rules:

- A `hold-key` signed the hold and each of those increases. A forced capture has none, because it
  can take more than those keys approved.
- A key is listed if an account that the entry debits listed it when the key signed for that
  account's money. The ledger checks no other keys, and a client can name any other account.
- An entry has the group tags of all its steps.

Transfers lack the keys of accounts and the fields of updates, so the tags come from stored blocks.
hledger matches a part of a tag's name, so no name here may contain the name of another tag.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby, islice
from typing import Final

from msgspec import UNSET

from bitnexus.consensus.accounts.operations import (
    Capture,
    Increase,
    LockPeriod,
    Movement,
    Reverse,
    TransferTerms,
    Update,
)
from bitnexus.consensus.accounts.results import AccountState, Decision, decode_decision
from bitnexus.node.client.errors import NotFoundError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.shapes import BlockDetail

type Tags = list[tuple[str, str]]

_CONCURRENT_BLOCKS: Final = 16
_SMALL_BLOCK_TRANSACTIONS: Final = 64
"""Larger blocks are read one at a time, because several could time out on a slow link."""
_FOLLOW_UPS: Final = frozenset({"capture", "increase", "reverse"})


@dataclass
class _Hold:
    """What a hold and its increases so far pass on to a capture."""

    keys: dict[bytes, set[str]] = field(default_factory=dict)
    """Each key that signed all of them, with the payers that did not list it at one of them."""
    group_tags: Tags = field(default_factory=list)


class Approvals:
    """Selects blocks while the transfers are read, and then derives the tags from the blocks."""

    def __init__(self, ledger: LedgerClient) -> None:
        self.blocks: set[int] = set()
        self._ledger = ledger
        self._large_blocks: set[int] = set()
        self._holds: dict[bytes, _Hold] = {}

    def add(self, transfers: Iterable[Transfer], block: BlockDetail | None) -> None:
        """Select the blocks of the transfers that can get a tag. `block` has them all, if known."""
        may_have_controls = (
            block is None or block.locks or any(account.version > 1 for account in block.accounts)
        )
        for transfer in transfers:
            is_grouped = may_have_controls and transfer.group
            if not transfer.reason and (
                transfer.signers or transfer.kind in _FOLLOW_UPS or is_grouped
            ):
                self.blocks.add(transfer.index)
                count = block.transaction_count if block else transfer.position + 1
                if count > _SMALL_BLOCK_TRANSACTIONS:
                    self._large_blocks.add(transfer.index)

    async def read_blocks(self) -> AsyncIterator[BlockDetail]:
        """Yield the selected blocks in ascending order."""
        for is_large, indexes in groupby(sorted(self.blocks), self._large_blocks.__contains__):
            while window := list(islice(indexes, 1 if is_large else _CONCURRENT_BLOCKS)):
                reads = map(self._read_block, window)
                for outcome in await asyncio.gather(*reads, return_exceptions=True):
                    if isinstance(outcome, BaseException):
                        raise outcome
                    yield outcome

    def tags_in(self, block: BlockDetail) -> Iterator[tuple[int, Tags]]:
        """Yield the position and the tags of transfers. Pass the blocks in ascending order."""
        decisions = list(map(decode_decision, block.stored_decisions))
        first = block.transaction_count - len(decisions)
        accepted = [pair for pair in enumerate(decisions, first) if pair[1].reason is None]
        changes: defaultdict[int, Tags] = defaultdict(list)
        for position, decision in accepted:
            if (tag := _control_change(decision)) is not None:
                changes[_group_start(decision, position)].append(tag)
        for position, decision in accepted:
            if isinstance(decision.operation.terms, Movement):
                group = changes.get(_group_start(decision, position), [])
                if tags := self._tags_of(decision, group):
                    yield position, tags

    async def _read_block(self, index: int) -> BlockDetail:
        try:
            return await self._ledger.block(index)
        except NotFoundError:
            # After a failover, the node may lag. A read of a block does not wait, but this does.
            await self._ledger.period_locks_page(consistency="local", min_index=index, limit=1)
            return await self._ledger.block(index)

    def _tags_of(self, decision: Decision, group: Tags) -> Tags:
        """Return a transfer's tags. A journal omits holds, so their captures get their tags."""
        terms = decision.operation.terms
        signed = [signature.key for signature in decision.operation.signatures]
        if isinstance(terms, TransferTerms) and terms.hold_s is not None:
            if signed or group:
                keys = {key: _not_listing(key, decision.accounts) for key in signed}
                self._holds[decision.operation.id] = _Hold(keys, group)
            return []
        if isinstance(terms, Increase):
            if decision.accounts:  # otherwise it only moved the deadline
                hold = self._holds.get(terms.original, _Hold())
                keys = {
                    key: names | _not_listing(key, decision.accounts)
                    for key, names in hold.keys.items()
                    if key in signed
                }
                group_tags = list(dict.fromkeys(hold.group_tags + group))
                self._holds[terms.original] = _Hold(keys, group_tags)
            return []
        hold = self._holds.get(terms.original, _Hold()) if isinstance(terms, Capture) else _Hold()
        if terms.options.force:
            hold = _Hold(group_tags=hold.group_tags)
        payers = {state.name for state in decision.accounts if state.amount < 0}
        unlisted = [key for key, names in hold.keys.items() if payers <= names]
        unlisted += [key for key in signed if payers <= _not_listing(key, decision.accounts)]
        tags = [("hold-key", key.hex()) for key in hold.keys]
        tags += [("unlisted-key", key.hex()) for key in unlisted]
        if isinstance(terms, Capture | Reverse):
            tags.insert(0, ("original", uuid_text(terms.original)))
        return list(dict.fromkeys(tags + hold.group_tags + group))


def _not_listing(key: bytes, states: Iterable[AccountState]) -> set[str]:
    """Return the names of the accounts that do not list a key."""
    return {state.name for state in states if not state.signers or key not in state.signers.keys}


def _group_start(decision: Decision, position: int) -> int:
    """Return the position of the first member of a decision's group, or its own position."""
    slot = decision.operation.terms.options.group
    return position if slot is None else position - slot.position


def _control_change(decision: Decision) -> tuple[str, str] | None:
    """Return the tag that an accepted decision gives to the transfers of its group, or None."""
    terms = decision.operation.terms
    if isinstance(terms, LockPeriod):
        return "group-period", terms.through or "none"
    if isinstance(terms, Update) and decision.accounts:
        options = terms.options
        sets_limit = terms.sets_floor or options.ceiling is not UNSET or options.frozen is not UNSET
        if sets_limit or terms.signers is not None or terms.closed is not None:
            return "group-account", decision.operation.user_id
    return None
