"""Runs the programs of the payment rules and recipes, and checks the output in their comments."""

import re

import pytest

from bitnexus.testing import MemoryLedger
from tests.docs.payment_pages import read_page
from tests.support.manual import examples_in


@pytest.mark.parametrize("page", ["concepts/payments.md", "examples/payment-recipes.md"])
def test_the_program_prints_its_comments_and_a_second_run_moves_nothing(capsys, page):
    program = "".join(examples_in(read_page(page), "python"))
    code = program.replace('Ledger("http://127.0.0.1:8001")', "memory")
    with MemoryLedger() as ledger:
        exec(code, {"memory": ledger})  # noqa: S102 - our own page
        assert re.findall(r"print\(.*  # (.*)", program) == capsys.readouterr().out.splitlines()
        before = {one.account: (one.balance, one.held) for one in ledger.accounts()}
        exec(code, {"memory": ledger})  # noqa: S102 - our own page
        assert before == {one.account: (one.balance, one.held) for one in ledger.accounts()}
