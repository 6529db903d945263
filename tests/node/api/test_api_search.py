"""The filters of `activity`, compared with the reference model."""

import itertools
import random
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from fractions import Fraction

import pytest

from bitnexus import DeclinedError, RejectedError, UsageError
from bitnexus.cluster.checker.bank_model import Bank, Request
from bitnexus.node.books import read_budget
from bitnexus.testing import MemoryLedger

CUSTOMERS = ("ada", "bob", "shop")
CURRENCIES = ("EUR", "USD")
AMOUNTS = ("0.01", "5", "10", "49.9", "49.91", "100")
DAYS = ("2026-02-28", "2026-03-01", "2026-03-31", "2026-04-01")
KEYS = ("invoice", "a.b", "x&y=z é+%")
VALUES = {  # each stored value, with the texts that find it
    "text": ("1042", {"1042"}),
    "number": (1042, {"1042", "1042.0"}),
    "one": (1, {"1"}),
    "true": (True, {"true"}),
    "fraction": (49.9, {"49.9", "49.90"}),
    "space": ("a b", {"a b"}),
    "plus": ("a+b", {"a+b"}),
    "empty": ("", {""}),
    "null": (None, set()),
    "list": (["1042"], set()),
    "object": ({"invoice": "1042"}, set()),
}
TEXTS = sorted({"null", "01042", " 1042", "A B"}.union(*(texts for _, texts in VALUES.values())))
MEMOS = {  # each memo, with the texts that find it
    "Rent for März": {"RENT", "MÄRZ", "ma\u0308rz", "r"},
    "Straße 100%": {"STRASSE", "0%", "r"},
    "Marz": {"r"},
    "KİRA KASIM": {"kira", "KIRA", "kas\u0131m", "r"},
}
PARTS = sorted({"_", ".*"}.union(*MEMOS.values()))


@dataclass
class Sent:
    """A transfer as it was sent, and as the model has decided it."""

    id: str
    original: Sent | None
    is_accepted: bool
    postings: list
    changed: set
    readers: set
    """The customers whose tokens may read the transfer."""
    day: str
    memo: str | None
    metadata: dict

    def line(self):
        return [self, *self.original.line()] if self.original else [self]


class History:
    """Sends random operations to a ledger and to the reference model."""

    def __init__(self, ledger, chance):
        self.ledger, self.chance, self.bank, self.sent = ledger, chance, Bank(), []
        self.bank.chain_format = 3
        for customer, currency in itertools.product(CUSTOMERS, CURRENCIES):
            name = f"{customer}:{currency}"
            ledger.open_account(name, currency=currency, floor="-200")
            opening = {"currency": currency, "decimals": 2, "floor": Fraction(-200)}
            self.bank.apply([Request(id=name, action="open", subject=name, **opening)])

    def add_transfer(self):
        chance, lines = self.chance, []
        payer, *payees = chance.sample(CUSTOMERS, chance.choice((2, 2, 3)))
        hold_s = chance.choice((None, 3600))
        for currency in chance.sample(CURRENCIES, 1 if hold_s else chance.choice((1, 2))):
            credits_ = [(f"{one}:{currency}", Decimal(chance.choice(AMOUNTS))) for one in payees]
            debit = f"{payer}:{currency}", -sum(amount for _, amount in credits_)
            lines += [(name, amount, currency) for name, amount in (debit, *credits_)]
        postings = tuple((name, Fraction(amount), currency) for name, amount, currency in lines)
        sent, _ = self._send(
            "transfer",
            None,
            {"postings": lines, "hold_s": hold_s},
            postings=postings,
            hold_s=hold_s,
        )
        sent.postings, sent.readers = postings, {payer, *payees} if sent.is_accepted else {payer}

    def add_follow_up(self):
        bookings = self.bank.bookings
        original = self.chance.choice(
            [one for one in self.sent if one.id in bookings and bookings[one.id].signs]
        )
        signs = bookings[original.id].signs
        is_held = bookings[original.id].status == "held"
        action = self.chance.choice(("capture", "capture", "void")) if is_held else "reverse"
        amount = self.chance.choice((None, "5"))
        sent, effect = self._send(
            action, original, {"amount": amount}, amount=amount and Fraction(amount)
        )
        moved = [(name, one.amount, one.currency) for name, one in effect.accounts.items()]
        sent.postings = [posting for posting in moved if posting[1]]
        if not sent.is_accepted and amount:
            sent.postings = [(name, Fraction(amount), unit) for name, _, unit in original.postings]
        elif not sent.is_accepted and action != "void":
            sent.postings = original.postings
        readers = [name for name in signs if sent.is_accepted or signs[name] > 0]
        sent.readers = {name.partition(":")[0] for name in readers}

    def _send(self, action, original, arguments, **request):
        chance = self.chance
        keys = chance.sample(KEYS, chance.randrange(3))
        metadata = {key: chance.choice(list(VALUES)) for key in keys}
        payload = {key: VALUES[kind][0] for key, kind in metadata.items()}
        memo, day = chance.choice([None, None, *MEMOS]), chance.choice(DAYS)
        details = {"memo": memo, "date": day, "metadata": payload or chance.choice((None, ["a"]))}
        subject = [original.id] if original else []
        try:
            made = getattr(self.ledger, action)(*subject, **arguments, **details)
        except DeclinedError as decline:
            made = decline
        sent_id = str(made.id)
        (effect,) = self.bank.apply(
            [
                Request(
                    id=sent_id, action=action, subject="", original=[*subject, None][0], **request
                )
            ]
        )
        assert bool(effect.reasons) == isinstance(made, DeclinedError)
        changed = {name.partition(":")[0] for name in effect.accounts}
        sent = Sent(sent_id, original, not effect.reasons, [], changed, set(), day, memo, metadata)
        self.sent.append(sent)
        return sent, effect


