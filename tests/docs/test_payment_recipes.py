"""The payment recipes in docs/examples are safe if repeated, declined, interrupted or raced."""

import re
import time
from contextlib import suppress
from decimal import Decimal
from functools import cache, partial
from itertools import count
from random import Random
from unittest.mock import Mock

import pytest

from bitnexus import BatchError, ClusterMismatchError, ConflictError, Ledger, UnknownOutcomeError
from bitnexus.testing import MemoryLedger
from tests.cluster.up_stage import DEADLINE_S, descendants_of, up, wait_for_ends
from tests.docs.payment_pages import Intercepted, read_page, reason_of
from tests.support.manual import code_blocks, examples_in

PAGE = read_page("examples/payment-recipes.md")
SETUP = examples_in(PAGE, "python")[0]
RECIPES = {
    section.partition("\n")[0]: found[0][1]
    for section in PAGE.split("\n## ")[1:]
    if (found := code_blocks(section, "python"))
}
FREEZES = {
    "Payout": ("hotel", "debits"),
    "Percentage split": ("shop", "debits"),
    "Chargeback": ("bank", "debits"),
    "Refund before its payment": ("ada:wallet", "debits"),
    "Rolling spending limit": ("ada:wallet", "debits"),
    "Conditional account update": ("guard:from", "debits"),
    "Currency exchange": ("ada:wallet", "debits"),
    "Trades between two holds": ("bank", "debits"),
    "Capture after expiry": ("hotel", "all"),
    "Waterfall": ("loan:transit", "debits"),
    "Budget for tiny charges": ("bank", "debits"),
}
"""For each recipe, a freeze that declines it."""
NAMES = list(FREEZES)
WRITES = {"open_account", "transfer", "capture", "void", "reverse", "atomic", "batch"}
DAY_S = 86_400


class Application:
    """Runs the page's code on its own ledger: the setup, and then the recipe `name`."""

    def __init__(self, ledger, name):
        self.ledger, self._code = ledger, RECIPES[name]
        code = SETUP.replace('Ledger("http://127.0.0.1:8001")', "ledger")
        self._globals = {"ledger": Intercepted(ledger)}
        exec(code, self._globals)  # noqa: S102 - our own page

    def run(self, position=None, action=None, calls=None):
        """Run the recipe, with `action` before one of its calls, and return its variables."""
        variables = dict(self._globals)
        variables["ledger"].plan = count(), position, action, calls
        exec(self._code, variables)  # noqa: S102 - our own page
        return variables

    def books(self):
        return {
            one.account: (one.balance, one.held, one.floor, one.frozen, one.metadata, one.version)
            for one in self.ledger.accounts()
        }


def interleavings(name, action, calls=None):
    """For each call of a recipe, yield an application that ran `action` before that call."""
    for position in count():
        with MemoryLedger() as ledger:
            application = Application(ledger, name)
            spy = Mock(side_effect=partial(action, application))
            with suppress(UnknownOutcomeError, BatchError):
                application.run(position, spy, calls)
            if not spy.called:
                assert position, "the action never ran"
                return
            yield application


@cache
def books_after_one_run(name):
    with MemoryLedger() as ledger:
        application = Application(ledger, name)
        before = application.books()
        application.run()
        assert before != application.books()
        return application.books()


def test_the_page_has_these_recipes():
    assert NAMES == list(RECIPES)


@pytest.mark.parametrize("recorded", [True, False])
@pytest.mark.parametrize("name", NAMES)
def test_a_restart_after_a_crash_at_any_write_has_the_effect_of_one_run(name, recorded):
    def fail(application):
        application.ledger.fail_next_write(recorded=recorded)

    for application in interleavings(name, fail, WRITES):
        for _ in range(2):
            application.run()
            assert books_after_one_run(name) == application.books()


@pytest.mark.parametrize("name", NAMES)
def test_a_second_worker_at_any_point_has_the_effect_of_one_run(name):
    for application in interleavings(name, Application.run):
        assert books_after_one_run(name) == application.books()


