"""Checks accounts: replays a chain through the model, and compares the clients' results with it.

`bank_decoding` reads the decisions, and `bank_invariants` checks their results without the model.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import asdict
from decimal import Decimal, localcontext
from fractions import Fraction
from hashlib import sha256
from operator import itemgetter
from typing import Final, NamedTuple

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from bitnexus.cluster.checker.bank_decoding import ACCEPTED, Recorded, Status, group_digest
from bitnexus.cluster.checker.bank_invariants import BankRule, Invariants
from bitnexus.cluster.checker.bank_model import (
    AUTHORS_FORMAT,
    FORCE_FORMAT,
    PAYMENTS_FORMAT,
    Account,
    Bank,
    Effect,
    Request,
)
from bitnexus.cluster.checker.check import (
    CommitObservation,
    Id,
    Operation,
    Tally,
    Write,
    known_indexes,
    shown,
)

_SIGNED_TAG: Final = b"bitnexus-transaction/1\n"
_SHOWN_DIGITS: Final = 60


class Balance(NamedTuple):
    """The part of an account that a read returns."""

    version: int
    balance: Fraction
    held: Fraction


class BalanceRead(CommitObservation, kw_only=True, gc=False):
    """A linearizable read of an account as of block `index`. `found` is None for "not found".

    `index` is -1 if the response has no block index.
    """

    account: str
    found: Balance | None


class Replay:
    """Checks each block of a chain, in order, and then a history of calls."""

    def __init__(self, tally: Tally, cluster_id: bytes) -> None:
        self.bank = Bank()
        self._cluster_id = cluster_id
        self._tally = tally
        self._invariants = Invariants(self._check)
        self._verdicts: dict[Id, str] = {}
        self._order: dict[Id, int] = {}
        self._contents: dict[Id, bytes] = {}
        self._versions: dict[str, list[tuple[int, Balance]]] = {}
        """The model's versions of each account, with the indexes of their blocks."""

    def add_record(self, record_id: Id, user: str) -> None:
        """Replay a plain record without a condition."""
        self._order.setdefault(record_id, len(self._order))
        self.bank.apply([Request(id=record_id, action="record", subject=user)])

    def add_decisions(
        self, decisions: Sequence[Recorded], index: int, timestamp_us: int, chain_format: int
    ) -> list[Effect]:
        """Replay and check the decisions of block `index`. Return their effects in the model."""
        self.bank.now_us, self.bank.chain_format = timestamp_us, chain_format
        start, effects = 0, []
        while start < len(decisions):
            slot = decisions[start].slot
            run = decisions[start : start + (1 if slot is None else max(1, slot.size))]
            start += len(run)
            if slot is not None:
                self._check_group(run, index)
            for decision, effect in zip(
                run, self.bank.apply([one.request for one in run]), strict=True
            ):
                self._compare(decision, effect, index)
                effects.append(effect)
        return effects

    def overdue(self, now_us: int) -> list[Id]:
        """Return the holds that are still open although their deadline is not after `now_us`."""
        return [
            hold_id
            for hold_id, hold in self.bank.bookings.items()
            if hold.status == "held" and hold.deadline_us is not None and hold.deadline_us <= now_us
        ]

    def check_expiries(self, due_us: int) -> None:
        """Check that the holds that were due at block time `due_us` have ended."""
        self._tally.looked[BankRule.EXPIRY] += sum(
            hold.deadline_us is not None for hold in self.bank.bookings.values()
        )
        for hold_id in self.overdue(due_us):
            self._tally.breach(BankRule.EXPIRY, f"hold {shown(hold_id)} is due, but still open")

    def check_calls(self, operations: Sequence[Operation]) -> None:
        """Check the verdicts, the batches and the balances that clients observed."""
        writes = [each for each in operations if isinstance(each, Write)]
        for write in writes:
            name, verdict = shown(write.id), self._verdicts.get(write.id)
            if write.verdict is not None:
                detail = f"{name} was reported as {write.verdict}, but the chain has {verdict}"
                self._check(BankRule.OUTCOME, detail, write.verdict == verdict, write)
            if write.follows is not None and verdict is not None:
                is_later = self._order.get(write.follows, len(self._order)) < self._order[write.id]
                detail = f"{name} overtook {shown(write.follows)}, which precedes it in its batch"
                self._check(BankRule.BATCH, detail, is_later, write)
            if write.earlier and self._contents.get(write.id) == write.content:
                self._check_earlier_items(write)
        sights = [each for each in operations if isinstance(each, CommitObservation)]
        committed = known_indexes(writes, (), (), sights)
        for read in sights:
            if isinstance(read, BalanceRead):
                self._check_read(read, committed.before(read.invoke_us))

    def _check_earlier_items(self, write: Write) -> None:
        """Check that each earlier item was recorded, or had lost an id, before this write."""
        place = self._order[write.id]
        for ids in write.earlier:
            is_settled = any(self._order.get(member, place) < place for member in ids)
            detail = f"{shown(write.id)} overtook the item of {shown(ids[0])} in its batch"
            self._check(BankRule.BATCH, detail, is_settled, write)

    def _check_read(self, read: BalanceRead, known_index: int) -> None:
        versions = self._versions.get(read.account, [])
        index = known_index if read.index < 0 else read.index
        count = bisect_right(versions, index, key=itemgetter(0))
        expected = versions[count - 1][1] if count else None
        what = f"a read of {read.account} at block {index}"
        detail = f"{what} returned {read.found}, but the model gives {expected}"
        if self._check(BankRule.BALANCE, detail, read.found == expected, read):
            detail = f"{what} is stale: block {known_index} was already committed"
            self._check(BankRule.BALANCE, detail, index >= known_index, read)

    def _check_group(self, members: Sequence[Recorded], index: int) -> None:
        where = f"the group of {shown(members[0].request.id)} in block {index}"
        digest = group_digest(members)
        slots = [(position, len(members), digest) for position in range(len(members))]
        is_whole = [one.slot for one in members] == slots
        self._check(BankRule.GROUP, f"{where} is incomplete or reordered", is_whole)
        verdicts = [one.verdict for one in members]
        has_no_effect = ACCEPTED not in verdicts and not any(one.accounts for one in members)
        is_atomic = has_no_effect or set(verdicts) == {ACCEPTED}
        self._check(BankRule.GROUP, f"{where} takes effect in part: {verdicts}", is_atomic)

    def _compare(self, decision: Recorded, effect: Effect, index: int) -> None:
        request, verdict, reasons = decision.request, decision.verdict, effect.reasons
        where = f"{request.action} {shown(request.id)} in block {index}"
        self._check(BankRule.OUTCOME, f"{where} is decided again", request.id not in self._order)
        self._verdicts.setdefault(request.id, verdict)
        self._order.setdefault(request.id, len(self._order))
        self._contents.setdefault(request.id, decision.content)
        message = _SIGNED_TAG + self._cluster_id + sha256(decision.content).digest()
        for key, signature in decision.signatures:
            detail = f"{where} has an invalid signature of key {key.hex()}"
            self._check(BankRule.SIGNATURES, detail, _is_valid(key, message, signature))
        self._invariants.add(where, decision)
        if decision.is_new:
            is_switched = self.bank.chain_format >= PAYMENTS_FORMAT
            self._check(BankRule.MODEL, f"{where} precedes the switch to format 3", is_switched)
        if request.is_forced:
            is_switched = self.bank.chain_format >= FORCE_FORMAT
            self._check(BankRule.MODEL, f"{where} precedes the switch to format 5", is_switched)
        if decision.author is not None:
            detail = f"{where} has the author {decision.author}"
            is_switched = self.bank.chain_format >= AUTHORS_FORMAT
            self._check(BankRule.MODEL, f"{detail} before the switch to format 4", is_switched)
            self._check(BankRule.MODEL, f"{detail}, but no client", request.action != "expire")
        detail = f"{where} is {verdict}, but the model gives {sorted(reasons) or ACCEPTED}"
        if self._check(BankRule.MODEL, detail, verdict in (reasons or {ACCEPTED})):
            is_lock = request.action == "lock_period" and not reasons
            locks = [request.date] if is_lock else []
            differences = [
                account_difference(name, decision.accounts.get(name), effect.accounts.get(name))
                for name in decision.accounts | effect.accounts
            ]
            differences += [
                _difference("the transfer states", decision.statuses, _statuses(request, effect)),
                _difference("the itemized amounts", decision.itemized, effect.itemized),
                _difference("the period locks", decision.locks, locks),
            ]
            detail = f"{where} has {'; '.join(filter(None, differences))}"
            self._check(BankRule.MODEL, detail, not any(differences))
        for name, account in effect.accounts.items():
            balance = Balance(account.version, account.balance, account.held)
            self._versions.setdefault(name, []).append((index, balance))

    def _check(self, rule: BankRule, detail: str, holds: bool, *shows: Operation) -> bool:  # noqa: FBT001 - a condition, as in `assert`
        self._tally.looked[rule] += 1
        if not holds:
            self._tally.breach(rule, detail, *shows)
        return holds


