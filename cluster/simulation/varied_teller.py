"""A teller whose mix of requests differs by seed, and that draws amounts at their limits.

Bugs in arithmetic show at the limits of integer types and of an account's funds. Bugs in one
feature show if a run uses that feature much more often than an even mix would.
"""

from collections.abc import Mapping
from fractions import Fraction
from random import Random
from typing import Any, Final

from bitnexus.cluster.chaos.clients.payment_teller import PaymentTeller, linked
from bitnexus.cluster.chaos.clients.teller import CUSTOMERS, BankRequest, postings_between
from bitnexus.cluster.checker.bank_model import Account
from bitnexus.consensus.accounts.amounts import UNITS_LIMIT, canonical_amount, format_units

EURO_DECIMALS: Final = 2
LIMITS: Final = (1, 2**31, 2**32, 2**53, 2**63, 2**64, 10**19, 2**96, UNITS_LIMIT // 2, UNITS_LIMIT)
"""The numbers of cents near which amounts are drawn."""
LIMIT_SHARES: Final = (0.05, 0.2, 0.5)
"""The choices for the share of a seed's amounts that are near one of `LIMITS`."""
LARGE_DEPOSITS: Final = 0.1
HOLDS_WITH_FOLLOW_UPS: Final = 0.1
DATE_TRIES: Final = (1, 1, 8)
"""The choices for how often a request may draw a booking date."""
EMPHASIS: Final = (1, 1, 1, 8)
"""The choices for the factor by which a seed prefers one kind of request."""
GUESTS: Final = 3
MAX_JOURNAL_ITEMS: Final = 7
REPEATED_ITEMS: Final = 0.1
CONTESTED_ITEMS: Final = 0.2
"""The shares of a journal's items that repeat the previous group, or reuse an earlier id."""


class VariedTeller(PaymentTeller):
    def __init__(self, random: Random, cluster_id: bytes) -> None:
        super().__init__(random, cluster_id)
        self.accounts: Mapping[str, Account] = {}
        """The committed accounts, which clients keep current."""
        self._limit_share = random.choice(LIMIT_SHARES)
        self._date_tries = random.choice(DATE_TRIES)
        weights = {
            self._sourced: 4,
            self._plain_payment: 4,
            self._exact_payment: 2,
            self._part: 10,
            self._control: 3,
            self._period: 3,
            self._admin: 2,
            self._short_lived_account: 1,
        }
        self._draws = list(weights)
        self._weights = [weight * random.choice(EMPHASIS) for weight in weights.values()]

    def draw_evenly(self) -> list[BankRequest]:
        """Return one request, with the same chance for each kind of state that it can change."""
        draws = self._plain_payment, self._part, self._control, self._period, self._record
        return self.signed(self._random.choice(draws)())

    def draw_journal(self) -> list[list[BankRequest]]:
        """Return the items of a batch with groups. An item may repeat or contest an earlier one."""
        random, items = self._random, [self._group()]
        for _ in range(random.randint(2, MAX_JOURNAL_ITEMS)):
            draw = random.random()
            if draw < REPEATED_ITEMS and items[-1][0].linked:
                items.append(items[-1])
            elif draw < REPEATED_ITEMS + CONTESTED_ITEMS:
                items.append(linked([*self._plain_payment(), self._contested(items)]))
            else:
                items.append(self._group() if random.randrange(3) else self._single()[:1])
        return items

    def _contested(self, items: list[list[BankRequest]]) -> BankRequest:
        return self._random.choice(self._random.choice(items))._replace(linked=None)

    def _draw(self) -> list[BankRequest]:
        is_ready = self.has_payment_rules and set(CUSTOMERS) <= self.accounts.keys()
        if is_ready and self._random.random() < LARGE_DEPOSITS:
            return self._large_deposit()
        if is_ready and self._random.random() < HOLDS_WITH_FOLLOW_UPS:
            return self._hold_with_follow_ups()
        return super()._draw()

    def _large_deposit(self) -> list[BankRequest]:
        """Return a deposit near a limit, and a payment of the same amount or of all funds."""
        payer, payee = self._random.sample(CUSTOMERS, 2)
        amount = self._near(self._random.choice(LIMITS))
        sourced = {"sources": [payer], "to": payee, "currency": "EUR"}
        payments: list[dict[str, Any]] = [
            {"postings": postings_between(payer, payee, amount)},
            sourced | {"amount": amount},
            sourced | {"up_to": "all"},
        ]
        deposit = self._transfer(postings_between("bank", payer, amount))
        return [deposit, self._pay([(payer, payee)], self._random.choice(payments))]

    def _hold_with_follow_ups(self) -> list[BankRequest]:
        """Return a hold, an increase, a partial capture and reversals of that capture.

        A short run rarely has time for this sequence if each request waits for a verdict.
        """
        random = self._random
        payee, other = random.sample(CUSTOMERS, 2)
        legs = [("bank", payee)]
        second_legs = (
            postings_between("bank", other, "5"),
            postings_between("loan", payee, "5"),
            postings_between("mint", "purse", "5", "JPY"),
        )
        postings = postings_between("bank", payee, "5")
        postings += random.choice(second_legs) if random.getrandbits(1) else []
        hold = self._transfer(postings, hold_s=random.choice((2, 600)), reference=payee)
        increase = self._request("increase", str(hold.id), {"amount": self._amount()})
        capture = self._request("capture", str(hold.id), {"amount": "2.5", "final": False})
        self._remember(hold.id, legs, is_hold=True)
        self._remember(capture.id, legs, is_hold=False)
        parts: list[dict[str, Any]] = [{}, {"amount": "1"}, {"amount": "2.5"}, {"amount": "5"}]
        reversals = [
            self._request("reverse", str(capture.id), part) for part in random.sample(parts, 2)
        ]
        return [hold, self._any_follow_up(hold, payee, other), increase, capture, *reversals]

    def _short_lived_account(self) -> list[BankRequest]:
        """Return a new account, and its closing, reopening and payments in a random order."""
        name = f"guest-{self._random.randrange(GUESTS)}"
        updates: list[dict[str, Any]] = [{"closed": True}, {"closed": False}, {"floor": None}]
        requests = [self._request("update", name, fields) for fields in updates]
        legs = ("bank", name), (name, "bank")
        requests += [self._pay([leg], {"postings": postings_between(*leg, "1")}) for leg in legs]
        self._random.shuffle(requests)
        return [self._request("open", name, {"currency": "EUR"}), *requests]

    def _any_follow_up(self, hold: BankRequest, payee: str, other: str) -> BankRequest:
        """Return a follow-up whose account, amount and currency may each not fit the hold."""
        choice = self._random.choice
        account, amount = choice((payee, payee, other)), choice(("1", "0.001"))
        postings = postings_between("bank", account, amount, choice(("EUR", "EUR", "JPY")))
        action = choice(("increase", "void", "capture"))
        return self._request(action, str(hold.id), {"postings": postings})

    def _sourced(self) -> list[BankRequest]:
        (request,) = super()._sourced()
        currency = "JPY" if self._rarely() else "EUR"
        return [request._replace(fields=request.fields | {"currency": currency})]

    def _single(self) -> list[BankRequest]:
        return self._random.choices(self._draws, self._weights)[0]()

    def _exact_payment(self) -> list[BankRequest]:
        """Return a payment that takes an account to its floor or ceiling, give or take a cent."""
        gaps: list[tuple[tuple[str, str], Fraction]] = []
        for name, account in self.accounts.items():
            if account.currency == "EUR" and account.floor is not None:
                gaps.append(((name, "bank"), account.available - account.floor))
            if account.currency == "EUR" and account.ceiling is not None:
                gaps.append((("bank", name), account.ceiling - account.balance))
        if not gaps:
            return self._plain_payment()
        leg, gap = self._random.choice(gaps)
        amount = self._near(int(gap * 10**EURO_DECIMALS))
        return [self._pay([leg], {"postings": postings_between(*leg, amount)})]

    def _part(self) -> list[BankRequest]:
        """Return a follow-up whose amount can be as large as any payment."""
        (request,) = super()._part()
        if "amount" in request.fields and self._random.random() < self._limit_share:
            request = request._replace(fields=request.fields | {"amount": self._amount()})
        return [request]

    def _amount(self) -> str:
        if self._random.random() < self._limit_share:
            return self._near(self._random.choice(LIMITS))
        return super()._amount()

    def _near(self, cents: int) -> str:
        """Return a valid amount that differs from `cents` by at most one cent, if there is one."""
        cents += self._random.choice((-1, 0, 1))
        return canonical_amount(format_units(min(max(1, cents), UNITS_LIMIT - 1), EURO_DECIMALS))

    def _date(self) -> dict[str, Any]:
        for _ in range(self._date_tries):
            if date := super()._date():
                return date
        return {}
