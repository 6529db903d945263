"""Draws the requests of the `accounts` workload, for chaos runs, the simulator and model tests.

A few small accounts and recently used ids make requests collide. Some requests are bound to be
declined, so that every decline reason occurs.
"""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from bitnexus.node.input import operations

if TYPE_CHECKING:
    from random import Random

CUSTOMERS: Final = ("ada", "bob", "eve", "shop", "club")
ACCOUNTS: Final[dict[str, dict[str, Any]]] = {
    "bank": {"currency": "EUR", "floor": None},
    **{name: {"currency": "EUR", "floor": "0"} for name in CUSTOMERS},
    "mint": {"currency": "JPY", "floor": None},
    "purse": {"currency": "JPY", "floor": "-5"},
}
_HUGE: Final = "6" + "0" * 37
"""An amount of yen that overflows an account the second time."""
_REMEMBERED: Final = 6


class BankRequest(NamedTuple):
    """An operation. `subject` is an account, a user or the original's id, as in the HTTP path."""

    id: UUID
    action: str
    subject: str
    fields: dict[str, Any]

    @property
    def raw(self) -> bytes:
        """The canonical bytes of the operation."""
        fields: dict[str, Any] = {**self.fields, "operation_id": self.id}
        match self.action:
            case "open":
                return operations.open_operation(self.subject, **fields)
            case "update":
                return operations.update_operation(self.subject, **fields)
            case "transfer":
                postings = operations.postings_of(fields.pop("postings"))
                return operations.transfer_operation(postings, **fields)
            case "capture" | "void" | "reverse" as action:
                return operations.follow_up_operation(action, self.subject, **fields)
        return operations.conditional_record(
            transaction_id=self.id.bytes, user_id=self.subject, **self.fields
        )

    @property
    def http(self) -> tuple[str, str, dict[str, Any]]:
        """The method, the path below the API's root, and the JSON body."""
        body = {"id": self.id, **self.fields}
        match self.action:
            case "open":
                return "POST", "accounts", body | {"account": self.subject}
            case "update":
                return "PATCH", f"accounts/{self.subject}", body
            case "transfer":
                keys = "account", "amount", "currency"
                body["postings"] = [dict(zip(keys, one, strict=True)) for one in body["postings"]]
                return "POST", "transfers", body
            case "record":
                return "POST", "transactions", body | {"user_id": self.subject}
        return "POST", f"transfers/{self.subject}/{self.action}", body


