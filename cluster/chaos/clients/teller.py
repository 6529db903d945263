"""Draws the requests of the account workloads, for chaos runs, the simulator and model tests.

A few small accounts and recently used ids make requests collide. Some requests are bound to be
declined, so that every decline reason occurs. Keys come from a small pool, and each request is
signed by all, some or none of them.
"""

from collections import deque
from itertools import pairwise
from random import Random
from typing import Any, Final, NamedTuple
from uuid import UUID

from nacl.signing import SigningKey

from bitnexus.consensus.accounts.operations import Draw, Posting, Signature
from bitnexus.consensus.accounts.signatures import signed_bytes, with_signatures
from bitnexus.consensus.transaction import encode_transaction
from bitnexus.node.protocol.input import operations

CUSTOMERS: Final = ("ada", "bob", "eve", "shop", "club")
ACCOUNTS: Final[dict[str, dict[str, Any]]] = {
    "bank": {"currency": "EUR", "floor": None},
    **{name: {"currency": "EUR", "floor": "0"} for name in CUSTOMERS},
    "mint": {"currency": "JPY", "floor": None},
    "purse": {"currency": "JPY", "floor": "-5"},
}
_SIGNING_KEYS: Final = [SigningKey(bytes([number]) * 32) for number in (1, 2, 3)]
KEYS: Final = [bytes(key.verify_key).hex() for key in _SIGNING_KEYS]
_LOCKS: Final[dict[str, dict[str, Any]]] = {
    "bob": {"keys": KEYS[:1]},
    "shop": {"keys": KEYS[1:], "threshold": 2},
    "club": {"keys": KEYS, "threshold": 2},
}
_HUGE: Final = "6" + "0" * 37
"""An amount of yen that overflows an account the second time."""
_REMEMBERED: Final = 6
BURST_PAYER: Final = "bank"
"""The account that a burst of holds debits. It has no floor and no keys, and is never closed."""
_BURST_PAYEE: Final = "venue"
_BURST_SIZES: Final = (20, 20, 20, 80, 80, 240)
"""The larger bursts exceed the leader's shortest expiry slice and its limit per block."""


class BankRequest(NamedTuple):
    """An operation. `subject` is an account, a user or the original's id, as in the HTTP path."""

    id: UUID
    action: str
    subject: str
    fields: dict[str, Any]
    signatures: tuple[Signature, ...] = ()
    text_id: str | None = None
    """The text that HTTP clients send in place of `id`, which is derived from it."""
    linked: bytes | None = None
    """The unsigned bytes of a member of a group."""

    @property
    def raw(self) -> bytes:
        """The canonical bytes of the operation, or of a record without condition and signatures."""
        return with_signatures(self.linked or self._content, self.signatures)

    @property
    def _content(self) -> bytes:
        fields: dict[str, Any] = {**self.fields, "operation_id": self.id}
        if "postings" in fields:
            fields["postings"] = operations.postings_of(fields["postings"])
        match self.action:
            case "open":
                return operations.open_operation(self.subject, **fields)
            case "update":
                return operations.update_operation(self.subject, **fields)
            case "lock_period":
                return operations.lock_operation(**fields)
            case "transfer":
                moved = fields.pop("postings") if "postings" in fields else _pop_draw(fields)
                return operations.transfer_operation(moved, **fields)
            case "capture" | "void" | "reverse" | "increase" as action:
                return operations.follow_up_operation(action, self.subject, **fields)
        encode = operations.conditional_record if "if_last" in fields else encode_transaction
        return encode(transaction_id=self.id.bytes, user_id=self.subject, **self.fields)

    @property
    def http(self) -> tuple[str, str, dict[str, Any]]:
        """The method, the path below the API's root, and the JSON body."""
        body = {"id": self.text_id or self.id, **self.fields}
        for name in ("floor", "ceiling", "frozen", "through"):
            if name in body and body[name] is None:
                body[name] = "none"
        if "postings" in body:
            keys = "account", "amount", "currency"
            body["postings"] = [
                dict(zip(keys, one, strict=True)) for one in self.fields["postings"]
            ]
        if self.signatures:
            body["signatures"] = [
                {"key": one.key.hex(), "signature": one.signature.hex()} for one in self.signatures
            ]
        match self.action:
            case "open":
                return "POST", "accounts", body | {"account": self.subject}
            case "update":
                return "PATCH", f"accounts/{self.subject}", body
            case "lock_period":
                return "POST", "period-locks", body | {"reopen": True}
            case "transfer":
                return "POST", "transfers", body
            case "record":
                return "POST", "transactions", body | {"user_id": self.subject}
        return "POST", f"transfers/{self.subject}/{self.action}", body

    @property
    def member(self) -> dict[str, dict[str, Any]]:
        """The JSON of this request in `POST /operations`."""
        field = "account" if self.action in {"open", "update"} else "original"
        return {self.action: self.http[2] | ({field: self.subject} if self.subject else {})}


