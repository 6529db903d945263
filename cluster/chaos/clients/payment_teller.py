"""Draws requests that use the payment rules of chain format 3 and later, and those of format 2."""

from collections import deque
from datetime import UTC, datetime
from random import Random
from typing import Any, Final, NamedTuple
from uuid import UUID

from bitnexus.cluster.chaos.clients.teller import (
    ACCOUNTS,
    CUSTOMERS,
    BankRequest,
    Teller,
    postings_between,
)
from bitnexus.cluster.checker.bank_decoding import ACCEPTED
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import MAX_GROUP_OPERATIONS
from bitnexus.node.protocol.input.identifiers import id_to_uuid

EXTRA_ACCOUNTS: Final[dict[str, dict[str, Any]]] = {
    "voucher": {"currency": "EUR", "decimals": 3, "floor": "-25.005", "metadata": {"tier": 1}},
    "loan": {"currency": "EUR", "floor": None, "ceiling": "0"},
}
_EURO_ACCOUNTS: Final = ("bank", *CUSTOMERS, *EXTRA_ACCOUNTS)
_DAYS: Final = ("1969-12-29", "1969-12-30", "1969-12-31")
"""Booking dates that precede the time of every block."""
_REMEMBERED: Final = 6
_FORCED_SHARE: Final = 0.15
"""The share of draws that are forced captures, and of the other requests that are forced."""
_ENDED: Final = frozenset({"not_held", "hold_expired", "already_reversed", "not_reversible"})
_STALLS: Final = tuple(f"stall-{number}" for number in range(12))
"""Accounts that only groups open which are too large, so that they never exist."""

type _Legs = list[tuple[str, str]]
"""Pairs of a debited and a credited account."""


class _Original(NamedTuple):
    id: UUID
    legs: _Legs
    is_hold: bool


