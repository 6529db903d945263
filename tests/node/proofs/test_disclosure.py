"""A default proof discloses only the payer's state, and `balance=False` discloses no state."""

import json
from itertools import permutations
from random import Random

import pytest

from bitnexus import DeclinedError, UsageError, verify_payment
from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.accounts.results import decode_result
from bitnexus.node.proofs.decisions import OUTCOMES
from bitnexus.node.proofs.disclosure import owner_of
from tests.support.own_cluster import trusting

SALE = [("ada", -10), ("shop", 9), ("fees", 1)]


@pytest.fixture
def ledger(memory_ledger):
    memory_ledger.open_account("bank", currency="EUR", floor=None)
    for name in ("ada", "promo", "shop", "fees"):
        memory_ledger.open_account(name, currency="EUR")
        memory_ledger.transfer("bank", name, "7000", "EUR")
    return memory_ledger


def eur(postings, factor=1):
    return [(name, amount * factor, "EUR") for name, amount in postings]


def disclosed(ledger, operation_id, **options):
    """Return the accounts whose results are in the file, whatever the verifier reports."""
    proved = ledger.decision_proof(operation_id, allow=OUTCOMES, **options)
    parts = json.loads(proved.document)["decision"]["results"]
    owners = {owner_of(decode_result(bytes.fromhex(part))) for part in parts} - {None}
    assert owners == {proved.discloses} - {None}
    return owners


def declined(write, *arguments, **options):
    with pytest.raises(DeclinedError) as caught:
        write(*arguments, **options)
    return caught.value.id


def every_operation(ledger, postings):
    """Yield a transfer, holds, and each kind of follow-up, both whole and in parts."""
    whole, part = eur(postings, 3), eur(postings[::-1])
    yield (paid := ledger.transfer(postings=whole))
    yield ledger.reverse(paid.id)
    first, second, third, fourth = (ledger.transfer(postings=whole, hold_s=60) for _ in range(4))
    yield first
    yield (captured := ledger.capture(first.id))
    yield ledger.reverse(captured.id, postings=eur(postings[::-1], -1))
    yield ledger.void(second.id)
    yield ledger.increase(third.id, postings=part)
    yield ledger.void(third.id, postings=part)
    yield ledger.capture(third.id, postings=part, final=False)
    ledger.advance(seconds=60)
    yield next(ledger.follow_ups(fourth.id))


def shuffled(seed):
    """Return a sale with a second payer, and with postings that cancel each other."""
    postings = [*SALE, ("promo", -2), ("shop", 2), ("shop", -4), ("ada", 4)]
    return Random(seed).sample(postings, len(postings))


@pytest.mark.parametrize("postings", [*permutations(SALE), *map(shuffled, range(6))])
def test_every_operation_discloses_the_payer_in_any_order_of_postings(ledger, postings):
    payer = next(name for name, _ in postings if name in {"ada", "promo"})
    with (
        ledger.client(may=["read"], users=["shop", "fees"]) as payees,
        ledger.client(may=["read"], users=["shop", "ada"]) as both,
    ):
        for one in every_operation(ledger, postings):
            found = [disclosed(reader, one.id) for reader in (ledger, both, payees)]
            assert [{payer}, {"ada"}, set()] == found, one.kind
            assert set() == disclosed(ledger, one.id, balance=False), one.kind


def test_refund_to_a_second_source_does_not_disclose_that_source(ledger):
    paid = ledger.transfer(["ada", "promo"], "shop", "7005", "EUR")
    assert {"ada"} == disclosed(ledger, paid.id)
    assert set() == disclosed(ledger, ledger.reverse(paid.id, amount="5").id)


def test_decline_discloses_only_the_funds_of_the_payer(ledger):
    paid = ledger.transfer("ada", "shop", "10", "EUR")
    ledger.transfer("shop", "bank", "7005", "EUR")
    subsidized = eur([("ada", -1), ("promo", -9000), ("shop", 9001)])
    for short, shown, decline in [
        ("ada", {"ada"}, declined(ledger.transfer, postings=eur(SALE[::-1], 1000))),
        ("ada", {"ada"}, declined(ledger.transfer, ["ada"], "shop", "9000", "EUR")),
        ("promo", set(), declined(ledger.transfer, postings=subsidized)),
        ("shop", set(), declined(ledger.reverse, paid.id)),
    ]:
        assert shown == disclosed(ledger, decline)
        assert {short} == disclosed(ledger, decline, account=short)
        assert set() == disclosed(ledger, decline, balance=False)
    assert set() == disclosed(ledger, declined(ledger.capture, "unknown"))
    assert set() == disclosed(ledger, declined(ledger.reverse, "itself", id="itself"))


def test_other_operations_disclose_at_most_their_own_account(ledger):
    ledger.open_account("new", currency="EUR", id="open")
    ledger.update_account("new", floor="-1", id="update")
    ledger.lock_period("2020-01-01", id="lock")
    for name, shown in {"open": {"new"}, "update": {"new"}, "lock": set()}.items():
        assert (shown, set()) == (disclosed(ledger, name), disclosed(ledger, name, balance=False))


def test_proof_without_a_balance_still_proves_the_payment(ledger):
    for amount in ({"amount": "5"}, {"up_to": "5"}):
        top_up = ledger.transfer("bank", "ada", currency="EUR", **amount)
        proved = ledger.decision_proof(top_up.id, balance=False)
        paid = verify_payment(proved.document, "ada", "5", "EUR", cluster_id=proved.cluster_id)
        assert (top_up.id, None) == (str(paid.id), paid.state)
    with pytest.raises(UsageError, match="only one of"):
        ledger.decision_proof(top_up.id, account="ada", balance=False)


def test_commands_name_the_disclosed_balance(served, command, tmp_path):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        ledger.transfer(postings=eur([(shop, 5), (ada, -5)]), id="sale")
        bounds = {ada: {"min": "1"}}
        ledger.transfer(shop, ada, currency="EUR", up_to="all", if_available=bounds, id="payout")
    for option, account in {"": ada, f"--account {shop}": shop, "--no-balance": None}.items():
        text = f"discloses the balance of {account}." if account else "no account's balance."
        file = tmp_path / f"{account}.json"
        assert text in command(f"proof get sale {option} --out {file}").stdout
        assert text in command(f"proof get sale {option} --json").stderr
        assert text in command(f"proof verify {file} {trusting(file)}").stdout
        assert (
            account == command(f"proof verify {file} {trusting(file)} --json").document["discloses"]
        )
    caveats = f"can reveal a balance. Its conditions reveal bounds on the balance of {ada}."
    assert caveats in command("proof get payout --no-balance").stdout
    command(f"proof get sale --no-balance --account {ada}", code=ExitCode.USAGE)
