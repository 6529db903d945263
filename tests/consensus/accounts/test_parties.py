"""The accounts that an operation names, and the accounts on whose behalf a follow-up acts."""

import pytest

from bitnexus.consensus.accounts.operations import Draw, decode_operation
from bitnexus.consensus.accounts.parties import owners_of, parties_of
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.node.protocol.input.operations import follow_up_operation, transfer_operation
from tests.consensus.accounts.memory_books import MemoryBooks, pay, post

NETTED = post(("ada", "-3", "EUR"), ("ada", "1", "EUR"), ("shop", "2", "EUR"))
DRAWN = transfer_operation(Draw(("ada", "bank"), "shop", "EUR", "0", "5"))


def test_the_account_of_a_condition_is_only_observed():
    parties = parties_of(decode_operation(pay(if_version={"shop": 1})))

    assert (parties.debited, parties.credited, parties.observed) == (["bank"], ["ada"], ["shop"])
    assert parties.names == {"bank", "ada", "shop"}


@pytest.mark.parametrize(
    ("original", "action", "owners"),
    [
        (NETTED, "reverse", ["shop"]),
        (NETTED, "increase", ["ada"]),
        (DRAWN, "capture", ["shop"]),
        (DRAWN, "increase", ["ada", "bank"]),
        (follow_up_operation("void", "hold"), "increase", []),
    ],
    ids=["netted payee", "netted payer", "target", "sources", "no transfer"],
)
def test_payers_own_an_increase_and_payees_own_other_follow_ups(original, action, owners):
    decision = decode_decision(*MemoryBooks().decide(original))
    terms = decode_operation(follow_up_operation(action, "original", amount="1")).terms

    assert sorted(owners_of(terms, decision)) == owners
