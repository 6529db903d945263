"""Seeded histories that try to break the rules of forced operations.

Each property is checked on the recorded results. The generator uses no part of the rules.
"""

from collections import Counter
from decimal import Decimal
from random import Random

import pytest

from bitnexus.consensus.accounts.operations import FORCE_FORMAT
from bitnexus.consensus.accounts.results import decode_decision
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.payment_tables import START, check_table, requests_of, run

SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(4, 200))]
PAYERS = ("ada", "bob")
PAYEES = ("shop", "fees")
OVERRIDDEN = {"insufficient_funds", "account_frozen", "ceiling_exceeded"}


def random_postings(random):
    debits = {name: random.randint(1, 20) for name in random.sample(PAYERS, random.randint(1, 2))}
    total = sum(debits.values())
    fee = random.choice([0, 0, random.randint(1, total)])
    lines = [f"{name}=-{amount}" for name, amount in debits.items()]
    return " ".join([*lines, f"shop={total - fee}", f"fees={fee}"])


def random_request(random, holds, posted):
    """Return a request without `force`, in the notation of the tables."""
    amount = f"amount={random.choice([1, 2, 5, 30])}"
    part = random.choice([amount, amount, random_postings(random)])
    payment = random.choice([f"post {random_postings(random)}", f"draw bob,ada shop {amount}"])
    hold = random.choice(holds[-4:] or ["none"])
    account = random.choice(PAYERS + PAYEES)
    return random.choice(
        [
            payment,
            f"{payment} hold_s={random.randint(1, 30)}",
            f"{payment} hold_s={random.randint(1, 30)}",
            f"capture {hold} {part}",
            f"capture {hold} {part} final=no",
            f"capture {hold} {part} final=no",
            f"increase {hold} {part}",
            f"void {hold} {random.choice(['', amount])}",
            f"reverse {random.choice(posted or ['none'])} {random.choice(['', amount])}",
            f"post bank=-80 {random.choice(PAYERS)}=80",
            f"update {account} frozen={random.choice(['none', 'none', 'debits', 'all'])}",
            f"update {account} ceiling={random.choice(['none', 'none', '50'])}",
        ]
    )


def check_accounts(decision, before, holds, books):
    is_forced = decision.operation.terms.options.force
    for account in decision.accounts:
        if account.available < before[account.name].available:
            assert account.signers is None or decision.operation.signatures
            assert is_forced or account.floor is None or account.available >= account.floor
    assert 0 == sum(account.balance for account in books.accounts.values())
    reserved = Counter()
    for remainder in holds.values():
        assert 0 == sum(remainder.values())
        reserved.update({name: -amount for name, amount in remainder.items() if amount < 0})
    assert reserved == +Counter({name: state.held for name, state in books.accounts.items()})


def in_cents(postings):
    cents = Counter()
    for posting in postings:
        cents[posting.account] += int(Decimal(posting.amount) * 100)
    return cents


def follow_hold(decision, holds):
    """Update the remainder of a hold. Only an increase may add to it."""
    change = decision.status_change
    if change is None or change.deadline_us is None:
        return
    if change.transfer == decision.operation.id:
        holds[change.transfer] = in_cents(decision.postings)
        return
    remainder = in_cents(change.remainder.postings if change.remainder else ())
    earlier = holds[change.transfer]
    if decision.operation.kind == "increase":
        assert earlier, "a hold that has ended never reserves money again"
    else:
        assert all(0 < amount / earlier[name] <= 1 for name, amount in remainder.items())
    if decision.operation.kind == "capture":
        assert ("held" if remainder else "captured") == change.status
    holds[change.transfer] = remainder


@pytest.mark.parametrize("seed", SEEDS)
def test_force_overrides_only_what_it_may(seed):
    random = Random(seed)
    books = check_table(START, MemoryBooks(FORCE_FORMAT))
    run(books, "update ada keys=a")
    hold_names, posted, holds, overridden = [], [], {}, set()
    for step in range(500):
        request = random_request(random, hold_names, posted)
        row = f"op{step}: {request} at={step} {random.choice(['', 'by=a', 'by=a'])}"
        if hold_names and random.random() < 0.1:
            row = f"expire {random.choice(hold_names[-4:])} at={step}"
        elif not request.startswith(("void", "update")) and random.random() < 0.5:
            (ordinary,) = map(decode_decision, books.decide(*requests_of(books, row)))
            row += " force=yes"
            (forced,) = map(decode_decision, books.decide(*requests_of(books, row)))
            assert forced.reason not in OVERRIDDEN, row
            if ordinary.reason is None:
                assert ordinary.accounts == forced.accounts, row
                assert ordinary.status_change == forced.status_change, row
            elif forced.reason is None:
                overridden.add(ordinary.reason)
        before = dict(books.accounts)
        for decision in run(books, row):
            follow_hold(decision, holds)
            check_accounts(decision, before, holds, books)
            if decision.operation.id in holds:
                hold_names.append(f"op{step}")
            elif decision.is_reversible:
                posted.append(f"op{step}")
    assert overridden <= OVERRIDDEN | {"not_held", "hold_expired", "exceeds_hold"}
    assert len(overridden) > len(OVERRIDDEN), "the history must exercise the overrides"
