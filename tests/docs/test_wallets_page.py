"""The recipes of docs/examples/wallets.md work together if repeated, interrupted or raced."""

import re
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from functools import partial
from random import Random
from types import ModuleType

import msgspec
import pytest

from bitnexus import DeclinedError, Transfer, UnknownOutcomeError, encode_exact
from bitnexus.cluster.relay.events import RawBlock
from tests.docs.payment_pages import reason_of
from tests.support.manual import examples

PROGRAM = "".join(examples("examples/wallets.md", "python"))
CODE = (
    PROGRAM.replace('Ledger("http://127.0.0.1:8001")', "ledger")
    .replace("datetime.now(UTC)", "clock()")
    .replace("yesterday = ", "next_day()\nyesterday = ")
)
DAY_S = 86_400
CASH = "customers:bob:EUR"


class Intercepted:
    """A ledger that calls `before` with the name of each method."""

    def __init__(self, ledger):
        self._ledger, self.before = ledger, lambda _: None

    def __getattr__(self, name):
        self.before(name)
        return getattr(self._ledger, name)


@pytest.fixture
def app(memory_ledger, capsys):
    """The page's program, which has run from the start of a month. Bob has 2,000 EUR."""
    app = ModuleType("wallets")
    app.clock = partial(memory_ledger.advance, seconds=0)
    app.next_day = partial(memory_ledger.advance, seconds=DAY_S)
    start = (app.clock() + timedelta(days=62)).replace(day=1, hour=1)
    memory_ledger.advance(seconds=(start - app.clock()).total_seconds())
    with memory_ledger.client(may=["read", "record", "pay", "manage"]) as client:
        app.ledger = Intercepted(client)
        exec(CODE, vars(app))  # noqa: S102 - our own page
        app.output = capsys.readouterr().out.splitlines()
        app.sign_up("bob")
        client.transfer("bank:EUR", CASH, "2000", "EUR")
        app.pay = lambda name, amount: app.pay_out(name, "bob", amount, "EUR", "USD")
        yield app


def books(ledger, prefix=""):
    return {one.account: (one.balance, one.held, one.closed) for one in ledger.accounts(prefix)}


def test_the_program_prints_its_comments_and_a_second_run_moves_nothing(app):
    assert re.findall(r"print\(.*  # (.*)", PROGRAM) == app.output
    before, app.next_day = books(app.ledger), lambda: None
    exec(CODE.replace('Decimal("1.25")', "Decimal(2)"), vars(app))  # noqa: S102 - our own page
    assert before == books(app.ledger)


def test_limits_apply_per_day_and_month_and_stay_out_of_the_feed(app, memory_ledger):
    names = list(books(app.ledger, "customers:bob"))
    for day, rest in enumerate(["500", "500", "200"]):
        app.pay(f"failing-{day}", rest)
        app.on_bank_status(f"failing-{day}", f"bank-{day}", "failed")
        app.pay(f"rest-{day}", rest)
        assert "condition_failed" == reason_of(app.pay, f"excess-{day}", "0.01")
        app.next_day()
    memory_ledger.advance(seconds=31 * DAY_S)
    app.pay("next-month", "500")
    feed = [one.kind for one in app.ledger.activity(under="customers:bob")]
    assert ["hold", *["hold", "void", "hold"] * 3, "transfer"] == feed
    assert names == list(books(app.ledger, "customers:bob"))


@pytest.mark.parametrize("status", ["failed", "returned"])
def test_a_refilled_expired_grant_is_collected_and_never_spent(app, status):
    app.grant("bob", "spring", "20", "EUR", app.clock() + timedelta(hours=1))
    app.grant("bob", "autumn", "3", "EUR", app.clock() + timedelta(days=9))
    app.pay("first", "10")
    app.next_day()
    app.expire_grants()
    app.on_bank_status("first", "bank-1", status)
    app.pay("second", "100")
    assert [-3, -98, 101] == [one.amount for one in app.ledger.get_transfer("second").postings]
    assert Decimal("10.10") == app.ledger.account("customers:bob:promo:spring").available
    app.expire_grants()
    assert 0 == app.ledger.account("customers:bob:promo:spring").balance