@pytest.mark.parametrize("name", NAMES)
def test_every_run_reports_a_decline_even_after_its_cause_is_gone(memory_ledger, name):
    application, (account, frozen) = Application(memory_ledger, name), FREEZES[name]
    for opened_by_a_recipe in ("guard:from", "loan:transit"):
        memory_ledger.open_account(opened_by_a_recipe, currency="EUR")
    memory_ledger.update_account(account, frozen=frozen)
    assert "account_frozen" == reason_of(application.run)
    memory_ledger.update_account(account, frozen=None)
    if name == "Percentage split":  # the retry computes other shares
        fee = [("fees", "-0.58", "EUR"), ("ada:wallet", "0.58", "EUR")]
        memory_ledger.reverse("order-18", postings=fee)
    books = application.books()
    assert "account_frozen" == reason_of(application.run)
    assert books == application.books()


def test_split_refunds_return_exactly_the_payment(memory_ledger):
    variables = Application(memory_ledger, "Percentage split").run()
    refund = partial(variables["refund_in_shares"], "order-18", "ada:wallet")
    assert "exceeds_transfer" == reason_of(refund, "15.00", "too-much")
    parts = [("0.01", "a"), ("0.17", "b"), ("14.81", "c")]
    first = [refund(*part).postings for part in parts]
    assert "reversed" == memory_ledger.get_transfer("order-18").status
    assert first == [refund(*part).postings for part in parts]
    assert "already_reversed" == reason_of(refund, "0.01", "d")
    with pytest.raises(ConflictError):
        refund("6.00", "refund-10")


def test_a_repeated_payout_matches_the_first_bank_transfer(memory_ledger):
    application = Application(memory_ledger, "Payout")
    first = application.run()["bank_order"]
    memory_ledger.transfer("bank", "hotel", "7.00", "EUR")
    assert first == application.run()["bank_order"]
    assert 7 == memory_ledger.account("hotel").balance


def test_a_refund_after_a_chargeback_is_declined(memory_ledger):
    Application(memory_ledger, "Chargeback").run()
    memory_ledger.transfer("bank", "shop", "60.00", "EUR")
    assert "already_reversed" == reason_of(memory_ledger.reverse, "card-sale-6", amount="0.01")


def test_a_chargeback_after_a_refund_returns_the_rest(memory_ledger):
    application = Application(memory_ledger, "Chargeback")
    refund = partial(memory_ledger.reverse, "card-sale-6", amount="0.01", force=True)
    application.run(0, refund, {"reverse"})
    assert -60 == memory_ledger.account("shop").balance


def test_a_shop_repays_a_chargeback_before_it_can_spend(memory_ledger):
    application = Application(memory_ledger, "Chargeback")
    application.run(0, partial(memory_ledger.update_account, "shop", frozen="all"), {"reverse"})
    memory_ledger.update_account("shop", frozen=None)
    memory_ledger.transfer("bank", "shop", "61.00", "EUR")
    assert "insufficient_funds" == reason_of(memory_ledger.transfer, "shop", "bank", "1.01", "EUR")


def test_a_rolling_limit_frees_each_payment_after_a_day(memory_ledger):
    def pay(amount):
        with memory_ledger.atomic() as group:
            group.transfer("ada:wallet", "shop", amount, "EUR")
            group.transfer("limits:ada", "bank", amount, "EUR", hold_s=DAY_S)

    application = Application(memory_ledger, "Rolling spending limit")
    application.run()
    memory_ledger.advance(seconds=DAY_S / 2)
    assert "insufficient_funds" == reason_of(pay, "30.01")
    pay("30.00")
    memory_ledger.advance(seconds=DAY_S / 2)
    books = application.books()
    application.run()  # a late retry neither pays again nor uses the limit again
    assert books == application.books()
    assert "insufficient_funds" == reason_of(pay, "20.01")
    pay("20.00")


