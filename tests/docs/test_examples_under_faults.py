"""`explore` finds no run in which the manual's payment code has another effect than a plain run.

The Django and marketplace examples explore themselves in their own tests.
"""

import ast
from datetime import UTC, datetime, timedelta
from functools import partial
from runpy import run_path

import pytest

from bitnexus.testing import MemoryLedger, explore
from tests.docs.payment_pages import read_page
from tests.support.manual import DOCS, code_blocks, examples, examples_in

CONNECT = 'Ledger("http://127.0.0.1:8001")'
RECIPES_PAGE = read_page("examples/payment-recipes.md")
RECIPES = {
    section.partition("\n")[0]: found[0][1]
    for section in RECIPES_PAGE.split("\n## ")[1:]
    if (found := code_blocks(section, "python"))
}
GRANT = "grant('ada', 'spring', '10', 'EUR', datetime.fromisoformat(TOMORROW))"
PAY_OUT = "pay_out('rent', 'ada', '100', 'EUR', 'USD')"
PAID, FAILED, RETURNED = (
    f"on_bank_status('rent', 'bank-1', '{status}')" for status in ("paid", "failed", "returned")
)
WALLET_STEPS = {
    "sign_up": ("", "sign_up('bob')"),
    "grant": ("", GRANT),
    "expire_grants": (f"{GRANT}; ledger.advance(seconds=2 * 86400)", "expire_grants()"),
    "pay_out": (GRANT, PAY_OUT),
    "paid": (PAY_OUT, PAID),
    "failed": (PAY_OUT, FAILED),
    "returned": (PAY_OUT, RETURNED),
    "pay_interest": ("day = clock().date(); ledger.advance(seconds=86400)", "pay_interest(day)"),
    "close_customer": ("", "close_customer('ada', 'closing-1')"),
}
"""For each function of wallets.md, the code that precedes it, and its call."""


def books(ledger):
    return {
        account.account: (account.balance, account.held, account.floor, account.closed)
        for account in ledger.accounts()
    }


def check(prepare, code, workers):
    """Explore `code` with one fault, or as two concurrent jobs. `prepare` returns its variables."""
    with MemoryLedger() as ledger:
        variables = prepare(ledger)
        before = books(ledger)
        exec(code, variables)  # noqa: S102 - our own page
        expected = books(ledger)
    assert before != expected

    def has_the_effect_of_one_run(ledger, run):
        variables = prepare(ledger)
        run.concurrently(*[lambda: exec(code, dict(variables))] * workers)  # noqa: S102 - likewise
        assert expected == books(ledger)

    explore(has_the_effect_of_one_run, faults=1 if workers == 1 else 0)


def load(ledger, *programs, **variables):
    variables["ledger"] = ledger
    for program in programs:
        exec(program.replace(CONNECT, "ledger"), variables)  # noqa: S102 - our own page
    return variables


@pytest.mark.thorough
@pytest.mark.parametrize("name", RECIPES)
def test_a_payment_recipe(name):
    """`test_payment_recipes.py` runs a second worker at each call."""
    setup = examples_in(RECIPES_PAGE, "python")[0]
    check(lambda ledger: load(ledger, setup), RECIPES[name], workers=1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "workers"),
    [(name, 1) for name in WALLET_STEPS]
    + [(name, 2) for name in ("sign_up", "grant", "expire_grants", "pay_out", "failed")],
)
def test_a_function_of_the_wallet(name, workers):
    setup, *blocks = examples("examples/wallets.md", "python")
    statements = ast.parse("".join(blocks)).body
    definitions = "\n".join(
        ast.unparse(statement)
        for statement in statements
        if isinstance(statement, ast.FunctionDef) or ast.unparse(statement).startswith("LIMITS")
    ).replace("datetime.now(UTC)", "clock()")
    noon = datetime.now(UTC).replace(hour=12) + timedelta(days=1)
    earlier, code = WALLET_STEPS[name]

    def prepare(ledger):
        clock = partial(ledger.advance, seconds=0)
        ledger.advance(seconds=(noon - clock()).total_seconds())
        tomorrow = (noon + timedelta(days=1)).isoformat()
        return load(ledger, setup, definitions, earlier, clock=clock, TOMORROW=tomorrow)

    check(prepare, code, workers)


def test_the_payment_of_safe_retries():
    (example,) = examples("develop/retries.md", "python")
    code = "while pay(35, 'cleo', '5.00') == 'Please try again.': pass"

    def prepare(ledger):
        for name in ("cleo", "cafe"):
            ledger.open_account(name, currency="EUR", floor=None)
        return load(ledger, example.partition("print(")[0])

    check(prepare, code, workers=1)


@pytest.mark.parametrize("payee", ["customers:bob", "customers:nobody"])
def test_the_settlement_of_the_sharding_guide(payee):
    """One ledger is both the source and the target, so that the calls to both have faults."""
    clearing = run_path(str(DOCS / "examples/sharding/clearing.py"))

    def prepare(ledger):
        with ledger.atomic() as group:
            for name in ("customers:ada", "customers:bob", "clearing", "suspense"):
                group.open_account(name, currency="EUR", floor=None)
        debit = ledger.transfer("customers:ada", "clearing", "5", "EUR", metadata={"payee": payee})
        return load(ledger, settle=clearing["settle"], debit=debit)

    check(prepare, "settle(ledger, ledger, debit)", workers=1)