def test_a_grant_that_expires_after_the_quote_is_not_spent(app, memory_ledger):
    app.grant("bob", "brief", "20", "EUR", app.clock() + timedelta(seconds=120))
    app.ledger.before = lambda name: name == "atomic" and memory_ledger.advance(seconds=120)
    assert "request_expired" == reason_of(app.pay, "late", "10")


def test_requests_that_could_not_complete_are_rejected_first(app):
    with pytest.raises(ValueError, match="another payout"):
        app.pay("payout-1", "10")
    for amount, sell in (("1.005", "EUR"), ("1", "JPY")):
        with pytest.raises(ValueError, match="too small or has too many decimals"):
            app.pay_out(f"odd-{sell}", "bob", amount, sell, "USD")
    with pytest.raises(ValueError, match="has not ended"):
        app.pay_interest(app.clock().date())


def test_a_grant_without_a_time_zone_is_rejected_and_blocks_nothing(app):
    with pytest.raises(ValueError, match="no time zone"):
        app.grant("bob", "naive", "20", "EUR", app.clock().replace(tzinfo=None))
    app.expire_grants()
    assert "12.50" == app.pay("next", "10")


@pytest.mark.parametrize("name", ["rent:paid", "bob:promo", "x" * 248], ids=lambda name: name[:9])
def test_a_name_that_would_strand_money_is_rejected(app, name):
    before = books(app.ledger)
    grant = partial(app.grant, amount="20", currency="EUR", expires=app.clock())
    pay = partial(app.pay, amount="10")
    for call in (pay, app.sign_up, partial(grant, "bob"), partial(grant, campaign="spring")):
        with pytest.raises(ValueError, match="no colon"):
            call(name)
    assert before == books(app.ledger)


def test_a_failed_payout_is_not_sent_to_the_bank_again(app):
    app.pay("rent", "100")
    app.on_bank_status("rent", "bank-1", "failed")
    with pytest.raises(ValueError, match="has failed"):
        app.pay("rent", "100")


def test_a_payout_accepts_a_decimal(app):
    assert ["12.50"] * 2 == [app.pay("same", amount) for amount in (Decimal(10), "10")]


@pytest.mark.parametrize("statuses", [["paid", "returned"], ["returned", "paid"]])
def test_a_return_with_its_own_bank_id_refunds_the_customer(app, statuses):
    app.pay("rent", "100")
    for status in statuses * 2:
        app.on_bank_status("rent", f"bank-{status}", status)
    assert (2000, 0, False) == books(app.ledger)[CASH]


def test_interest_uses_the_cut_off_and_keeps_fractions(app, capsys):
    app.ledger.transfer("bank:JPY", "customers:bob:JPY", "6000", "JPY")
    app.sign_up("abe")
    app.ledger.transfer("bank:EUR", "customers:abe:EUR", "100", "EUR")
    days = [app.clock().date(), app.next_day().date()]
    app.close_customer("abe", "closing-abe")
    app.next_day()
    app.ledger.transfer("bank:EUR", CASH, "1000", "EUR")
    for day in days * 2:
        app.pay_interest(day)
    names = CASH, "customers:bob:JPY", "accrued:bob:JPY"
    assert ["3000.40", "6001", "0.20000000"] == [str(app.ledger.account(n).balance) for n in names]
    assert f"customers:abe:EUR on {days[0]}: account_closed" in capsys.readouterr().out


@pytest.mark.parametrize("status", ["paid", "failed", "returned"])
def test_a_closing_waits_for_a_payout_that_a_grant_covers(app, status):
    app.grant("bob", "spring", "20", "EUR", app.clock() + timedelta(days=1))
    app.pay("credit", "5")
    assert (2000, 0, False) == books(app.ledger)[CASH]
    assert "account_not_empty" == reason_of(app.close_customer, "bob", "closing-a")
    app.on_bank_status("credit", "bank-1", status)
    app.close_customer("bob", "closing-b")
    assert (0, 0, True) == books(app.ledger)[CASH]


