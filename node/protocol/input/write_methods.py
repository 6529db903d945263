"""The methods that record one account operation, shared by `LedgerClient` and `Node`."""

# ruff: noqa: A002, PLR0913 - each field of a request is an argument with the same name

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Literal, NamedTuple, Unpack

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.protocol.account_types import Account, DeclinedError, PeriodLock, Transfer
from bitnexus.node.protocol.input import operations
from bitnexus.node.protocol.input.account_requests import (
    Line,
    NewPosting,
    requested_movement,
    requested_postings,
)
from bitnexus.node.protocol.input.identifiers import (
    HashLike,
    IdLike,
    IdSource,
    id_to_uuid,
    warn_if_ambiguous,
)
from bitnexus.node.protocol.input.operations import (
    UNCHANGED,
    AmountLike,
    DateLike,
    Details,
    FollowUpKind,
    InstantLike,
    Unchanged,
)


class _Part(NamedTuple):
    """The arguments in which the follow-ups differ."""

    amount: AmountLike | None
    postings: Iterable[Line | NewPosting] | None
    final: bool = True
    hold_s: int | None = None
    force: bool = False


class WriteMethods(ABC):
    """Builds each operation from its arguments. A subclass records it in `_decide`."""

    async def open_account(
        self,
        account: str,
        *,
        currency: str,
        floor: AmountLike | None = "0",
        ceiling: AmountLike | None = None,
        decimals: int | None = None,
        keys: Collection[HashLike] | None = None,
        threshold: int | None = None,
        metadata: Mapping[str, object] | None = None,
        valid_until: InstantLike | None = None,
        id: IdLike | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> Account:
        """Open an account, or return it if it was opened with the same definition.

        `floor` is the lowest available amount that a transfer may leave, or None for no limit.
        `ceiling` is the highest balance that a credit may leave. `decimals` defaults to ISO 4217.
        With `keys`, a debit needs the signatures of `threshold` of these public keys (default: 1).
        `metadata` is a JSON object of up to 4 KiB. The errors are those of `transfer`.
        """
        with self._validating():
            warn_if_ambiguous(id)
            raw = operations.open_operation(
                account,
                currency=currency,
                floor=floor,
                ceiling=ceiling,
                decimals=decimals,
                keys=keys,
                threshold=threshold,
                metadata=metadata,
                valid_until=valid_until,
                operation_id=id,
                key=key,
            )
        return await self._decide(raw, IdSource.of(id, key), Account, timeout_s)

    async def update_account(
        self,
        account: str,
        *,
        floor: AmountLike | Unchanged | None = UNCHANGED,
        ceiling: AmountLike | Unchanged | None = UNCHANGED,
        frozen: Literal["debits", "all", "none"] | Unchanged | None = UNCHANGED,
        closed: bool | None = None,
        keys: Collection[HashLike] | None = None,
        threshold: int | None = None,
        metadata: Mapping[str, object] | None = None,
        valid_until: InstantLike | None = None,
        id: IdLike | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> Account:
        """Change an account, close it or reopen it. None removes a floor, a ceiling or a freeze.

        `frozen="debits"` stops new debits, and "all" also stops credits and captures. `metadata`
        replaces the previous object. `keys` replaces all keys, and an empty list removes them.
        Several keys need a `threshold`. The errors are those of `transfer`.
        """
        with self._validating():
            warn_if_ambiguous(id)
            raw = operations.update_operation(
                account,
                floor=floor,
                ceiling=ceiling,
                frozen=frozen,
                closed=closed,
                keys=keys,
                threshold=threshold,
                metadata=metadata,
                valid_until=valid_until,
                operation_id=id,
                key=key,
            )
        return await self._decide(raw, IdSource.of(id, key), Account, timeout_s)

    async def lock_period(
        self,
        through: DateLike | None,
        *,
        reopen: bool = False,
        valid_until: InstantLike | None = None,
        id: IdLike | None = None,
        key: str | None = None,
        timeout_s: float | None = None,
    ) -> PeriodLock:
        """Decline every later transfer or follow-up whose booking date is `through` or earlier.

        The date must be before today in UTC. Moving the lock back to an earlier date needs
        `reopen=True`. None lifts the lock. The errors are those of `transfer`.
        """
        with self._validating():
            if type(reopen) is not bool:
                raise InvalidTransactionError("reopen", f"must be a bool, not {reopen!r:.40}")
            warn_if_ambiguous(id)
            raw = operations.lock_operation(
                through, valid_until=valid_until, operation_id=id, key=key
            )
        return await self._decide(raw, IdSource.of(id, key, reopen=reopen), PeriodLock, timeout_s)

    async def transfer(
        self,
        source: str | Sequence[str] | None = None,
        target: str | None = None,
        amount: AmountLike | None = None,
        currency: str | None = None,
        *,
        postings: Iterable[Line | NewPosting] | None = None,
        up_to: AmountLike | None = None,
        at_least: AmountLike | None = None,
        hold_s: int | None = None,
        if_version: Mapping[str, int] | None = None,
        if_available: Mapping[str, Mapping[str, AmountLike | None]] | None = None,
        force: bool = False,
        id: IdLike | None = None,
        timeout_s: float | None = None,
        **details: Unpack[Details],
    ) -> Transfer:
        """Move `amount` from `source` to `target`, or apply (account, amount, currency) postings.

        A negative posting debits its account. A list of sources is drawn in order. `up_to` in place
        of `amount` moves as much as possible up to that bound, or "all", and is declined below
        `at_least` (default: one unit). The result's `postings` have the amounts that moved.

        With `hold_s`, the transfer only reserves the debits until `capture`, `void` or the
        deadline. `if_version` maps accounts to their expected versions, and `if_available` to the
        bounds of their available amounts, such as {"ada": {"min": "5", "max": "9"}}. The `details`
        are `date`, `memo`, `reference`, `metadata` and `valid_until`, the time from which the
        request is declined.

        `force=True` records money that has already moved elsewhere. It ignores floors, ceilings and
        freezes, and the last source gives what the others lack. A token needs the right `force`.

        `id` is a UUID or any text, such as "order-17". A repeated call with the same id has the
        first call's outcome.

        `Node` raises InvalidTransactionError, DeclinedError, ChainFormatError, or RefusedError if
        there is no outcome. The clients raise:
            InvalidContentError: the request is invalid and was not sent.
            DeclinedError: the ledger declined it. A new attempt needs a new id.
            ConflictError, RejectedError: the ledger rejected it. Nothing was recorded.
            UnavailableError: no node could record it in time. Nothing was recorded.
            UnknownOutcomeError: it may have been recorded. Retry with the same id. If the call
                had none, pass the error's `transaction_id` as `id`.
        """
        with self._validating():
            warn_if_ambiguous(id)
            moved = source, target, amount, currency, postings
            raw = operations.transfer_operation(
                requested_movement(*moved, up_to=up_to, at_least=at_least, force=force),
                hold_s=hold_s,
                if_version=if_version,
                if_available=if_available,
                force=force,
                operation_id=id,
                **details,
            )
        return await self._decide(raw, IdSource.of(id, None), Transfer, timeout_s)

    async def capture(
        self,
        hold_id: IdLike,
        *,
        amount: AmountLike | None = None,
        postings: Iterable[Line | NewPosting] | None = None,
        final: bool = True,
        force: bool = False,
        id: IdLike | None = None,
        timeout_s: float | None = None,
        **details: Unpack[Details],
    ) -> Transfer:
        """Post all that a hold still reserves, or a part. See also `transfer`.

        The rest is released unless `final` is false. An `amount` needs a hold that credits one
        account, and is taken from the debited accounts in order. `postings` have the hold's signs.

        With `force=True`, the part must be stated. It may exceed the hold, and the hold may have
        ended. Whatever the hold does not reserve is debited like a forced transfer.
        """
        part = _Part(amount, postings, final=final, force=force)
        return await self._follow_up("capture", hold_id, part, id, timeout_s, details)

    async def void(
        self,
        hold_id: IdLike,
        *,
        amount: AmountLike | None = None,
        postings: Iterable[Line | NewPosting] | None = None,
        id: IdLike | None = None,
        timeout_s: float | None = None,
        **details: Unpack[Details],
    ) -> Transfer:
        """Release all that a hold still reserves, or a part. See also `transfer`.

        An `amount` returns to the debited accounts in reverse order. `postings` have the hold's
        signs.
        """
        part = _Part(amount, postings)
        return await self._follow_up("void", hold_id, part, id, timeout_s, details)

    async def increase(
        self,
        hold_id: IdLike,
        *,
        amount: AmountLike | None = None,
        postings: Iterable[Line | NewPosting] | None = None,
        hold_s: int | None = None,
        force: bool = False,
        id: IdLike | None = None,
        timeout_s: float | None = None,
        **details: Unpack[Details],
    ) -> Transfer:
        """Reserve more for an open hold, or move its deadline to `hold_s` from now if later.

        An `amount` needs a hold with two accounts, including unused sources. `postings` have the
        hold's signs. Later follow-ups name the hold, not the increase. See also `transfer`.
        """
        part = _Part(amount, postings, hold_s=hold_s, force=force)
        return await self._follow_up("increase", hold_id, part, id, timeout_s, details)

    async def reverse(
        self,
        transfer_id: IdLike,
        *,
        amount: AmountLike | None = None,
        postings: Iterable[Line | NewPosting] | None = None,
        force: bool = False,
        id: IdLike | None = None,
        timeout_s: float | None = None,
        **details: Unpack[Details],
    ) -> Transfer:
        """Return all of a posted transfer or a capture that has not been reversed, or a part.

        An `amount` needs an original that credits one account, and returns to the debited accounts
        in reverse order. `postings` have the opposite signs of the original. See also `transfer`.
        """
        part = _Part(amount, postings, force=force)
        return await self._follow_up("reverse", transfer_id, part, id, timeout_s, details)

    async def _follow_up(
        self,
        action: FollowUpKind,
        original: IdLike,
        part: _Part,
        given: IdLike | None,
        timeout_s: float | None,
        details: Details,
    ) -> Transfer:
        warn_if_ambiguous(original)
        original_id = self._original_id(original)
        with self._validating():
            warn_if_ambiguous(given)
            raw = operations.follow_up_operation(
                action,
                original_id,
                amount=part.amount,
                postings=None if part.postings is None else requested_postings(part.postings),
                final=part.final,
                force=part.force,
                hold_s=part.hold_s,
                operation_id=given,
                **details,
            )
        source = IdSource.of(given, None)
        try:
            return await self._decide(raw, source, Transfer, timeout_s)
        except DeclinedError as error:
            if (text := IdSource.of(original, None).text) is not None:  # a node has only the UUID
                error.args = (str(error).replace(f"(id {id_to_uuid(text)})", f"(id {text!r})"),)
            raise

    @abstractmethod
    def _decide[Result: (Account, PeriodLock, Transfer)](
        self, raw: bytes, source: IdSource, shape: type[Result], timeout_s: float | None, /
    ) -> Awaitable[Result]:
        """Sign and record one operation."""

    def _validating(self) -> AbstractContextManager[None]:
        """Return a context that converts InvalidTransactionError to the subclass's own error."""
        return nullcontext()

    def _original_id(self, given: IdLike) -> IdLike:
        """Return the id of a follow-up's original. A subclass may reject it with its own error."""
        return given
