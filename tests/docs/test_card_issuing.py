"""The card issuer of the manual keeps its books for messages in any order, with any repeats."""

import re
from datetime import timedelta
from decimal import Decimal
from functools import partial
from random import Random

import pytest

from bitnexus import BatchError, UnknownOutcomeError
from tests.support.manual import examples_in, text_of

PAGE = text_of("examples/card-issuing.md")
PROGRAM = "".join(examples_in(PAGE, "python"))
CARD = "cards:bob"


def run_page(ledger):
    """Run the page at noon, open an unused card, and return the page's variables."""
    now = ledger.advance(seconds=0)
    noon = now.replace(hour=12) + timedelta(days=1)
    variables = {"memory": ledger, "noon": ledger.advance(seconds=(noon - now).total_seconds())}
    code = PROGRAM.replace('Ledger("http://127.0.0.1:8001")', "memory")
    exec(code.replace("datetime.now(UTC)", "noon"), variables)  # noqa: S102 - our own page
    ledger.open_account(CARD, currency="EUR")
    ledger.open_account(f"{CARD}:limit", currency="EUR", floor="-200")
    ledger.transfer("bank", CARD, "1000", "EUR")
    return variables


def test_the_program_prints_its_comments(memory_ledger, capsys):
    run_page(memory_ledger)
    assert re.findall(r"print\(.*  # (.*)", PROGRAM) == capsys.readouterr().out.splitlines()


def test_the_page_has_at_most_900_words():
    assert len(PAGE.split()) <= 900


def test_a_late_authorization_reserves_nothing(memory_ledger):
    page = run_page(memory_ledger)
    memory_ledger.advance(seconds=2)
    assert "request_expired" == page["authorize"]("late", CARD, "1", page["noon"])
    assert 0 == memory_ledger.account(CARD).held


def test_the_limit_resets_at_midnight_without_new_accounts(memory_ledger):
    authorize = run_page(memory_ledger)["authorize"]
    accounts = len(list(memory_ledger.accounts()))

    def purchase(name, amount, wait_s):
        return authorize(name, CARD, amount, memory_ledger.advance(seconds=wait_s))

    assert "approved" == purchase("noon", "200", 0)
    assert "insufficient_funds" == purchase("evening", "0.01", 11 * 3600 - 1)
    assert "approved" == purchase("night", "200", 3601)
    assert accounts == len(list(memory_ledger.accounts()))


def test_a_purchase_with_a_tip_takes_two_operations(memory_ledger):
    settle = run_page(memory_ledger)["settle"]
    memory_ledger.transfer(CARD, "network", "1000", "EUR", hold_s=600, id="dinner")
    assert [] == settle([("line", CARD, "1100", "dinner")])
    kinds = [transfer.kind for transfer in memory_ledger.activity(under=CARD)]
    assert ["capture", "hold", "transfer"] == kinds
    assert -100 == memory_ledger.account(CARD).available


def test_a_clearing_for_a_closed_card_is_reported(memory_ledger):
    settle = run_page(memory_ledger)["settle"]
    memory_ledger.transfer(CARD, "bank", "1000", "EUR")
    memory_ledger.update_account(CARD, closed=True)
    declined = settle([("first", CARD, "1", None), ("second", CARD, "1", "unknown")])
    assert ["account_closed"] * 2 == [result.reason for result in declined]


@pytest.mark.parametrize("seed", range(10))
def test_each_clearing_is_posted_once_and_each_reversal_frees_its_holds(memory_ledger, seed):
    page = run_page(memory_ledger)
    random = Random(seed)
    messages = []
    cleared = Decimal(0)
    for number in range(6):
        name = f"purchase-{number}"
        amount = str(random.randint(1, 90))
        messages.append(partial(page["authorize"], name, CARD, amount, page["noon"]))
        messages.append(partial(page["increment"], f"{name}:more", name, CARD, "5", page["noon"]))
        messages.append(partial(page["reverse"], name, CARD))
        if random.random() < 0.6:
            cleared += (total := random.randint(1, 400))
            line = f"{name}:line", CARD, str(total), random.choice([name, name, None])
            messages.append(partial(page["settle"], [line]))
    messages += random.sample(messages, 8)
    random.shuffle(messages)
    for message in messages:
        if random.random() < 0.3:
            memory_ledger.fail_next_write(recorded=random.random() < 0.5)
        try:
            message()
        except UnknownOutcomeError, BatchError:
            message()
    card = memory_ledger.account(CARD)
    assert 1000 - cleared == card.balance
    assert 0 == card.held
    assert 0 == memory_ledger.account(f"{CARD}:limit").held
