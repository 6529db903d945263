"""The journal tags that show how a transfer relates to the controls of its accounts.

Statements lack originals, groups and keys, so the tags come from the blocks that can have them.
hledger matches a part of a tag's name, so no name here may contain the name of another tag.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from bitnexus.consensus.accounts.operations import (
    Capture,
    LockPeriod,
    Movement,
    Reverse,
    TransferTerms,
    Update,
)
from bitnexus.consensus.accounts.parties import parties_of
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.node.client.errors import NotFoundError
from bitnexus.node.protocol.input.uuid7 import uuid_text

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable

    from bitnexus.consensus.accounts.results import Decision
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.protocol.account_types import Account, PeriodLock, Statement

    Tags = list[tuple[str, str]]

_ENTRIES_PER_PAGE: Final = 1_000


class Approvals:
    """Selects blocks while the statements are read, and then derives the tags from the blocks."""

    def __init__(self, ledger: LedgerClient, locks: Iterable[PeriodLock], index: int) -> None:
        """The journal ends with block `index`."""
        self.blocks = {lock.index for lock in locks if lock.group and lock.index <= index}
        self._ledger = ledger
        self._index = index
        self._row_count = 0
        self._holds: dict[bytes, Tags] = {}
        """The tags that each hold passes on to its captures."""

    def add(self, page: Statement) -> None:
        """Select the blocks of a statement's captures, reversals and signed transfers."""
        self._row_count += len(page.rows)
        self.blocks.update(
            row.index for row in page.rows if row.signers or row.kind in {"capture", "reverse"}
        )

    async def add_updates(self, account: Account) -> None:
        """Select the blocks of an account's updates, after `add` has received its statement."""
        updates = account.version - 1 - self._row_count  # version 1 is the opening
        self._row_count = 0
        after = None
        while updates > 0:
            page = await self._ledger.entries_page(
                account.account,
                consistency="local",
                min_index=self._index,
                limit=_ENTRIES_PER_PAGE,
                after=after,
            )
            for entry in page.entries:
                if entry.kind == "update" and entry.index <= self._index:
                    self.blocks.add(entry.index)
                    updates -= 1
            if (after := page.next) is None:
                break

    async def tags_in(self, index: int) -> AsyncIterator[tuple[int, Tags]]:
        """Yield the position and the tags of transfers. Pass the blocks in ascending order."""
        block = await self._ledger.block(index)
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
                if tags := await self._tags_of(decision, index, group):
                    yield position, tags

    async def _tags_of(self, decision: Decision, index: int, group: Tags) -> Tags:
        """Return a transfer's tags. A journal omits holds, so their captures get their tags."""
        operation = decision.operation
        terms = operation.terms
        signers = await self._signers(decision, index)
        tags = [("unlisted-key", key) for key, is_listed in signers.items() if not is_listed]
        tags += group
        if isinstance(terms, TransferTerms) and terms.hold_s is not None:
            if of_hold := [("hold-key", key) for key in signers] + tags:
                self._holds[operation.id] = of_hold
            return []
        if isinstance(terms, Capture):
            tags = self._holds.get(terms.original, []) + tags
        if isinstance(terms, Capture | Reverse):
            tags.insert(0, ("original", uuid_text(terms.original)))
        return list(dict.fromkeys(tags))

    async def _signers(self, decision: Decision, index: int) -> dict[str, bool]:
        """Return each key that signed, and whether one of the transfer's accounts listed it."""
        operation = decision.operation
        if not operation.signatures:
            return {}
        signed = [signature.key.hex() for signature in operation.signatures]
        states = decision.accounts
        listed = {key.hex() for state in states if state.signers for key in state.signers.keys}
        # A hold's payee and a source that gave nothing have no state in the decision.
        parties = parties_of(operation)
        for name in {*parties.debited, *parties.credited} - {state.name for state in states}:
            if not listed.issuperset(signed):
                with suppress(NotFoundError):  # a posting of zero can name any account
                    account = await self._ledger.account(name, at_index=index, consistency="local")
                    listed.update(account.keys)
        return {key: key in listed for key in signed}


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