def test_a_payment_within_a_rolling_limit_appears_once_in_the_feed(memory_ledger):
    Application(memory_ledger, "Rolling spending limit").run()["pay_within_limit"]("lunch", "7.00")
    memory_ledger.advance(seconds=DAY_S + 1)
    assert memory_ledger.get_transfer("lunch") == next(memory_ledger.activity(under="ada"))


@pytest.mark.parametrize("hold_s", [None, 60, 7 * DAY_S])
@pytest.mark.parametrize("wait_s", [120, DAY_S + 1])
def test_a_cancellation_returns_the_money_and_the_limit_at_any_time(memory_ledger, hold_s, wait_s):
    recipe = Application(memory_ledger, "Rolling spending limit").run()
    recipe["cancel"]("order-19")
    before = memory_ledger.account("ada:wallet").available
    recipe["pay_within_limit"]("cancelled", "50.00", hold_s)
    memory_ledger.advance(seconds=wait_s)
    recipe["cancel"]("cancelled")
    assert before == memory_ledger.account("ada:wallet").available
    recipe["pay_within_limit"]("next", "50.00")
    recipe["cancel"]("cancelled")
    assert "insufficient_funds" == reason_of(recipe["pay_within_limit"], "excess", "0.01")


@pytest.mark.parametrize("final", [True, False])
def test_a_cancellation_after_a_capture_keeps_the_limit_in_use(memory_ledger, final):
    recipe = Application(memory_ledger, "Rolling spending limit").run()
    recipe["pay_within_limit"]("card", "30.00", 600)
    memory_ledger.capture("card", amount="29.99", final=final)
    assert ["not_held"] * 2 == [reason_of(recipe["cancel"], "card") for _ in range(2)]
    assert [50, 0] == [memory_ledger.account(name).held for name in ("limits:ada", "ada:wallet")]


def test_a_cancellation_after_a_void_by_the_shop_releases_the_limit(memory_ledger):
    recipe = Application(memory_ledger, "Rolling spending limit").run()
    recipe["pay_within_limit"]("card", "30.00", 600)
    memory_ledger.void("card")
    recipe["cancel"]("card")
    assert 20 == memory_ledger.account("limits:ada").held


def test_an_exchange_moves_both_currencies_or_neither(memory_ledger):
    application = Application(memory_ledger, "Currency exchange")
    exchange, books = application.run()["exchange"], application.books()
    assert "insufficient_funds" == reason_of(exchange, "quote-9", Decimal(100), Decimal("1.1"))
    with pytest.raises(ConflictError):
        exchange("quote-8", Decimal(100), Decimal("1.1"))
    assert books == application.books()


def test_a_late_capture_debits_an_empty_and_blocked_wallet(memory_ledger):
    def empty_and_block():
        memory_ledger.transfer("ada:wallet", "bank", currency="EUR", up_to="all")
        memory_ledger.update_account("ada:wallet", frozen="all")

    Application(memory_ledger, "Capture after expiry").run(0, empty_and_block, {"capture"})
    assert -30 == memory_ledger.account("ada:wallet").available


def test_a_conditional_update_keeps_metadata_that_is_set_at_any_point():
    def verify(application):
        metadata = application.ledger.account("ada:wallet").metadata
        application.ledger.update_account("ada:wallet", metadata=metadata | {"kyc": True})

    for application in interleavings("Conditional account update", verify):
        assert {"tier": "gold", "kyc": True} == application.ledger.account("ada:wallet").metadata


def test_a_conditional_update_of_a_busy_account_is_declined(memory_ledger):
    variables = Application(memory_ledger, "Conditional account update").run()

    def change(group, _):
        memory_ledger.transfer("bank", "shop", "1", "EUR")
        group.update_account("shop", frozen="all")

    with memory_ledger.client(may=["read", "pay", "manage"]) as variables["ledger"]:
        assert "condition_failed" == reason_of(variables["change_account"], "shop", "busy", change)
    assert memory_ledger.account("shop").frozen is None


