"""The error for a guessed keyword or attribute names the right one, and changes nothing else."""

import inspect
import pkgutil
import pydoc
import re
import traceback
from importlib import import_module
from importlib.util import find_spec

import pytest

import bitnexus
from bitnexus import Ledger, LedgerClient
from bitnexus.node.protocol.input import hints
from bitnexus.node.protocol.input.operation_lists import Operations
from bitnexus.node.protocol.input.operations import Details
from bitnexus.testing import MemoryLedger


@pytest.fixture(scope="module")
def ledger():
    with MemoryLedger() as ledger:
        yield ledger


def shown(kind, code, **names):
    """Return the last line of the error of `code`, as the interpreter prints it."""
    with pytest.raises(kind) as caught:
        exec(code, names)  # noqa: S102 - our own code
    return traceback.format_exception_only(caught.value)[-1].strip()


@pytest.mark.parametrize("base", [Ledger, LedgerClient, MemoryLedger, Operations])
def test_a_subclass_keeps_the_attributes_of_a_mixin_and_the_errors_of_its_properties(base):
    class Settings:
        def __getattr__(self, name):
            return f"setting {name}"

    class WithMixin(base, Settings):
        pass

    class WithProperty(base):
        @property
        def wallet(self):
            return self.customer_id

    assert "setting refund" == object.__new__(WithMixin).refund
    with pytest.raises(AttributeError, match="'customer_id'"):
        _ = object.__new__(WithProperty).wallet


def test_tools_resolve_every_public_name_from_its_dotted_path():
    for name in bitnexus.__all__:
        assert find_spec(f"bitnexus.{name}") is None
        assert getattr(bitnexus, name) is pydoc.locate(f"bitnexus.{name}")
        assert getattr(bitnexus, name) is pkgutil.resolve_name(f"bitnexus.{name}")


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
def test_a_guessed_attribute_of_the_package_names_the_right_import(guess, advice):
    assert advice in shown(AttributeError, f"bitnexus.{guess}", bitnexus=bitnexus)
    assert not hasattr(bitnexus, guess)
    assert find_spec(f"bitnexus.{guess}") is None
    with pytest.raises(ModuleNotFoundError):
        import_module(f"bitnexus.{guess}")
