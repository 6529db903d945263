"""The methods of `Node` that open accounts, move money and read the books.

A write raises InvalidTransactionError if it is invalid in itself, DeclinedError if the decline was
recorded, RefusedError if it has no outcome, and ChainFormatError if the cluster cannot switch to
the chain format that it needs. Set `id` to make a retry safe. Reads are linearizable, and
raise the errors of `Node.read_barrier` and DamagedBlockError.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from typing import Final, Literal, cast

import msgspec
from msgspec.structs import replace

from bitnexus.consensus.accounts.results import Decision
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.books.account_reads import EntryQuery
from bitnexus.node.books.account_views import Recorded, lock_view, transfer_view
from bitnexus.node.books.decision_reads import STEP_ROWS
from bitnexus.node.member.build_outcome import group_refusal
from bitnexus.node.protocol.account_types import (
    Account,
    Entry,
    Group,
    PeriodLock,
    Transfer,
    TrialBalance,
    encode_exact,
)
from bitnexus.node.protocol.input.account_patterns import AccountPattern
from bitnexus.node.protocol.input.account_requests import (
    NewTransfer,
    check_batch_size,
    encode_transfer,
    signed_as,
)
from bitnexus.node.protocol.input.identifiers import IdLike, IdSource, describe_id
from bitnexus.node.protocol.input.operation_lists import (
    Draft,
    ListMethods,
    check_signed_size,
    items_of,
)
from bitnexus.node.protocol.input.operations import operation_id_bytes
from bitnexus.node.protocol.input.signing import KeyedSigners, sign_all
from bitnexus.node.protocol.input.times import By, Moment, TimeLike, basis_for, parse_moment
from bitnexus.node.protocol.operation_results import AnyResult, OperationResult
from bitnexus.node.protocol.outcomes import (
    Decided,
    LedgerError,
    Outcome,
    Refusal,
    RefusedBatchError,
    RefusedError,
)
from bitnexus.node.runtime.writes.dry_run import DryRun
from bitnexus.node.runtime.writes.list_results import dry_result, explain_decline, recorded_result
from bitnexus.node.runtime.writes.pipeline import Admission, Submit, WritingNode

TIMEOUT_S: Final = 10.0


class UnknownAccountError(LedgerError, LookupError):
    """The account does not exist, or did not exist at the requested time."""


class UnknownTransferError(LedgerError, LookupError):
    """No transfer with this id is recorded."""


class AccountMethods(ListMethods, WritingNode):
    """The account methods of `Node`."""

    cluster_id: bytes
    _signers: KeyedSigners

    @abstractmethod
    async def wait_applied(self, index: int, *, timeout_s: float) -> int:
        """Wait until a block is applied."""

    # Writes

    async def transfers(
        self, transfers: Sequence[NewTransfer], *, timeout_s: float = TIMEOUT_S
    ) -> list[Transfer]:
        """Decide each transfer separately and in order. A decline is a status, not an error.

        If a transfer has no outcome, this raises an error that is both a RefusedError and a
        BatchError. Its `outcomes` has a `Transfer` or a RefusedError for each transfer.
        """
        check_batch_size("transfers", len(transfers))
        drafts = []
        for number, new in enumerate(transfers):
            try:
                drafts.append(Draft(signed_as(encode_transfer(new), new), IdSource(), has_id=True))
            except InvalidTransactionError as error:
                field = f"transfers[{number}].{error.field}"
                raise InvalidTransactionError(field, error.detail) from None
            await _yield_after(number)
        results: list[Transfer | RefusedError] = []
        for outcome in await self._record(drafts, "transfers", timeout_s):
            await _yield_after(len(results))
            if isinstance(outcome, Refusal):
                results.append(RefusedError(outcome))
            else:
                results.append(_decoded(transfer_view(_recorded(outcome), None)))
        return _complete(results)

    # Reads

    async def account(
        self,
        account: str,
        *,
        at: TimeLike | None = None,
        at_index: int | None = None,
        by: By | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> Account:
        """Return an account now, after a day or time, or after a block. Raises LookupError."""
        index, day = await self._pin(at, at_index, by, timeout_s)
        return await self._existing(account, index, day)

    async def get_accounts(
        self, names: Iterable[str], *, timeout_s: float = TIMEOUT_S
    ) -> dict[str, Account]:
        """Return accounts by name, in the given order and as of one block. Omit missing names."""
        if isinstance(names, str | bytes):
            raise TypeError(f"names must be a list, not {names!r}. To read one, call `account`")
        pending = list(dict.fromkeys(names))
        index = await self.read_barrier(timeout_s=timeout_s)
        found: dict[str, Account] = {}
        start = 0
        while step := pending[start : start + STEP_ROWS]:
            accounts, count = await self.books.accounts(step, index=index)
            found |= {account.account: _decoded(account) for account in accounts}
            start += count
            await asyncio.sleep(0)
        return found

    async def accounts(
        self, prefix: str = "", *, match: str | None = None, timeout_s: float = TIMEOUT_S
    ) -> AsyncIterator[Account]:
        """Yield the accounts whose name starts with `prefix`, sorted and as of one block.

        In `match`, `*` is one segment of a name, and a final `:**` adds an account's children.
        """
        index = await self.read_barrier(timeout_s=timeout_s)
        async for account in self._accounts(prefix, match, index, None):
            yield account

    async def entries(
        self,
        account: str,
        *,
        since: TimeLike | None = None,
        until: TimeLike | None = None,
        by: By | None = None,
        newest_first: bool = True,
        timeout_s: float = TIMEOUT_S,
    ) -> AsyncIterator[Entry]:
        """Yield an account's entries. `since` and `until` are inclusive. Raises LookupError."""
        by = basis_for(by, since, until)
        first, last = _moment("since", since, by), _moment("until", until, by)
        index = await self.read_barrier(timeout_s=timeout_s)
        await self._existing(account, index)
        wanted = EntryQuery(
            account, index, STEP_ROWS, newest_first, first, last, by == "date", scope=None
        )
        while True:
            entries, after = await self.books.entries(wanted)
            for entry in entries:
                yield msgspec.json.decode(entry, type=Entry)
            if after is None:
                return
            wanted = replace(wanted, after=after)

    async def get_transfer(self, transfer_id: IdLike, *, timeout_s: float = TIMEOUT_S) -> Transfer:
        """Return a transfer with its current status. Raises LookupError."""
        identifier = operation_id_bytes(transfer_id)
        await self.read_barrier(timeout_s=timeout_s)
        transfer = await self.books.transfers.get(identifier, scope=None)
        if transfer is None:
            raise _no_transfer(transfer_id)
        return _decoded(transfer)

    async def find_transfers(
        self,
        reference: str,
        *,
        follow_ups: Literal["inheriting", "all"] = "inheriting",
        timeout_s: float = TIMEOUT_S,
    ) -> AsyncIterator[Transfer]:
        """Yield the transfers with a reference, oldest first, and the follow-ups that inherit it.

        A follow-up with another reference, such as a capture with a bank's id, is omitted together
        with its reversals. `follow_ups="all"` includes them, and also the declined follow-ups.
        """
        if follow_ups not in {"inheriting", "all"}:
            raise ValueError(f'follow_ups: must be "inheriting" or "all", not {follow_ups!r}')
        await self.read_barrier(timeout_s=timeout_s)
        after = None
        while True:
            transfers, after = await self.books.transfers.by_reference(
                reference,
                after=after,
                limit=STEP_ROWS,
                scope=None,
                all_follow_ups=follow_ups == "all",
            )
            for transfer in transfers:
                yield msgspec.json.decode(transfer, type=Transfer)
            if after is None:
                return

    async def follow_ups(
        self, transfer_id: IdLike, *, timeout_s: float = TIMEOUT_S
    ) -> AsyncIterator[Transfer]:
        """Yield a transfer's accepted follow-ups, oldest first. Raises LookupError."""
        identifier, after = operation_id_bytes(transfer_id), None
        await self.read_barrier(timeout_s=timeout_s)
        while page := await self.books.transfers.follow_ups(
            identifier, after=after, limit=STEP_ROWS, scope=None
        ):
            transfers, after = page
            for transfer in transfers:
                yield msgspec.json.decode(transfer, type=Transfer)
            if after is None:
                return
        raise _no_transfer(transfer_id)

    async def get_group(self, member_id: IdLike, *, timeout_s: float = TIMEOUT_S) -> Group:
        """Return the atomic group that has a member with this id. Raises LookupError."""
        identifier = operation_id_bytes(member_id)
        await self.read_barrier(timeout_s=timeout_s)
        if (group := await self.books.transfers.group(identifier, scope=None)) is None:
            raise UnknownTransferError(f"no member of a group has the id {describe_id(member_id)}")
        return msgspec.json.decode(encode_exact(group), type=Group)

    async def period_locks(self, *, timeout_s: float = TIMEOUT_S) -> AsyncIterator[PeriodLock]:
        """Yield the period locks, newest first. The first is in force."""
        index, before = await self.read_barrier(timeout_s=timeout_s), None
        while True:
            locks, before = await self.books.locks(
                index, before=before, limit=STEP_ROWS, scope=None
            )
            for lock in locks:
                yield lock
            if before is None:
                return

    async def trial_balance(
        self,
        *,
        prefix: str = "",
        match: str | None = None,
        at: TimeLike | None = None,
        at_index: int | None = None,
        by: By | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> TrialBalance:
        """Return the accounts as of one block, and the sums of their balances per currency."""
        index, day = await self._pin(at, at_index, by, timeout_s)
        accounts = [account async for account in self._accounts(prefix, match, index, day)]
        return await self.books.trial_balance(accounts, index, day)

    async def _decide[Result: (Account, PeriodLock, Transfer)](
        self, raw: bytes, source: IdSource, shape: type[Result], timeout_s: float | None, /
    ) -> Result:
        timeout_s = TIMEOUT_S if timeout_s is None else timeout_s
        recorded = await self._record_operation(raw, source, timeout_s)
        result: object
        if shape is Account:
            result = await self._existing(recorded.decision.operation.user_id)
        elif shape is PeriodLock:
            result = lock_view(recorded, None)
        else:
            result = _decoded(transfer_view(recorded, None))
        assert isinstance(result, shape)
        return result

    async def _decide_list(
        self, drafts: Sequence[Draft], *, is_atomic: bool, is_dry_run: bool, timeout_s: float | None
    ) -> list[AnyResult]:
        timeout_s = TIMEOUT_S if timeout_s is None else timeout_s
        decided: list[Outcome | Decision] = []
        if is_dry_run:
            await Admission(self, "operations", timeout_s).check_all(drafts)
            pause = partial(asyncio.sleep, 0)
            run = await DryRun.begin(self, pause, timeout_s=timeout_s)
            for item in items_of(drafts):
                decided += await run.decide([draft.raw for draft in item])
        else:
            decided += await self._record(drafts, "operations", timeout_s, is_atomic=is_atomic)
        results: list[AnyResult | RefusedError] = []
        for item in items_of(drafts):
            outcomes = decided[len(results) : len(results) + len(item)]
            if (refusal := group_refusal(outcomes)) is not None:
                if is_atomic:
                    raise RefusedError(refusal)
                results += [RefusedError(refusal)] * len(item)
                continue
            for outcome in outcomes:
                await _yield_after(len(results))
                results.append(await self._result(outcome))
        return _complete(results)

    async def _result(self, outcome: Outcome | Decision) -> AnyResult:
        if isinstance(outcome, Decision):
            return dry_result(self, outcome, None)
        return _decoded(await recorded_result(self, _recorded(outcome), None))

    async def _record_operation(self, raw: bytes, source: IdSource, timeout_s: float) -> Recorded:
        """Record one operation and return it if it was accepted."""
        (outcome,) = await self._record([Draft(raw, source, has_id=True)], None, timeout_s)
        recorded = _recorded(outcome)
        if recorded.decision.reason is not None:
            raise await explain_decline(self, recorded.decision, scope=None)
        return await self.books.with_original(recorded)

    async def _record(
        self,
        drafts: Sequence[Draft],
        field: str | None,
        timeout_s: float,
        *,
        is_atomic: bool = False,
    ) -> list[Outcome]:
        """Sign, admit and submit operations. `field` names their list, if they are a list."""
        raws = [draft.raw for draft in drafts]
        if self._signers:  # a slow signer must not block the node
            raws = await asyncio.to_thread(sign_all, self.cluster_id, raws, self._signers)
            drafts = [draft._replace(raw=raw) for draft, raw in zip(drafts, raws, strict=True)]
        if field is not None:
            check_signed_size(drafts, is_atomic=is_atomic, field=field)
        await Admission(self, field, timeout_s).check_all(drafts)
        return await Submit(self, raws, is_ordered=field is not None).outcomes(timeout_s)

    async def _existing(
        self, name: str, index: int | None = None, day: str | None = None
    ) -> Account:
        account = await self.books.account(name, index=index, day=day)
        if account is None:
            when = "" if index is None else f" as of block {index}"
            raise UnknownAccountError(f"account {name!r} does not exist{when}")
        return _decoded(account)

    async def _accounts(
        self, prefix: str, match: str | None, index: int, day: str | None
    ) -> AsyncIterator[Account]:
        try:
            pattern, after = AccountPattern.parse(match), ""
        except ValueError as error:
            raise ValueError(f"match: {error}") from None
        while names := self.books.names(pattern.narrow(prefix), after=after, limit=STEP_ROWS):
            await asyncio.sleep(0)  # a step without a match would not yield
            matching = list(filter(pattern.matches, names))
            accounts, count = await self.books.accounts(matching, index=index, day=day)
            for account in accounts:
                yield _decoded(account)
            after = names[-1] if count == len(matching) else matching[count - 1]

    async def _pin(
        self, at: TimeLike | None, at_index: int | None, by: By | None, timeout_s: float
    ) -> tuple[int, str | None]:
        """Return the block and the booking date that a query selects."""
        by = basis_for(by, at)
        moment = _moment("at", at, by)
        if at_index is not None and at_index < 0:
            raise ValueError("at_index: must not be negative")
        index = await self.read_barrier(timeout_s=timeout_s)
        if at_index is not None:
            await self.wait_applied(index := at_index, timeout_s=timeout_s)
        return await self.books.pin(index, moment, by_date=by == "date")


def _decoded[Shown](result: Shown) -> Shown:
    """Convert the metadata in a result from JSON text to Python objects."""
    if isinstance(result, OperationResult):
        return cast("Shown", replace(result, state=_decoded(result.state)))
    if isinstance(result, Account | Transfer) and isinstance(result.metadata, msgspec.Raw):
        return cast("Shown", replace(result, metadata=msgspec.json.decode(result.metadata)))
    return result


def _no_transfer(given: IdLike) -> UnknownTransferError:
    return UnknownTransferError(f"no transfer has the id {describe_id(given)}")


def _moment(name: str, value: TimeLike | None, by: By) -> Moment | None:
    if by not in {"time", "date"}:
        raise ValueError(f'by: must be "time" or "date", not {by!r}')
    try:
        return None if value is None else parse_moment(value, needs_day=by == "date")
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def _recorded(outcome: Outcome) -> Recorded:
    if isinstance(outcome, Refusal):
        raise RefusedError(outcome)
    assert isinstance(outcome, Decided), "a committed operation has a decision"
    return Recorded.of(outcome)


def _complete[Result](results: list[Result | RefusedError]) -> list[Result]:
    """Return the results of a batch. Raises RefusedBatchError if an item has no result."""
    if any(isinstance(result, RefusedError) for result in results):
        raise RefusedBatchError(tuple(results))
    return cast("list[Result]", results)


async def _yield_after(number: int) -> None:
    if number % STEP_ROWS == STEP_ROWS - 1:
        await asyncio.sleep(0)