def draw_filters(chance):
    low, high = sorted(chance.choices(AMOUNTS, k=2), key=Decimal)
    since, until = sorted(chance.choices(DAYS, k=2))
    keys = chance.sample(KEYS, chance.choice((1, 1, 1, 2)))
    filters = {
        "metadata": {key: chance.choice(TEXTS) for key in keys},
        "min_amount": low,
        "max_amount": high,
        "currency": chance.choice(CURRENCIES),
        "since": since,
        "until": until,
        "memo": chance.choice(PARTS),
    }
    names = chance.choice([["metadata"], ["memo"], ["min_amount", "max_amount", "currency"], []])
    return {name: filters[name] for name in (*names, *chance.sample(list(filters), not names))} | {
        name: value for name, value in filters.items() if chance.random() < 0.1
    }


def is_match(sent, filters):
    low, high = Fraction(filters.get("min_amount", 0)), Fraction(filters.get("max_amount", 10**9))
    has_posting = any(
        low <= abs(amount) <= high and filters.get("currency", currency) == currency
        for _, amount, currency in sent.postings
    )
    memos = [one.memo for one in sent.line() if one.memo]
    return (
        (has_posting or not filters.keys() & {"min_amount", "max_amount", "currency"})
        and filters.get("since", "0") <= sent.day <= filters.get("until", "9")
        and ("memo" not in filters or any(filters["memo"] in MEMOS[one] for one in memos[:1]))
        and all(
            any(text in VALUES[one.metadata.get(key, "null")][1] for one in sent.line())
            for key, text in filters.get("metadata", {}).items()
        )
    )


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(one, marks=pytest.mark.thorough) for one in range(2, 40))]
)
def test_a_search_finds_exactly_the_transfers_of_the_model(memory_ledger, monkeypatch, seed):
    chance = random.Random(seed)
    history = History(memory_ledger, chance)
    for number in range(90):
        history.add_follow_up() if number > 9 and chance.random() < 0.5 else history.add_transfer()
    clients = {one: memory_ledger.client(may="read", users=f"{one}:*") for one in CUSTOMERS}
    clients[None], found = memory_ledger, 0
    for _ in range(120):
        monkeypatch.setattr(read_budget, "SEARCHED_BYTES", chance.choice((30_000, 2 << 20)))
        filters, reader = draw_filters(chance), chance.choice(list(clients))
        under = chance.choice((None, reader or "shop"))
        outcome = "any" if under else chance.choice(("any", "accepted", "declined"))
        expected = [
            one.id
            for one in reversed(history.sent)
            if (reader is None or reader in one.readers)
            and (under is None or under in one.changed)
            and outcome in {"any", "accepted" if one.is_accepted else "declined"}
            and is_match(one, filters)
        ]
        options = {"under": under, "outcome": outcome, "page_size": chance.choice((3, 100))}
        actual = [one.id for one in clients[reader].activity(**options, **filters)]
        assert expected == actual, (reader, options, filters)
        found += bool(actual)
    assert found > 50


