"""`Node` has the account methods that its page promises, with the results of the client."""

import inspect
import re

import pytest

from bitnexus import LedgerClient, Node
from bitnexus.node.books.decision_reads import STEP_ROWS
from bitnexus.node.protocol.input.operation_lists import ListMethods
from tests.cluster.money.interfaces import fresh, open_accounts
from tests.support.manual import text_of

PROMISE = re.search(
    r"It has the account methods(.*?)\n\n", text_of("examples/embedding.md"), re.DOTALL
)
EXCEPTIONS = set(re.findall(r"`(\w+)`", PROMISE[1]))
NAMES = [name for name in vars(LedgerClient) if not name.startswith("_")]
ACCOUNT_METHODS = [
    *NAMES[NAMES.index("transfers") : NAMES.index("receipt")],
    *(name for name in dir(ListMethods) if not name.startswith("_")),
]
FILTERS = {"min_balance", "max_balance", "metadata"}


@pytest.mark.parametrize("name", ACCOUNT_METHODS)
def test_a_method_exists_with_its_arguments_unless_the_page_excepts_it(name):
    is_excepted = name.endswith("_page") or name in EXCEPTIONS - {"accounts"}
    assert hasattr(Node, name) != is_excepted
    if not is_excepted:
        own, wanted = (inspect.signature(getattr(kind, name)) for kind in (Node, LedgerClient))
        missing = wanted.parameters.keys() - own.parameters.keys() - EXCEPTIONS
        assert (FILTERS if name == "accounts" else set()) == missing


def test_get_accounts_returns_what_the_client_returns(python, embedded):
    ada, shop = open_accounts(python.ledger, "ada", "shop", floor=None, metadata={"tier": [1]})
    python.ledger.transfer(ada, shop, "1", "EUR")
    absent = [fresh("absent") for _ in range(2 * STEP_ROWS)]
    names = [shop, "", "x" * 5000, "a\0", *absent, ada, shop]
    found = embedded.call("get_accounts", iter(names))
    assert [shop, ada] == list(found)
    assert python.call("get_accounts", [shop, *absent, ada]) == found
    assert {} == embedded.call("get_accounts", [])
    with pytest.raises(TypeError, match="must be a list"):
        embedded.call("get_accounts", ada)
