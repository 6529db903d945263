"""The error for a guessed method, keyword argument or import names the right one."""

import inspect
import re
import subprocess
import sys
import traceback
from importlib.util import find_spec

import pytest

import bitnexus
from bitnexus import Ledger, LedgerClient
from bitnexus.node.protocol.input import hints
from bitnexus.node.protocol.input.operations import Details
from bitnexus.testing import MemoryLedger
from tests.node.nowhere import NOWHERE

GUESSES = {
    "account": "balance get_balance getBalance get_account balance_of",
    "accounts": "balances list_accounts",
    "open_account": "create_account add_account openAccount",
    "update_account": "close_account freeze freeze_account set_limit",
    "transfer": "pay send deposit withdraw create_transfer create_transaction hold authorize",
    "reverse": "refund refund_transfer create_refund cancel undo",
    "void": "release cancel_hold",
    "capture": "settle capture_hold",
    "entries": "history get_history get_transactions list_entries",
    "activity": "list_transfers get_transfers payments search",
    "get_transfer": "find_transfer get_transaction get_payment",
    "atomic": "begin",
}


@pytest.fixture(scope="module")
def ledger():
    with MemoryLedger() as ledger:
        yield ledger


def shown(kind, code, **names):
    """Return the last line of the error of `code`, as the interpreter prints it."""
    with pytest.raises(kind) as caught:
        exec(code, names)  # noqa: S102 - our own code
    return traceback.format_exception_only(caught.value)[-1].strip()


@pytest.mark.parametrize("method", GUESSES)
def test_a_guessed_method_names_the_right_method_first(ledger, method):
    for client in (ledger, LedgerClient(f"http://{NOWHERE}")):
        for guess in GUESSES[method].split():
            line = shown(AttributeError, f"client.{guess}", client=client)
            assert method == re.search(r"(?:[Cc]all|of) `(\w+)`", line)[1], line
            assert not hasattr(client, guess)


def test_a_group_recommends_only_its_own_methods(ledger):
    group = ledger.atomic()
    assert "call `reverse`" in shown(AttributeError, "group.refund", group=group)
    assert "call" not in shown(AttributeError, "group.balance", group=group)


def test_the_interpreter_adds_no_misleading_suggestion():
    program = f"import bitnexus; bitnexus.Ledger('http://{NOWHERE}').get_transfers"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert done.stderr.rstrip().endswith(b"call `activity`")


def test_python_can_still_suggest_the_correction_of_a_typo(ledger):
    with pytest.raises(AttributeError, match=r"has no attribute 'tranfser'$") as caught:
        _ = ledger.tranfser
    assert ("tranfser", ledger) == (caught.value.name, caught.value.obj)


def test_every_recommended_name_exists():
    parameters = {
        name
        for _, method in inspect.getmembers(Ledger, inspect.isfunction)
        for name in inspect.signature(method).parameters
    }
    assert set(hints._KEYWORDS) <= {*parameters, *Details.__annotations__}
    for advice in hints._METHODS.values():
        assert set(re.findall(r"`(\w+)`", advice)) <= {*dir(Ledger), *parameters, "with", "balance"}
    for statement in re.findall("`(from .*?)`", str(hints._IMPORTS)):
        exec(statement, {})  # noqa: S102 - our own advice


@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("ledger.transfer(from_account='a')", "Use `source`"),
        ("ledger.atomic().transfer(sender='a')", "Use `source`"),
        ("ledger.transfer('a', 'b', 1, 'EUR', description='c')", "Use `memo`"),
        ("ledger.transfer('a', to='b')", "Use `target`"),
        ("list(ledger.entries('a', to='2020-01-01'))", "Use `until`"),
        ("ledger.account('a', date='2020-01-01')", "Use `at`"),
        ("ledger.atomic().reverse('a', idempotency_key='b')", "Use `id`"),
        ("ledger.get_transfer('a', note=1)", "It accepts transfer_id, consistency, min_index"),
        ("ledger.open_account('a', overdraft='5')", '"-100.00", or `floor=None` for no limit'),
        ("list(ledger.account_tree(at='2020-01-01'))", "Use `until`"),
        (
            "bitnexus.Ledger(url='a')",
            "Ledger.__init__() got an unexpected keyword argument 'url'. Use `urls`",
        ),
        ("bitnexus.LedgerClient(api_key='a')", "Use `token`"),
        ("ledger.account()", "required positional argument: 'account'"),
    ],
)
def test_a_guessed_keyword_names_the_parameter(ledger, code, advice):
    assert shown(TypeError, code, ledger=ledger, bitnexus=bitnexus).endswith(advice)


def test_an_invalid_value_keeps_its_error(ledger):
    details = {"key": "a", "memo": "b", "date": "2020-01-01", "reference": "c", "metadata": {}}
    for client in (ledger, ledger.atomic()):
        with pytest.raises(bitnexus.InvalidContentError, match="amount"):
            client.transfer("a", "b", amount=1.5, currency="EUR", **details)
    with pytest.raises(bitnexus.InvalidContentError, match="amount"):
        ledger.prepare(ledger.transfer, "a", "b", amount=1.5, currency="EUR", **details)


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        ("Client", "import Ledger`"),
        ("BitNexus", "import Ledger`"),
        ("connect", "import Ledger`"),
        ("AsyncLedger", "import LedgerClient`"),
        ("MemoryLedger", "bitnexus.testing import MemoryLedger`"),
        ("AsyncMemoryLedger", "bitnexus.testing import AsyncMemoryLedger`"),
        ("InsufficientFundsError", "import DeclinedError`"),
        ("exceptions", "import LedgerClientError`"),
    ],
)
def test_a_guessed_import_names_the_right_import(guess, advice):
    assert advice in shown(ImportError, f"from bitnexus import {guess}")
    assert advice in shown(ImportError, f"from bitnexus.{guess} import anything")
    assert advice in shown(AttributeError, f"bitnexus.{guess}", bitnexus=bitnexus)
    assert not hasattr(bitnexus, guess)


def test_other_unknown_imports_fail_as_usual():
    assert find_spec("bitnexus.unknown") is None
    assert find_spec("json.client") is None
    assert "Use" not in shown(ImportError, "from bitnexus import Unknown")