@pytest.fixture
def ledger(memory_ledger):
    for name in CUSTOMERS:
        memory_ledger.open_account(name, currency="EUR", floor=None)
    return memory_ledger


def cursors(ledger, **options):
    pages = [ledger.activity_page(**options)]
    while pages[-1].next:
        pages.append(ledger.activity_page(**options, after=pages[-1].next))
    assert not any(page.transfers for page in pages)
    return [page.next for page in pages]


@pytest.mark.parametrize("under", [None, "ada", "bob"])
def test_cursors_do_not_depend_on_transfers_outside_the_scope(ledger, monkeypatch, under):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 20_000)
    for _ in range(20):
        secret = ledger.transfer("bob", "shop", "7", "EUR", memo="secret", metadata={"order": 1})
        ledger.reverse(secret.id)
    ada = ledger.client(may="read", users="ada")
    right = {"max_amount": "7", "memo": "secret", "metadata": {"order": 1}}
    wrong = [right | one for one in ({"max_amount": "6"}, {"memo": "x"}, {"metadata": {"a": 2}})]
    expected = cursors(ada, under=under, **right)
    assert (len(expected) > 5) == (under is None)
    assert [expected] * 3 == [cursors(ada, under=under, **guess) for guess in wrong]


def test_the_lookups_of_originals_end_a_page(ledger, monkeypatch):
    monkeypatch.setattr(read_budget, "SEARCHED_BYTES", 40_000)
    paid = ledger.transfer("ada", "shop", "100", "EUR")
    for _ in range(50):
        ledger.reverse(paid.id, amount="1")
    assert len(cursors(ledger, under="ada", min_amount="101")) == 1
    assert len(cursors(ledger, under="ada", metadata={"order": 1})) >= 5


@pytest.mark.parametrize("value", ["1042", 1042, -1, 2**63, 0.1, 1e22, False, Decimal("1E+3")])
def test_a_python_value_finds_the_metadata_that_it_was_written_as(ledger, value):
    paid = ledger.transfer("ada", "shop", "1", "EUR", metadata={"key": value}, date=DAYS[0])
    ledger.transfer("ada", "shop", "1", "EUR", metadata={"key": 0}, date=DAYS[0])
    found = ledger.activity(metadata={"key": value}, since=date(2026, 2, 28), min_amount=Decimal(1))
    assert [paid.id] == [one.id for one in found]


@pytest.mark.parametrize(
    ("filters", "error", "message"),
    [
        ({"min_amount": "-1"}, RejectedError, "min_amount: must not be negative"),
        ({"min_amount": 2, "max_amount": 1}, RejectedError, "max_amount: is less than"),
        ({"max_amount": "49,90"}, UsageError, "max_amount.* must be a decimal number"),
        ({"max_amount": 49.9}, UsageError, "not float"),
        ({"currency": "eur"}, RejectedError, "currency: must be 1 to 16 upper-case"),
        ({"since": DAYS[1], "until": DAYS[0]}, RejectedError, "to: is before `from`"),
        ({"since": "2026-02-30"}, RejectedError, "does not exist"),
        ({"until": datetime(2026, 3, 1, tzinfo=UTC)}, RejectedError, "selects a booking date"),
        ({"memo": ""}, RejectedError, "memo: must not be empty"),
        ({"under": ""}, RejectedError, "under: must not be empty$"),
        ({"under": "a", "account": "a"}, RejectedError, "under: cannot be combined with `account`"),
        ({"under": "a", "outcome": "declined"}, RejectedError, "under: finds no declines"),
        ({"memo": "\ud800"}, UsageError, "cannot be sent"),
        ({"metadata": {"invoice": None}}, UsageError, "must be a string, a number or a boolean"),
        ({"metadata": {1: "a"}}, UsageError, "key of metadata must be a string"),
        ({"metadata": "invoice=1"}, UsageError, "must be a dict"),
        ({"metadata": {"a": "b" * 5000}}, RejectedError, "at most 4096 bytes"),
        ({"amount": "1"}, TypeError, "'amount'. The filters are metadata, min_amount"),
        ({"limit": 1}, TypeError, "'limit'. The filters are"),
        ({"after": "1.0"}, TypeError, "'after'. The filters are"),
    ],
)
def test_an_invalid_filter_is_an_error(filters, error, message):
    with MemoryLedger() as ledger, pytest.raises(error, match=message):
        list(ledger.activity(**filters))
