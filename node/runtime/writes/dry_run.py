"""Decides operations against the books as of one applied block, and records nothing.

The rules read synchronously, and the chain is read asynchronously. A dry run therefore loads what
an operation names before it calls the rules. If the rules read anything else, it loads that too and
calls them again.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, Protocol, cast

from bitnexus.consensus.accounts import groups
from bitnexus.consensus.accounts.operations import (
    FollowUp,
    Operation,
    decode_operation,
    operation_bytes,
)
from bitnexus.consensus.accounts.parties import parties_of
from bitnexus.consensus.accounts.results import (
    AccountState,
    Decision,
    StatusChange,
    decode_decision,
)
from bitnexus.consensus.accounts.signatures import content_of
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.member.build_outcome import conflict, group_conflict
from bitnexus.node.protocol.outcomes import ReceiptStatus, Refusal

MAX_ACCOUNTS: Final = 20_000
"""The limit on the accounts that all operations of a dry run and their originals name."""
_ACCOUNTS_PER_STEP: Final = 50


class BooksNode(Protocol):
    """The part of `Node` that a dry run and its results read."""

    @property
    def books(self) -> AccountReader:
        """The applied accounts and transfers."""

    @property
    def chain_format(self) -> int:
        """The chain format as of the last applied block."""

    @property
    def next_timestamp_us(self) -> int:
        """The time that a block would have if this node sealed it now."""

    def account_at_hand(self, name: str) -> AccountState | None:
        """Return an account's applied state if it is in memory."""

    async def lookup(self, transaction_id: bytes) -> ReceiptStatus:
        """Return the status of an id."""

    async def read_barrier(self, *, timeout_s: float) -> int:
        """Wait until every committed block is applied."""


class _NotLoadedError(Exception):
    """The rules have read the account with this name, or the transfer with this id."""


class _Loaded:
    """The part of the books that was loaded. See `Books`."""

    def __init__(self, locked_through: str | None) -> None:
        self.accounts: dict[str, AccountState | None] = {}
        self.transfers: dict[bytes, tuple[Decision | None, StatusChange | None]] = {}
        self._locked_through = locked_through

    def account(self, name: str) -> AccountState | None:
        if name not in self.accounts:
            raise _NotLoadedError(name)
        return self.accounts[name]

    def decision(self, operation_id: bytes) -> Decision | None:
        return self._transfer(operation_id)[0]

    def status_change(self, transfer_id: bytes) -> StatusChange | None:
        return self._transfer(transfer_id)[1]

    def locked_through(self) -> str | None:
        return self._locked_through

    def last_record(self, user_id: str) -> bytes | None:
        raise AssertionError(f"a dry run has no records, but read those of {user_id!r}")

    def _transfer(self, transfer_id: bytes) -> tuple[Decision | None, StatusChange | None]:
        if transfer_id not in self.transfers:
            raise _NotLoadedError(transfer_id)
        return self.transfers[transfer_id]


class DryRun:
    """Decides a series of operations, each against the state that the earlier ones leave."""

    def __init__(
        self,
        node: BooksNode,
        index: int,
        locked_through: str | None,
        chain_format: int,
        pause: Callable[[], Awaitable[object]],
    ) -> None:
        self.new: dict[bytes, Decision] = {}
        """The decisions of the ids that the chain does not have."""
        self._books = node.books
        self._node = node
        self._index = index
        self._now_us = node.next_timestamp_us
        self._chain_format = chain_format
        self._pause = pause
        self._loaded = _Loaded(locked_through)
        self._overlay = groups.Overlay(self._loaded)
        self._accounts_named = 0

    @classmethod
    async def begin(
        cls, node: BooksNode, pause: Callable[[], Awaitable[object]], *, timeout_s: float
    ) -> DryRun:
        """Start at the newest committed block. `pause` yields to the event loop."""
        index = await node.read_barrier(timeout_s=timeout_s)
        return cls(node, index, await node.books.locked_through(index), node.chain_format, pause)

    async def decide(self, raws: Sequence[bytes]) -> Sequence[Decision | Refusal]:
        """Decide one unsigned operation or one group. A recorded id keeps its outcome.

        Raises InvalidTransactionError if the dry run exceeds `MAX_ACCOUNTS`.
        """
        operations = list(map(decode_operation, raws))
        known = [await self._known(operation) for operation in operations]
        for position, one in enumerate(known):
            if isinstance(one, Refusal) and len(raws) > 1:
                return [group_conflict(each.id, position=position) for each in operations]
        if known[0] is not None:
            return cast("list[Decision | Refusal]", known)
        limit = self._accounts_named + groups.MAX_ACCOUNTS_READ
        for operation in operations:
            if self._accounts_named <= limit:  # the rules stop there too
                await self._load_for(operation)
        while True:
            await self._pause()
            try:
                decisions = groups.dry_run(
                    operations, self._overlay, self._now_us, self._chain_format
                )
            except _NotLoadedError as error:
                await self._load(*error.args)
            else:
                self.new |= {one.operation.id: one for one in decisions}
                return decisions

    async def _known(self, operation: Operation) -> Decision | Refusal | None:
        """Return the outcome that an operation's id already has."""
        await self._pause()
        decision = self.new.get(operation.id)
        if decision is None:
            status = await self._node.lookup(operation.id)
            if status.receipt is None or status.receipt.index > self._index:
                return None
            # Only a retry is decoded, because only a retry is charged for its stored accounts.
            if status.decision is None or content_of(status.decision) != operation_bytes(operation):
                return conflict(operation.id)
            decision = decode_decision(status.decision)
        elif content_of(operation_bytes(decision.operation)) != operation_bytes(operation):
            return conflict(operation.id)
        self._count(len(decision.results))
        return decision

    async def _load_for(self, operation: Operation) -> None:
        names = parties_of(operation).names
        if isinstance(operation.terms, FollowUp):
            original = self.new.get(operation.terms.original)
            if original is None:
                await self._load(operation.terms.original)
                original = self._loaded.decision(operation.terms.original)
            if original is not None:
                names |= parties_of(original.operation).names
                names |= {one.name for one in original.accounts}
        self._count(len(names))
        await self._load_accounts(names)

    async def _load(self, key: str | bytes) -> None:
        if isinstance(key, str):
            self._count(_ACCOUNTS_PER_STEP)  # the rules run again
            await self._load_accounts([key])
        elif key not in self._loaded.transfers:
            recorded = await self._books.decisions.recorded(key)
            newest = await self._books.decisions.newest_follow_up(key, self._index)
            self._loaded.transfers[key] = (
                recorded.decision if recorded and recorded.receipt.index <= self._index else None,
                newest.decision.status_change if newest else None,
            )

    async def _load_accounts(self, names: Iterable[str]) -> None:
        accounts = self._loaded.accounts
        for number, name in enumerate([one for one in names if one not in accounts], 1):
            if number % _ACCOUNTS_PER_STEP == 0:
                await self._pause()
            accounts[name] = await self._books.decisions.state(name, self._index)

    def _count(self, accounts: int) -> None:
        self._accounts_named += accounts
        if self._accounts_named > MAX_ACCOUNTS:
            detail = (
                f"a dry run may involve at most {MAX_ACCOUNTS} accounts, counted once for each "
                "operation. Split it"
            )
            raise InvalidTransactionError("operations", detail)
