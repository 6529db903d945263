"""Prepares a write for offline approval, and checks its signatures before it is submitted."""

from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final, cast

from msgspec import UNSET, structs

from bitnexus.consensus.accounts import operations as terms
from bitnexus.node.client import errors
from bitnexus.node.client.calls import records
from bitnexus.node.client.calls.arguments import LEDGER_PATH, as_id_bytes, path_segment, validating
from bitnexus.node.client.calls.session import Session
from bitnexus.node.client.calls.write_requests import operation_of
from bitnexus.node.client.calls.writes import Writer
from bitnexus.node.client.prepared import Prepared, PreparedGroup
from bitnexus.node.protocol.account_types import (
    Account,
    DeclinedError,
    PeriodLock,
    Posting,
    Transfer,
)
from bitnexus.node.protocol.input.identifiers import IdSource, id_to_uuid
from bitnexus.node.protocol.input.operation_lists import OperationList
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.input.write_methods import WriteMethods
from bitnexus.node.protocol.operation_results import raise_group_decline
from bitnexus.node.protocol.problem_kinds import ProblemKind, make_problem
from bitnexus.node.protocol.shapes import Receipt, ReceiptLookup

_WRITES: Final = (
    *("record_transaction", "open_account", "update_account", "lock_period"),
    *("transfer", "capture", "void", "increase", "reverse"),
)
_SHAPES: Final[dict[Any, Any]] = {
    terms.Movement: Transfer,
    terms.Open | terms.Update: Account,
    terms.LockPeriod: PeriodLock,
}


class _Builder(WriteMethods):
    """Has the client's write methods, but each returns its operation and the source of its id."""

    _validating = validating
    _original_id = staticmethod(as_id_bytes)

    async def record_transaction(self, **fields: Any) -> tuple[bytes, IdSource]:  # noqa: ANN401 - those of the client's method
        fields.pop("timeout_s", None)
        return records.record_operation(records.new_record(**fields)), IdSource(fields.get("key"))

    async def _decide(self, raw: bytes, source: IdSource, *_: object) -> Any:  # noqa: ANN401 - no result
        return raw, source


async def prepare(
    session: Session, writer: Writer, write: object, args: Iterable[object], kwargs: dict[str, Any]
) -> Prepared:
    """Build and sign a write. See `LedgerClient.prepare`."""
    timeout_s = kwargs.get("timeout_s")
    if isinstance(write, OperationList):
        if not write.is_atomic or write.is_dry_run or not write.drafts:
            raise errors.UsageError(
                "only an atomic group that is not empty or a dry run can be prepared"
            )
        members = await writer.sign_drafts(write.finished(), timeout_s)
        return PreparedGroup.of(await session.cluster_id(timeout_s), members)
    if (name := getattr(write, "__name__", "")) not in _WRITES:
        raise errors.UsageError(f"`write` must be one of the methods {', '.join(_WRITES)}")
    raw, source = await getattr(_Builder(), name)(*args, **kwargs)
    (raw,) = await writer.sign([raw], timeout_s)
    return Prepared(await session.cluster_id(timeout_s), raw, *source)


async def submit(
    session: Session, writer: Writer, prepared: Prepared, timeout_s: float | None
) -> Account | PeriodLock | Receipt | Transfer | list[Any]:
    """Record a prepared write. See `LedgerClient.submit_prepared`."""
    if prepared.cluster_id != (own := await session.cluster_id(timeout_s)):
        detail = f"the request was prepared for cluster {prepared.cluster_id}, not for {own}"
        raise errors.ClusterMismatchError(make_problem(ProblemKind.CLUSTER_MISMATCH, detail))
    if isinstance(prepared, PreparedGroup):
        await _require_signatures(session, writer.signers, [one.raw for one in prepared.drafts])
        results = await writer.decide_list(
            prepared.drafts, is_atomic=True, is_dry_run=False, timeout_s=timeout_s
        )
        raise_group_decline(results)
        return results
    await _require_signatures(session, writer.signers, [prepared.raw])
    wanted = operation_of(prepared.raw).terms
    shape = next((shape for kind, shape in _SHAPES.items() if isinstance(wanted, kind)), Receipt)
    source = IdSource(prepared.key, prepared.text_id, prepared.reopen)
    result = await writer.decide(prepared.raw, source, shape, timeout_s)
    return cast("Account | PeriodLock | Receipt | Transfer", result)