class Teller:
    """A seeded source of requests. Clients report what they observe in its public attributes."""

    def __init__(self, random: Random, cluster_id: bytes) -> None:
        self._cluster_id = cluster_id
        self.versions: dict[str, int] = {}
        """The last version that a client observed of each account that is known to exist."""
        self.last: dict[str, UUID] = {}
        """The last record that a client wrote for each user."""
        self.open_holds: list[UUID] = []
        """Holds that a client has observed to be open. Some may be past their deadline."""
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
        return self.signed(self._draw())

    def signed(self, requests: list[BankRequest]) -> list[BankRequest]:
        """Return the requests with the signatures of a new choice of keys."""
        keys = self._random.sample(_SIGNING_KEYS, self._random.choice((0, 0, 1, 2, 3, 3, 3, 3)))
        messages = [signed_bytes(self._cluster_id, request.raw) for request in requests]
        return [
            request._replace(signatures=tuple(_signature(key, message) for key in keys))
            for request, message in zip(requests, messages, strict=True)
        ]

    def burst_accounts(self) -> list[BankRequest]:
        """Return the requests that open the accounts of `hold_burst`, which may already exist."""
        return [
            BankRequest(self._new_id(), "open", name, ACCOUNTS[BURST_PAYER])
            for name in (BURST_PAYER, _BURST_PAYEE)
        ]

    def hold_burst(self, batch_limit: int) -> list[list[BankRequest]]:
        """Return holds with the same duration, in batches of at most `batch_limit`."""
        size, hold_s = self._random.choice(_BURST_SIZES), self._random.choice((1, 1, 2))
        holds = [self.hold(hold_s) for _ in range(size)]
        return [holds[start : start + batch_limit] for start in range(0, size, batch_limit)]

    def hold(self, hold_s: int) -> BankRequest:
        """Return a hold between the accounts of `burst_accounts`."""
        postings = postings_between(BURST_PAYER, _BURST_PAYEE, self._amount())
        return self._transfer(postings, hold_s=hold_s)

    def _draw(self) -> list[BankRequest]:
        unopened = [name for name in ACCOUNTS if name not in self.versions]
        if unopened and not self._rarely():
            name = self._random.choice(unopened)
            return [BankRequest(self._new_id(), "open", name, _definition(name))]
        draws = self._batch, self._payment, self._follow_up, self._record, self._admin, self._odd
        return self._random.choices(draws, (3, 6, 7, 3, 3, 2))[0]()

    def _batch(self) -> list[BankRequest]:
        """Return a deposit, followed by the payments that it funds.

        A long memo can make the deposit too large for a queue that has space for the payments.
        """
        path, amount = ("bank", *self._random.sample(CUSTOMERS, 3)), self._amount()
        steps = list(pairwise(path))[: self._random.randint(2, 3)]
        memos = self._random.choice((None, "deposit " * 125)), None, None
        return [
            self._transfer(postings_between(source, target, amount), memo=memo)
            for (source, target), memo in zip(steps, memos, strict=False)
        ]

    def _payment(self) -> list[BankRequest]:
        random = self._random
        source, target, third = random.sample((*CUSTOMERS, "bank"), 3)
        postings, fields = postings_between(source, target, self._amount()), dict[str, Any]()
        if not random.randrange(4):  # a fee, a posting that is netted, or an exchange
            fee, yen = self._amount(), str(random.randint(1, 9))
            seller, buyer = random.sample(("mint", "purse"), 2)
            postings += random.choice(
                (
                    postings_between(source, third, fee),
                    postings_between(target, source, "0.001" if self._rarely() else "0"),
                    postings_between(seller, buyer, yen, "JPY"),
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
        holds = random.choice((self._holds, self.open_holds or self._holds))
        original = random.choice(holds if wants_hold else self._posted)
        is_partial = action == "capture" and random.getrandbits(1)
        fields = {"amount": self._amount()} if is_partial else {}
        request = BankRequest(self._new_id(), action, str(original), fields)
        if not random.randrange(3):  # a reversal of this request, or another of the original
            self._posted.append(random.choice((request.id, original)))
        return [request]

    def _record(self) -> list[BankRequest]:
        user = self.any_user()
        fields = {"kind": "note", "payload": self._amount(), "if_last": self.last.get(user)}
        if not self._random.randrange(3):
            del fields["if_last"]
        return [BankRequest(self._new_id(), "record", user, fields)]

    def _admin(self) -> list[BankRequest]:
        """Return a request that opens an account again, or changes it."""
        random, name = self._random, self._random.choice(list(ACCOUNTS))
        if not random.randrange(3):
            others: list[dict[str, Any]] = [{}, {"decimals": 4}, self._lock()]
            other = random.choice(others) if name in self.versions else {}
            return [BankRequest(self._new_id(), "open", name, _definition(name) | other)]
        floor = {"floor": random.choice(("0", "0", "-20", "-30", "15", "0.001"))}
        closed = {"closed": not random.randrange(4)}
        changes: list[dict[str, Any]] = [floor, floor, closed, self._lock()]
        name = random.choice((*CUSTOMERS, "purse"))
        return [BankRequest(self._new_id(), "update", name, random.choice(changes))]

    def _lock(self) -> dict[str, Any]:
        """Return the fields that give an account some keys, or no keys."""
        keys = self._random.sample(KEYS, self._random.randint(0, len(KEYS)))
        threshold = self._random.randint(1, len(keys)) if keys else None
        return {"keys": keys, "threshold": threshold}

    def _odd(self) -> list[BankRequest]:
        """Return a transfer that is likely to be declined."""
        postings = (
            postings_between("bank", "ghost", "1"),
            postings_between("bank", "purse", "1"),
            postings_between("bank", "ada", "0.001"),
            postings_between("mint", "purse", _HUGE, "JPY"),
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


def _pop_draw(fields: dict[str, Any]) -> tuple[Posting, ...] | Draw:
    """Remove the fields of a transfer from sources, which are named as in HTTP."""
    amount = fields.pop("amount", None)
    at_least, up_to = fields.pop("at_least", amount), fields.pop("up_to", amount)
    accounts = fields.pop("sources"), fields.pop("to"), fields.pop("currency")
    return operations.draw_of(*accounts, at_least=at_least, up_to=None if up_to == "all" else up_to)


def _definition(name: str) -> dict[str, Any]:
    return ACCOUNTS[name] | _LOCKS.get(name, {})


def _signature(key: SigningKey, message: bytes) -> Signature:
    return Signature(bytes(key.verify_key), key.sign(message).signature)


def postings_between(
    source: str, target: str, amount: str, currency: str = "EUR"
) -> list[tuple[str, str, str]]:
    return [(source, f"-{amount}", currency), (target, amount, currency)]
