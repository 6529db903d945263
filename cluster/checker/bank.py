"""Checks accounts: replays a chain through the model, and compares the clients' results with it.

This module decodes decisions itself, following docs/formats.md, so that it shares no code with the
node. Sums and floors are checked on the recorded results, which does not depend on the model.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from enum import StrEnum, unique
from fractions import Fraction
from hashlib import sha256
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Raw, msgpack
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from bitnexus.cluster.checker.bank_model import NO_LOCK, Account, Bank, Request
from bitnexus.cluster.checker.check import CommitObservation, Write, known_indexes, shown

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.cluster.checker.bank_model import Lock
    from bitnexus.cluster.checker.check import Id, Operation, Tally

ACCEPTED: Final = "accepted"
_SALT_BYTES: Final = 16
_SIGNED_TAG: Final = b"bitnexus-transaction/1\n"
_RECORD_FIELDS: Final = 4
_ACCOUNT, _STATUS = 1, 2
"""The tags of the results that hold an account and the status of a transfer."""


@unique
class BankRule(StrEnum):
    """The rules for accounts. The values identify them in JSON output."""

    MODEL = "decisions match the reference model"
    SUMS = "balances sum to zero in each currency"
    FLOOR = "no debit breaks a floor"
    SIGNATURES = "recorded signatures are valid"
    OUTCOME = "an id has one outcome"
    BATCH = "a batch keeps its order"
    BALANCE = "balance reads are linearizable"
    EXPIRY = "due holds expire"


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


class Recorded(NamedTuple):
    """A decoded decision."""

    request: Request
    verdict: str
    results: list[list[Any]]
    content: bytes
    signatures: list[tuple[bytes, bytes]]


def unsigned(request: bytes) -> bytes:
    """Return the content of a plain record or an operation, which omits its signatures."""
    fields = msgpack.decode(request, type=list[Raw])
    record, terms = fields[:_RECORD_FIELDS], fields[_RECORD_FIELDS:-1]
    is_plain = not terms or msgpack.decode(terms[0]) == ["record"]
    return msgpack.encode(record if is_plain else [*record, *terms, []])


def decode_recorded(raw: bytes, name_id: Callable[[bytes], Id] = bytes) -> Recorded:
    """Decode a decision from a block. `name_id` converts ids to the form that the history uses."""
    _, verdict, parts = msgpack.decode(raw)
    operation, *results = [part[_SALT_BYTES:] for part in parts]
    operation_id, subject, _, _, (action, *terms), signatures = msgpack.decode(operation)
    fields: dict[str, Any] = {}
    match action, terms:
        case "open", (currency, decimals, floor, *signers):
            fields = {"currency": currency, "decimals": decimals, "floor": _number(floor)}
            fields["lock"] = _lock(*signers)
        case "update", (sets_floor, floor, closed, *signers):
            fields = {"sets_floor": sets_floor, "floor": _number(floor), "closed": closed}
            fields["lock"] = _lock(*signers)
        case "transfer", (_, _, _, postings, hold_s, if_version):
            lines = tuple((name, Fraction(amount), currency) for name, amount, currency in postings)
            fields = {"postings": lines, "hold_s": hold_s, "if_version": if_version}
        case "condition", (last,):
            fields = {"original": last and name_id(last)}
        case _, (_, _, _, original, *amount):
            fields = {"original": name_id(original), "amount": _number(*amount)}
    fields["signed_by"] = frozenset(key for key, _ in signatures)
    request = Request(id=name_id(operation_id), action=action, subject=subject, **fields)
    decoded = list(map(msgpack.decode, results))
    return Recorded(request, verdict, decoded, unsigned(operation), signatures)


class Replay:
    """Checks each transaction of a chain, in order, and then a history of calls."""

    def __init__(self, tally: Tally, cluster_id: bytes) -> None:
        self.bank = Bank()
        self._cluster_id = cluster_id
        self._tally = tally
        self._verdicts: dict[Id, str] = {}
        self._order: dict[Id, int] = {}
        self._recorded: dict[str, Account] = {}
        """The accounts according to the recorded results."""
        self._versions: dict[str, list[tuple[int, Balance]]] = {}
        """The model's versions of each account, with the indexes of their blocks."""

    def add_record(self, record_id: Id, user: str) -> None:
        """Replay a plain record without a condition."""
        self.bank.apply(Request(id=record_id, action="record", subject=user), 0)

    def add_decision(self, decision: Recorded, index: int, timestamp_us: int) -> None:
        """Replay a decision of block `index`, and compare its verdict and its results."""
        request, verdict = decision.request, decision.verdict
        where = f"{request.action} {shown(request.id)} in block {index}"
        self._check(BankRule.OUTCOME, f"{where} is decided again", request.id not in self._order)
        self._verdicts.setdefault(request.id, verdict)
        self._order.setdefault(request.id, len(self._order))
        message = _SIGNED_TAG + self._cluster_id + sha256(decision.content).digest()
        for key, signature in decision.signatures:
            detail = f"{where} has an invalid signature of key {key.hex()}"
            self._check(BankRule.SIGNATURES, detail, _is_valid(key, message, signature))
        accounts = dict(_account(result) for result in decision.results if result[0] == _ACCOUNT)
        self._check_money(where, accounts)
        reasons = self.bank.apply(request, timestamp_us)
        detail = f"{where} is {verdict}, but the model gives {sorted(reasons) or ACCEPTED}"
        if self._check(BankRule.MODEL, detail, verdict in (reasons or {ACCEPTED})):
            recorded = accounts, [one[2:] for one in decision.results if one[0] == _STATUS]
            expected = self.bank.changed, [] if reasons else self._statuses(request)
            detail = f"{where} has the results {recorded}, but the model gives {expected}"
            self._check(BankRule.MODEL, detail, recorded == expected)
        for name, account in self.bank.changed.items():
            balance = Balance(account.version, account.balance, account.held)
            self._versions.setdefault(name, []).append((index, balance))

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
        sights = [each for each in operations if isinstance(each, CommitObservation)]
        committed = known_indexes(writes, (), (), sights)
        for read in sights:
            if isinstance(read, BalanceRead):
                self._check_read(read, committed.before(read.invoke_us))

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

    def _check_money(self, where: str, accounts: dict[str, Account]) -> None:
        sums: Counter[str] = Counter()
        for name, new in accounts.items():
            old = self._recorded.get(name) or Account(new.currency, new.decimals, None, None)
            sums[new.currency] += new.balance - old.balance  # type: ignore[assignment]  # Fraction
            available = new.balance - new.held
            if available < old.balance - old.held and new.floor is not None:
                detail = f"{where} leaves {name} with {available}, below its floor of {new.floor}"
                self._check(BankRule.FLOOR, detail, available >= new.floor)
        self._recorded.update(accounts)
        self._check(BankRule.SUMS, f"{where} creates {dict(sums)}", not any(sums.values()))

    def _statuses(self, request: Request) -> list[list[object]]:
        """Return the status and the deadline that an accepted request must record, if any."""
        subject = request.id if request.hold_s is not None else request.original
        if subject is None or request.action == "condition":
            return []
        booking = self.bank.bookings[subject]
        return [[booking.status, booking.deadline_us]]

    def _check(self, rule: BankRule, detail: str, holds: bool, *shows: Operation) -> bool:  # noqa: FBT001 - a condition, as in `assert`
        self._tally.looked[rule] += 1
        if not holds:
            self._tally.breach(rule, detail, *shows)
        return holds


def _number(text: str | None = None, decimals: int = 0) -> Fraction | None:
    return None if text is None else Fraction(text) / 10**decimals


def _lock(signers: tuple[int, list[bytes]] | None = None) -> Lock | None:
    return None if signers is None else (signers[0], frozenset(signers[1]))


def _is_valid(key: bytes, message: bytes, signature: bytes) -> bool:
    try:
        VerifyKey(key).verify(message, signature)
    except BadSignatureError:
        return False
    return True


def _account(result: list[Any]) -> tuple[str, Account]:
    _, name, currency, decimals, version, amount, balance, held, floor, initial, *rest = result
    closed, *signers = rest
    floors = _number(floor, decimals), _number(initial, decimals)
    balance, held, amount = (Fraction(int(one), 10**decimals) for one in (balance, held, amount))
    locks = (_lock(one) or NO_LOCK for one in signers)
    return name, Account(
        currency, decimals, *floors, closed, version, balance, held, amount, *locks
    )