@pytest.mark.parametrize("seed", range(3))
def test_budgets_bill_exactly_the_charges_that_they_allowed(memory_ledger, seed):
    budget_type = Application(memory_ledger, "Budget for tiny charges").run()["Budget"]
    random, before = Random(seed), memory_ledger.account("ada:credit").balance
    budgets = [budget_type(f"gateway-{number}", "ada:credit", "1.50") for number in range(3)]
    assert "insufficient_funds" == reason_of(budget_type, "gateway-3", "ada:credit", "1.50")
    prices = (Decimal(random.randrange(10**7)).scaleb(-8) for _ in range(200))
    allowed = sum(price for price in prices if random.choice(budgets).charge(price))
    for budget in budgets:
        memory_ledger.fail_next_write(recorded=random.random() < 0.5)
        with pytest.raises(UnknownOutcomeError):
            budget.close()
        assert not budget.charge(Decimal("1e-8"))
        budget.close()
    account = memory_ledger.account("ada:credit")
    assert (before - allowed, 0) == (account.balance, account.held)
    assert 0 <= account.balance < Decimal("0.3")


def test_a_budget_refuses_charges_that_it_could_not_capture(memory_ledger):
    recipe = Application(memory_ledger, "Budget for tiny charges").run()
    before = memory_ledger.account("ada:credit").available
    unused, abandoned = (recipe["Budget"](name, "ada:credit", "1") for name in ("a", "b"))
    for price in ("-1", "0.000000001"):
        with pytest.raises(ValueError, match="negative or has more than 8 decimals"):
            unused.charge(Decimal(price))
    unused.close()
    assert abandoned.charge(Decimal("0.5"))
    recipe["time"] = Mock(monotonic=lambda: time.monotonic() + 240)
    assert not abandoned.charge(Decimal("0.1"))
    memory_ledger.advance(seconds=300)
    assert before == memory_ledger.account("ada:credit").available


def test_a_budget_refuses_a_price_with_more_decimals_than_its_account(memory_ledger):
    budget_type = Application(memory_ledger, "Budget for tiny charges").run()["Budget"]
    memory_ledger.open_account("cents", currency="EUR", floor=None)
    budget = budget_type("a", "cents", "2")
    with pytest.raises(ValueError, match="more than 2 decimals"):
        budget.charge(Decimal("0.0007"))
    assert budget.charge(Decimal("0.07"))
    budget.close()
    assert Decimal("-0.07") == memory_ledger.account("cents").available


def test_only_another_currency_keeps_test_money_out_of_live_accounts(memory_ledger):
    """The warning in the section "Scoped tokens" of docs/operate/access.md."""
    memory_ledger.open_account("live:ada", currency="USD")
    for currency in ("USD", "TEST_USD"):
        memory_ledger.open_account(f"test:{currency}", currency=currency, decimals=2, floor=None)
    with memory_ledger.client(may=["pay"], users=["test:*"]) as client:
        assert "posted" == client.transfer("test:USD", "live:ada", "5", "USD").status
        for currency in ("USD", "TEST_USD"):
            route = "test:TEST_USD", "live:ada", "5", currency
            assert "currency_mismatch" == reason_of(client.transfer, *route)


def test_a_new_staging_ledger_rejects_old_clients_and_resumes(tmp_path, memory_ledger):
    *options, _, directory = re.search(r"(?m)^bitnexus up (.*)", PAGE)[1].split()
    start = partial(up, tmp_path / directory, *options, "--http-port", "0", "--postgres", "none")
    for _ in range(2):  # the second run follows a crash
        with start() as cluster:
            url = cluster.next_line()["nodes"][0]["http"]
            old = Ledger(url, cluster_id=memory_ledger.cluster().cluster_id)
            with old, pytest.raises(ClusterMismatchError):
                old.open_account("old", currency="EUR")
            with Ledger(url) as new:
                names = [one.account for one in new.accounts()]
                new.open_account("shop", currency="EUR")
            if not names:
                with start() as rival:
                    assert 0 != rival.process.wait(DEADLINE_S)
            nodes = descendants_of(cluster.process.pid)
        wait_for_ends(nodes)
    assert ["shop"] == names