class Teller:
    """A seeded source of requests. Clients report what they observe in `versions` and `last`."""

    def __init__(self, random: Random) -> None:
        self.versions: dict[str, int] = {}
        """The last version that a client observed of each account that is known to exist."""
        self.last: dict[str, UUID] = {}
        """The last record that a client wrote for each user."""
        self._random = random
        self._holds = deque([self._new_id()], maxlen=_REMEMBERED)
        self._posted = deque([self._new_id()], maxlen=_REMEMBERED)

    def any_account(self) -> str:
        """Return an account to read. It may not exist."""
        return self._random.choice((*ACCOUNTS, "ghost"))

    def any_user(self) -> str:
        """Return a user who has conditional records."""
        return self._random.choice(CUSTOMERS[:3])

    def draw(self) -> list[BankRequest]:
        """Return one request, or several transfers that must be sent as an ordered batch."""
        unopened = [name for name in ACCOUNTS if name not in self.versions]
        if unopened and not self._rarely():
            name = self._random.choice(unopened)
            return [BankRequest(self._new_id(), "open", name, ACCOUNTS[name])]
        draws = self._batch, self._payment, self._follow_up, self._record, self._admin, self._odd
        return self._random.choices(draws, (3, 6, 6, 3, 2, 2))[0]()

    def _batch(self) -> list[BankRequest]:
        """Return a deposit, followed by the payments that it funds.

        A long memo can make the deposit too large for a queue that has space for the payments.
        """
        path, amount = ("bank", *self._random.sample(CUSTOMERS, 3)), self._amount()
        steps = list(pairwise(path))[: self._random.randint(2, 3)]
        memos = self._random.choice((None, "deposit " * 125)), None, None
        return [
            self._transfer(_postings(source, target, amount), memo=memo)
            for (source, target), memo in zip(steps, memos, strict=False)
        ]

    def _payment(self) -> list[BankRequest]:
        random = self._random
        source, target, third = random.sample((*CUSTOMERS, "bank"), 3)
        postings, fields = _postings(source, target, self._amount()), dict[str, Any]()
        if not random.randrange(4):  # a fee, a posting that is netted, or an exchange
            fee, yen = self._amount(), str(random.randint(1, 9))
            seller, buyer = random.sample(("mint", "purse"), 2)
            postings += random.choice(
                (
                    _postings(source, third, fee),
                    _postings(target, source, "0.001" if self._rarely() else "0"),
                    _postings(seller, buyer, yen, "JPY"),
                )
            )
        if random.getrandbits(1):
            fields["hold_s"] = random.choice((1, 1, 2, 5, 600))
        if not random.randrange(5):
            fields["if_version"] = {source: self.versions.get(source, 1) + random.randrange(3) // 2}
        return [self._transfer(postings, **fields)]

    def _follow_up(self) -> list[BankRequest]:
        random = self._random
        action = random.choice(("capture", "capture", "void", "reverse", "reverse"))
        wants_hold = (action != "reverse") != self._rarely()
        original = random.choice(self._holds if wants_hold else self._posted)
        is_partial = action == "capture" and random.getrandbits(1)
        fields = {"amount": self._amount()} if is_partial else {}
        request = BankRequest(self._new_id(), action, str(original), fields)
        if not random.randrange(3):
            self._posted.append(request.id)
        return [request]

    def _record(self) -> list[BankRequest]:
        user = self.any_user()
        fields = {"kind": "note", "payload": self._amount(), "if_last": self.last.get(user)}
        return [BankRequest(self._new_id(), "record", user, fields)]

    def _admin(self) -> list[BankRequest]:
        """Return a request that opens an account again, or changes it."""
        random, name = self._random, self._random.choice(list(ACCOUNTS))
        if not random.randrange(3):
            other = {"decimals": 4} if name in self.versions and random.getrandbits(1) else {}
            return [BankRequest(self._new_id(), "open", name, ACCOUNTS[name] | other)]
        floor = random.choice(("0", "0", "-20", "15", "0.001"))
        changes = {"floor": floor}, {"closed": not random.randrange(4)}
        name = random.choice((*CUSTOMERS, "purse"))
        return [BankRequest(self._new_id(), "update", name, changes[bool(random.randrange(4))])]

    def _odd(self) -> list[BankRequest]:
        """Return a transfer that is likely to be declined."""
        postings = (
            _postings("bank", "ghost", "1"),
            _postings("bank", "purse", "1"),
            _postings("bank", "ada", "0.001"),
            _postings("mint", "purse", _HUGE, "JPY"),
        )
        return [self._transfer(self._random.choice(postings))]

    def _transfer(self, postings: list[tuple[str, str, str]], **fields: object) -> BankRequest:
        request = BankRequest(self._new_id(), "transfer", "", {"postings": postings, **fields})
        (self._holds if "hold_s" in fields else self._posted).append(request.id)
        return request

    def _amount(self) -> str:
        return self._random.choice(("1", "2.5", "5", "5", "10", "19.99", "40"))

    def _rarely(self) -> bool:
        return not self._random.randrange(8)

    def _new_id(self) -> UUID:
        return UUID(bytes=self._random.randbytes(16), version=4)


def _postings(
    source: str, target: str, amount: str, currency: str = "EUR"
) -> list[tuple[str, str, str]]:
    return [(source, f"-{amount}", currency), (target, amount, currency)]