def test_a_closing_waits_for_held_cash_and_survives_a_return(app):
    app.pay("cash", "100")
    app.grant("bob", "spring", "20", "EUR", app.clock() + timedelta(days=1))
    app.pay("credit", "5")
    assert "account_not_empty" == reason_of(app.close_customer, "bob", "closing-a")
    app.on_bank_status("cash", "bank-1", "paid")
    assert "not_held" == reason_of(app.on_bank_status, "cash", "bank-1", "failed")
    app.on_bank_status("credit", "bank-2", "paid")
    app.close_customer("bob", "closing-b")
    assert "account_closed" == reason_of(app.pay, "closed", "5")
    for _ in range(2):
        app.on_bank_status("cash", "bank-1", "returned")
        app.close_customer("bob", "closing-c")
    assert (0, 0, True) == books(app.ledger)[CASH]
    assert Decimal("3000.10") == app.ledger.account("owed:EUR").balance


def test_a_webhook_has_the_available_amount_even_for_an_expiry(app, memory_ledger):
    hold = partial(app.ledger.transfer, CASH, "bank:EUR", currency="EUR", hold_s=600)
    first = hold(amount="1960")
    hold(amount="35")
    app.ledger.capture(first.id)
    reason_of(hold, "6")
    app.next_day()
    found, last = [], memory_ledger.account(CASH).read_index
    for block in memory_ledger.filtered_events(first.index):
        for _, webhook in msgspec.json.decode(encode_exact(block), type=RawBlock).webhooks:
            event = msgspec.json.decode(webhook.body)
            transfer = msgspec.convert(event["data"], Transfer)
            available = {
                line.account: line.balance - line.held
                for line in (*transfer.postings, *(transfer.released or ()))
                if line.held is not None
            }
            if CASH in available:
                found.append((event["type"], available[CASH]))
        if block.index == last:
            break
    assert [40, 5, 5, 40] == [amount for _, amount in found]
    assert "transfer.expired" == found[-1][0]


def run_with_faults(app, ledger, random, jobs):
    """Run each job twice. Before any call, another job can run, rates can move or a write fail."""
    queue = random.sample(jobs * 2, 2 * len(jobs))

    def work():
        job = queue.pop()
        try:
            job()
        except UnknownOutcomeError:
            queue.insert(0, job)

    def interfere(method):
        app.PER_EUR["USD"] += Decimal("0.0007")
        if queue and random.random() < 0.25:
            work()
        if method in {"atomic", "transfer", "record_transaction"} and random.random() < 0.15:
            ledger.fail_next_write(recorded=random.random() < 0.5)

    app.ledger.before = interfere
    while queue:
        work()


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 20))]
)
def test_racing_and_crashing_workers_move_each_amount_once(app, memory_ledger, seed):
    random, ledger, before, orders = Random(seed), memory_ledger, books(memory_ledger), {}
    run, day, news = partial(run_with_faults, app, ledger, random), app.clock().date(), {}

    def pay(name):
        may_fail = "failed" in news.get(name, ())
        with suppress(ValueError if may_fail else DeclinedError):
            bought = app.pay(name, "100")
            assert bought == orders.setdefault(name, bought)

    def change(name):
        return ledger.account(name).balance - before[name][0]

    expires = app.clock() + timedelta(hours=1)
    grants = [partial(app.grant, "bob", name, "70", "EUR", expires) for name in "ab"]
    run([*grants, app.expire_grants, *(partial(pay, f"p{number}") for number in range(7))])
    assert 5 == len(orders)
    app.next_day()
    news = {name: random.choice([["paid"], ["failed"], ["paid", "returned"]]) for name in orders}
    jobs = [partial(app.on_bank_status, n, f"bank-{n}", status) for n in news for status in news[n]]
    jobs += (partial(pay, name) for name in news)
    run([*jobs, partial(app.pay_interest, day), app.expire_grants])
    run([partial(app.close_customer, "bob", "closing-bob"), app.expire_grants])
    paid = [name for name in news if news[name] == ["paid"]]
    lines = [one for name in paid for one in ledger.get_transfer(name).postings]
    credit = -sum(one.amount for one in lines if ":promo:" in one.account)
    expected = {
        "bank:USD": sum(Decimal(orders[name]) for name in paid),
        "fees:EUR": len(paid),
        "transit:EUR": 0,
        "campaigns:EUR": -credit,
        "owed:EUR": Decimal("2000.20") - 101 * len(paid) + credit,
        "allowance": -200 * sum("paid" in one for one in news.values()),
    }
    assert expected == {name: change(name) for name in expected}