def account_difference(name: str, found: Account | None, expected: Account | None) -> str:
    """Describe how an account differs from the model. Return an empty string if it does not."""
    if found is None or expected is None or found == expected:
        return _difference(f"the account {name!r} as", found, expected)
    return "; ".join(
        _difference(f"the {field} of {name!r} as", value, getattr(expected, field))
        for field, value in asdict(found).items()
        if getattr(found, field) != getattr(expected, field)
    )


def _difference(what: str, found: object, expected: object) -> str:
    if found == expected:
        return ""
    return f"{what} {_shown(found)}, but the model gives {_shown(expected)}"


def _shown(value: object) -> str:
    if isinstance(value, Fraction):
        with localcontext(prec=_SHOWN_DIGITS):
            return f"{Decimal(value.numerator) / value.denominator:f}"
    return str(value)


def _statuses(request: Request, effect: Effect) -> list[Status]:
    """Return the state that a decision must record for a new hold, or for its original."""
    subject = request.id if request.original is None else request.original
    booking = effect.bookings.get(subject)
    if booking is None or (request.original is None and booking.status != "held"):
        return []
    if request.original is None or booking.status not in {"held", "posted"}:
        return [Status(subject, booking.status, booking.deadline_us)]
    rest = list(booking.remaining.items()), booking.is_captured, effect.previous_deadline_us
    return [Status(subject, booking.status, booking.deadline_us, *rest)]


def _is_valid(key: bytes, message: bytes, signature: bytes) -> bool:
    try:
        VerifyKey(key).verify(message, signature)
    except BadSignatureError:
        return False
    return True