async def _require_signatures(
    session: Session, own_keys: Iterable[bytes], raws: Iterable[bytes]
) -> None:
    """Raise MissingSignaturesError unless one write or each member of a group has enough."""
    rekeyed = set()  # the accounts whose keys an earlier member replaces
    for operation in map(operation_of, raws):
        keys = *(one.key for one in operation.signatures), *own_keys
        signed = {key.hex() for key in keys}
        for account in await _approving_accounts(session, operation):
            missing = account.threshold - len(signed.intersection(account.keys))
            if missing <= 0 or account.account in rekeyed:
                continue
            # The keys of a recorded request may have changed since, even by that request.
            if not await _is_recorded(session, uuid_text(operation.id)):
                others = [key for key in account.keys if key not in signed]
                raise errors.MissingSignaturesError(account.account, missing, others)
        if isinstance(operation.terms, terms.Update) and operation.terms.signers is not None:
            rekeyed.add(operation.user_id)


async def _approving_accounts(session: Session, operation: terms.Operation) -> list[Account]:
    """Return the accounts whose keys, if they have any, must sign. Raises AccessError."""
    wanted, names, accounts = operation.terms, [], []
    if isinstance(wanted, terms.TransferTerms):
        names = terms.payers_of(wanted)
    elif isinstance(wanted, terms.Update):
        names = [operation.user_id]
    elif isinstance(wanted, terms.FollowUp) and _may_need_approval(wanted):
        with suppress(errors.AccessError, errors.NotFoundError):
            original = str(id_to_uuid(wanted.original))
            path = f"{LEDGER_PATH}transfers/{original}"
            names = _follow_up_payers(wanted, await session.get(path, Transfer, {}, original))
    for name in names:
        try:
            with suppress(errors.NotFoundError):
                path = f"{LEDGER_PATH}accounts/{path_segment(name)}"
                accounts.append(await session.get(path, Account, {}, name))
        except errors.AccessError as error:
            if not isinstance(wanted, terms.FollowUp):  # a payee cannot read the payer
                detail = (
                    f"the request was not sent, because the client must read account {name!r} "
                    f"to check the signatures: {error}"
                )
                raise errors.AccessError(structs.replace(error.problem, detail=detail)) from error
    if isinstance(wanted, terms.Update):
        return [account for account in accounts if _needs_approval(wanted, account)]
    return accounts


async def _is_recorded(session: Session, transaction_id: str) -> bool:
    path = f"{LEDGER_PATH}receipts/{transaction_id}"
    try:
        return (await session.get(path, ReceiptLookup, {})).status == "committed"
    except DeclinedError:
        return True


def _may_need_approval(follow_up: terms.FollowUp) -> bool:
    """Return False for a capture or a void of all that remains, which the signed hold covers."""
    is_part = follow_up.amount is not None or bool(follow_up.options.postings)
    return is_part or isinstance(follow_up, terms.Increase | terms.Reverse)


def _follow_up_payers(follow_up: terms.FollowUp, original: Transfer) -> list[str]:
    """Return the accounts that must sign a follow-up, by the rules of `follow_ups.py`."""
    whole, part = _netted(original.postings), _netted(follow_up.options.postings)
    remaining = _netted(original.remaining)
    if isinstance(follow_up, terms.Reverse):
        returned = part or {name: -amount for name, amount in remaining.items()}
        return [name for name, amount in returned.items() if amount < 0]
    if original.requested is UNSET:
        payers, count = [name for name, amount in whole.items() if amount < 0], len(whole)
    else:
        payers, count = original.requested.sources, len(original.requested.sources) + 1
    if isinstance(follow_up, terms.Increase):
        return payers
    total = sum(amount for amount in remaining.values() if amount > 0)
    is_all = part == remaining if follow_up.amount is None else Fraction(follow_up.amount) == total
    return [] if is_all or count <= terms.MIN_POSTINGS else payers


def _netted(postings: Iterable[Posting | terms.Posting]) -> dict[str, Fraction]:
    """Return each account's net amount, unless it is zero."""
    sums: dict[str, Fraction] = {}
    for one in postings:
        sums[one.account] = sums.get(one.account, 0) + Fraction(one.amount)
    return {account: amount for account, amount in sums.items() if amount}


def _needs_approval(update: terms.Update, account: Account) -> bool:
    """Return True if an update lowers the account's floor or changes its keys."""
    is_lower = (
        update.sets_floor
        and account.floor is not None
        and (update.floor is None or Decimal(update.floor) < account.floor)
    )
    new = update.signers
    current = account.threshold, account.keys
    return is_lower or (
        new is not None and (new.threshold, [key.hex() for key in new.keys]) != current
    )
