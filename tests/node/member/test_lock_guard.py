"""A guarded request never lifts the period lock or moves it back, whatever it races with."""

from random import Random
from uuid import uuid4

import pytest

from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import LockPeriod
from bitnexus.consensus.accounts.results import decisions_in
from bitnexus.node.member.lock_guard import GUARD_MARK
from bitnexus.node.protocol.input.operations import lock_operation
from bitnexus.node.protocol.outcomes import RefusalReason
from tests.node.member.replica_bank import pay, verdicts
from tests.node.member.replica_senders import send, switch

CLOSER = GUARD_MARK + "closer"


def lock(day, **options):
    return lock_operation(None if day is None else f"2001-01-{day:02}", **options)


def locks(bank):
    """Return the author and the day of each accepted lock. A lifted lock has the day 0."""
    return [
        (decision.author, int((decision.operation.terms.through or "0")[-2:]))
        for block in bank.chain_of(bank.leader)
        for _, decision in decisions_in(block.transactions)
        if isinstance(decision.operation.terms, LockPeriod) and decision.reason is None
    ]


@pytest.mark.parametrize("at", range(3))
def test_the_second_of_two_closers_in_one_block_stops_waiting(bank, at):
    switch(bank)
    bank.leader.is_sealing_paused = True
    send(bank.leader, CLOSER, lock(20), is_ordered=True)
    bank.settle()
    outcomes, _ = send(bank.running[at], CLOSER, lock(10), is_ordered=True)
    bank.settle()
    bank.leader.is_sealing_paused = False
    bank.run_for(200_000)
    assert [("closer", 20)] == locks(bank)
    assert [RefusalReason.UNKNOWN] == [outcome.reason for outcome in outcomes]
    assert set() == bank.leader._intake.mempool.guarded


@pytest.mark.parametrize("at", range(3))
def test_a_batch_does_not_overtake_its_item_whose_id_an_omitted_lock_has(bank, at):
    switch(bank)
    contested = uuid4()
    funding = link([pay("bank", "ada", "5", operation_id=contested), pay("bank", "ada", "5")])
    bank.leader.is_sealing_paused = True
    send(bank.leader, CLOSER, lock(20), is_ordered=True)
    send(bank.leader, CLOSER, lock(10, operation_id=contested), is_ordered=True)
    bank.settle()
    outcomes, _ = send(bank.running[at], "ada", *funding, pay("ada", "shop", "10"))
    bank.settle()
    bank.leader.is_sealing_paused = False
    bank.run_for(2_000_000)
    assert ["ok"] * 3 == verdicts(outcomes)


def test_two_closers_in_ascending_order_both_succeed(bank):
    switch(bank)
    follower = bank.followers()[0]
    sent = [send(follower, CLOSER, lock(day), is_ordered=True) for day in (10, 20, 20)]
    bank.run_for(200_000)
    assert [["ok"]] * 3 == [verdicts(outcomes) for outcomes, _ in sent]


def test_a_group_with_an_overtaken_lock_records_nothing(bank):
    switch(bank)
    bank.decide(lock(20))
    send(bank.leader, CLOSER, *link([pay("bank", "ada", "1"), lock(10), pay("bank", "ada", "1")]))
    bank.run_for(200_000)
    assert {(0, 0)} == bank.balances("ada")
    assert 0 == len(bank.leader._intake.mempool)


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(3, 100))]
)
def test_only_an_administrator_reopens_under_races_retries_and_failovers(bank, seed):
    random = Random(seed)
    switch(bank)
    requests = []
    for _ in range(120):
        day = random.choice([None, *range(1, 29)])
        match random.choice(["single", "single", "batch", "group", "retry", "admin", "fault"]):
            case "single":
                requests.append([lock(day, key=str(random.randrange(200)))])
            case "batch":
                requests.append([pay("bank", "ada", "1"), lock(random.randint(1, 28)), lock(day)])
            case "group":
                members = [pay("bank", "ada", "1"), lock(random.randint(1, 28)), lock(day)]
                requests.append(link(members))
            case "retry" if requests:
                requests.append(random.choice(requests))
            case "admin":
                send(random.choice(bank.running), "admin", lock(day))
                continue
            case _:
                bank.heal()
                bank.isolate(random.choice(list(bank.hosts)))
                bank.run_for(random.choice([0, 100_000, 1_500_000]))
                continue
        author = random.choice([CLOSER] * 9 + ["admin"])
        send(random.choice(bank.running), author, *requests[-1], is_ordered=True)
        bank.run_for(random.choice([0, 0, 50_000]))
    bank.heal()
    bank.run_for(3_000_000)
    recorded = locks(bank)
    assert {"admin", "closer"} == {author for author, _ in recorded}
    for (_, before), (author, day) in zip([(None, 0), *recorded], recorded, strict=False):
        assert author == "admin" or day >= max(before, 1), recorded