class PaymentTeller(Teller):
    """A teller for format 3. A drawn list of requests may also be a group."""

    def __init__(self, random: Random, cluster_id: bytes) -> None:
        super().__init__(random, cluster_id)
        self.now_us = 0
        """The approximate block time, which clients keep current."""
        self.has_payment_rules = True
        """If False, the teller draws only requests that format 2 can hold."""
        self.adds_zeros = False
        """If True, some follow-ups have a posting of zero, which only format 4 ignores."""
        self.forces = False
        """If True, some requests are forced, which needs format 5."""
        self.max_group_operations = MAX_GROUP_OPERATIONS
        """The size of the largest group that a block can hold. It must be at least 5."""
        self._restrictions: deque[tuple[str, str]] = deque()
        self._last = _Original(self._new_id(), [("bank", "ada")], is_hold=True)
        """The newest transfer, which may be in flight or in the same group."""
        self._undecided: dict[UUID, _Original] = {}
        self._originals: dict[UUID, _Original] = {}
        """The original of each undecided follow-up."""
        self._accepted = {one: deque[_Original](maxlen=_REMEMBERED) for one in (False, True)}
        """The recent transfers (False) and holds (True) that are not known to have ended."""
        self._closed_holds = deque[_Original](maxlen=_REMEMBERED)
        """The recent holds that were declined or are known to have ended."""

    def observe(self, request_id: UUID, verdict: str) -> None:
        """Receive a verdict, so that most follow-ups name a transfer that is still open."""
        transfer = self._undecided.pop(request_id, None)
        if transfer is not None and verdict == ACCEPTED:
            self._accepted[transfer.is_hold].append(transfer)
        elif transfer is not None and transfer.is_hold and verdict == "insufficient_funds":
            self._closed_holds.append(transfer)
        original = self._originals.pop(request_id, None)
        if original and verdict in _ENDED and original in self._accepted[original.is_hold]:
            self._accepted[original.is_hold].remove(original)
            if original.is_hold:
                self._closed_holds.append(original)

    def any_account(self) -> str:
        """Return an account to read. It may not exist."""
        return self._random.choice((*ACCOUNTS, *EXTRA_ACCOUNTS, "ghost"))

    def rival(self, members: list[BankRequest]) -> list[BankRequest]:
        """Return a single request, or another group, that uses the id of a group's member."""
        contested = self._random.choice(members)._replace(linked=None, signatures=())
        if self._random.getrandbits(1):
            return self.signed([contested])
        others = [contested, *self._plain_payment()]
        return self.signed(linked(self._random.sample(others, len(others))))

    def _draw(self) -> list[BankRequest]:
        random = self._random
        is_opening = not ACCOUNTS.keys() <= self.versions.keys()
        if not self.has_payment_rules or random.random() < (0.7 if is_opening else 0.25):
            return super()._draw()
        unopened = [name for name in EXTRA_ACCOUNTS if name not in self.versions]
        if unopened and random.getrandbits(1):
            return [self._request("open", unopened[0], EXTRA_ACCOUNTS[unopened[0]])]
        if self.forces and random.random() < _FORCED_SHARE:
            return random.choice((self._forced_capture, self._forced_clearing))()
        draws = self._single, self._group, self._simple_batch, self._oversized_group
        return random.choices(draws, (200, 70, 30, 1))[0]()

    def _single(self) -> list[BankRequest]:
        draws = self._sourced, self._plain_payment, self._part, self._control, self._period
        return self._random.choices(draws, (4, 4, 10, 3, 1))[0]()

    def _group(self) -> list[BankRequest]:
        """Return random operations, or a deposit and the payment that it funds."""
        random = self._random
        if random.randrange(3):
            return linked([self._single()[0] for _ in range(random.choice((1, 2, 2, 3, 5)))])
        payer, payee = random.sample(CUSTOMERS, 2)
        legs = ("bank", payer), (payer, payee)
        return linked([self._pay([leg], {"postings": self._lines([leg])}) for leg in legs])

    def _oversized_group(self) -> list[BankRequest]:
        """Return a group that would change more than 1,000 account states."""
        if self.max_group_operations < MAX_GROUP_OPERATIONS:
            return self._group()
        postings = [line for name in _STALLS for line in postings_between("bank", name, "1")]
        members = [BankRequest(self._new_id(), "open", one, ACCOUNTS["bank"]) for one in _STALLS]
        while len(members) < MAX_GROUP_OPERATIONS:
            members.append(BankRequest(self._new_id(), "transfer", "", {"postings": postings}))
        return linked(members)

    def _simple_batch(self) -> list[BankRequest]:
        """Return several simple transfers among accounts without keys."""
        legs = [self._random.sample(("bank", "bank", "ada", "eve"), 2) for _ in range(8)]
        return [
            self._transfer(postings_between(source, target, "1"), **self._date())
            for source, target in legs
            if source != target
        ] or self._single()

    def _sourced(self) -> list[BankRequest]:
        random = self._random
        target, *sources = random.sample(_EURO_ACCOUNTS, random.randint(2, 4))
        bounds = random.choice(
            (
                {"amount": self._amount()},
                {"up_to": self._amount()},
                {"up_to": "40", "at_least": random.choice(("0", "5"))},
                {"up_to": "all"},
                {"up_to": "all", "at_least": "0"},
            )
        )
        fields = {"sources": sources, "to": target, "currency": "EUR", **bounds}
        return [self._pay([(source, target) for source in sources], fields)]

    def _plain_payment(self) -> list[BankRequest]:
        """Return a payment with one leg, or with two legs that share an account."""
        first, second, third = self._random.sample(_EURO_ACCOUNTS, 3)
        first = self._random.choice((first, "bank")) if "bank" not in {second, third} else first
        extra = self._random.choice(([], [], [(first, third)], [(third, second)]))
        legs = [(first, second), *extra]
        return [self._pay(legs, {"postings": self._lines(legs)})]

    def _pay(self, legs: _Legs, fields: dict[str, Any]) -> BankRequest:
        random = self._random
        if is_hold := bool(random.getrandbits(1)):
            fields["hold_s"] = random.choice((1, 2, 5, 600))
        if self._rarely():
            bounds = random.choice(({"min": "5"}, {"max": "10"}, {"min": "0", "max": "0"}))
            fields["if_available"] = {random.choice(CUSTOMERS): bounds}
        request = self._request("transfer", "", fields | self._date())
        self._remember(request.id, legs, is_hold=is_hold)
        return request

    def _part(self) -> list[BankRequest]:
        """Return a follow-up, usually for a part of a recent transfer."""
        random = self._random
        action = random.choice(("capture", "capture", "void", "reverse", "reverse", "increase"))
        accepted = self._accepted[action != "reverse"]
        if not accepted and not self._rarely():
            return self._plain_payment()
        original = random.choice(accepted) if accepted and not self._rarely() else self._last
        leg = random.choice(original.legs)
        leg = leg[::-1] if (action == "reverse") != self._rarely() else leg
        amount = random.choice(("0.5", "1", "1", "2.5", "5"))
        parts: list[dict[str, Any]] = [{"amount": amount}] * 3
        parts.append({"postings": postings_between(*leg, amount)})
        if self.adds_zeros:
            zero = self.any_account(), "0", random.choice(("EUR", "EUR", "JPY"))
            parts += [{"postings": [*postings_between(*leg, amount), zero]}] * 2
        parts.append({"hold_s": random.choice((1, 3))} if action == "increase" else {})
        fields = random.choice(parts) | self._date()
        if action == "capture" and random.randrange(3):
            fields["final"] = False
        request = self._request(action, str(original.id), fields)
        self._originals[request.id] = original
        if action == "capture":
            self._remember(request.id, original.legs, is_hold=False)
        return [request]

    def _forced_capture(self) -> list[BankRequest]:
        """Return a forced capture of a recent hold, which may be open, ended or declined."""
        holds = [*self._accepted[True], *self._closed_holds, self._last]
        return [self._forced_capture_of(self._random.choice(holds))]

    def _forced_clearing(self) -> list[BankRequest]:
        """Return a forced group: a hold, perhaps its increase or end, captures and a reversal."""
        random = self._random
        payer, payee, other = random.sample(_EURO_ACCOUNTS, 3)
        legs = [(payer, payee), *random.choice(([], [], [(payer, other)], [(other, payee)]))]
        fields = {"postings": self._lines(legs), "hold_s": random.choice((1, 600)), "force": True}
        members = [self._request("transfer", "", fields)]
        hold = _Original(members[0].id, legs, is_hold=True)
        self._remember(hold.id, legs, is_hold=True)
        action = random.choice(("", "increase", "void", "capture"))
        if action == "increase":
            added = {"postings": self._lines(legs), "force": True}
            members.append(self._request(action, str(hold.id), added))
        elif action:
            members.append(self._request(action, str(hold.id), {}))
        members += [self._forced_capture_of(hold) for _ in range(random.randint(1, 2))]
        if random.getrandbits(1):
            members.append(self._request("reverse", str(members[-1].id), {"force": True}))
        return linked(members)

    def _forced_capture_of(self, hold: _Original) -> BankRequest:
        random = self._random
        legs = random.sample(hold.legs, random.randint(1, len(hold.legs)))
        parts: list[dict[str, Any]] = [{"amount": self._amount()}, {"postings": self._lines(legs)}]
        fields = random.choice(parts) | {"force": True, "final": bool(random.getrandbits(1))}
        request = self._request("capture", str(hold.id), fields | self._date())
        self._remember(request.id, hold.legs, is_hold=False)
        return request

    def _control(self) -> list[BankRequest]:
        """Return a change of an account. Freezes and ceilings are lifted soon, oldest first."""
        random, name = self._random, self._random.choice((*CUSTOMERS, "ada", "eve", "voucher"))
        if len(self._restrictions) > random.randrange(3):
            name, field = self._restrictions.popleft()
            return [self._request("update", name, {field: None})]
        if self._accepted[True] and random.getrandbits(1):  # between a hold and its capture
            payee = self._accepted[True][-1].legs[0][1]
            name = payee if payee in CUSTOMERS else name
        changes: list[dict[str, Any]] = [
            {"frozen": "debits"},
            {"frozen": "all"},
            {"ceiling": "0"},
            {"ceiling": random.choice(("10", "50"))},
            {"metadata": {"tier": random.randrange(3)}},
        ]
        change = random.choice(changes)
        self._restrictions.extend((name, field) for field in change if field != "metadata")
        return [self._request("update", name, change)]

    def _period(self) -> list[BankRequest]:
        through = self._random.choice((*_DAYS, _DAYS[1], None, "9999-12-31"))
        return [self._request("lock_period", "", {"through": through})]

    def _request(self, action: str, subject: str, fields: dict[str, Any]) -> BankRequest:
        if self._rarely():
            until_s = max(0, self.now_us // 1_000_000 + self._random.choice((0, 1, 1, 60)))
            fields = fields | {"valid_until": datetime.fromtimestamp(until_s, UTC).isoformat()}
        if self.forces and takes_force(action, fields) and self._random.random() < _FORCED_SHARE:
            fields = fields | {"force": True}
        text = f"order-{self._random.getrandbits(64)}" if self._rarely() else None
        request_id = self._new_id() if text is None else id_to_uuid(text)
        return BankRequest(request_id, action, subject, fields, text_id=text)

    def _remember(self, transfer: UUID, legs: _Legs, *, is_hold: bool) -> None:
        self._last = self._undecided[transfer] = _Original(transfer, legs, is_hold)

    def _lines(self, legs: _Legs) -> list[tuple[str, str, str]]:
        return [line for leg in legs for line in postings_between(*leg, self._amount())]

    def _date(self) -> dict[str, Any]:
        return {} if self._random.randrange(5) else {"date": self._random.choice(_DAYS)}


def takes_force(action: str, fields: dict[str, Any]) -> bool:
    """Return True if a valid request stays valid with `force`."""
    if action == "capture":
        return bool(fields.get("amount") or fields.get("postings"))
    return action in {"transfer", "increase", "reverse"} and "up_to" not in fields


def linked(requests: list[BankRequest]) -> list[BankRequest]:
    """Make unsigned requests the members of a group."""
    members = link([request.raw for request in requests])
    return [one._replace(linked=raw) for one, raw in zip(requests, members, strict=True)]
