"""Two unaudited copies of one index never both vote."""

import asyncio
from contextlib import nullcontext
from itertools import permutations
from types import SimpleNamespace

import pytest

from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.changes import ChangeError, Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.runtime.membership.promotion_guard import PromotionGuard


def member(name):
    return Member(name, name, "", "")


def guard_of(own, voters, learners, donors, *, is_read_replica=False):
    """Each letter is a member. A member whose `donors` are None has sent no report."""
    latest = Membership(tuple(map(member, voters + learners)), frozenset(learners))
    log = SimpleNamespace(roster=SimpleNamespace(latest=latest))
    raft = SimpleNamespace(member=own, log=log, config=RaftConfig(is_read_replica=is_read_replica))

    def report(key):
        found = donors.get(key, "")
        return None if found is None else SimpleNamespace(index_donors=tuple(found))

    return raft, PromotionGuard(
        raft, own_donors=lambda: report(own).index_donors, last_report=report, connected=set
    )


@pytest.mark.parametrize(
    ("voters", "learners", "donors", "waits", "is_refused"),
    [
        ("ab", "n", {"n": "d"}, False, False),
        ("abd", "n", {"n": "d"}, True, True),
        ("abd", "n", {}, False, False),
        ("ab", "dn", {"n": "d"}, True, True),
        ("ab", "n", {"n": "d", "b": "d"}, True, True),
        ("ab", "n", {"n": "ed", "b": "fd"}, True, True),
        ("ab", "n", {"n": "d", "b": "e"}, False, False),
        ("ab", "mn", {"n": "d", "m": "d"}, True, True),
        ("ab", "n", {"n": "d", "b": None}, True, False),
        ("abce", "n", {"n": "d", "b": None}, True, False),
        ("ab", "", {"n": "d"}, True, False),
    ],
)
def test_automatic_and_requested_promotions(voters, learners, donors, waits, is_refused):
    assert waits == bool(guard_of("n", voters, learners, donors)[1].delay_reason())
    with pytest.raises(ChangeError) if is_refused else nullcontext():
        asyncio.run(guard_of("a", voters, learners, donors)[1].check(member("n")))


@pytest.mark.parametrize("order", list(permutations("abm")))
def test_second_copy_waits_whichever_report_arrives_last(order):
    """If n voted, the removal of a or b would make m and n a majority."""
    donors = {"n": "d", **dict.fromkeys(order)}
    _, guard = guard_of("n", "abm", "n", donors)
    for sender in order:
        donors[sender] = "d" if sender == "m" else ""
        assert guard.delay_reason()


@pytest.mark.parametrize("is_read_replica", [False, True])
def test_configured_role_returns_when_the_promotion_is_safe(is_read_replica):
    raft, guard = guard_of("n", "ab", "n", {"n": "d"}, is_read_replica=is_read_replica)
    assert raft.config.is_read_replica
    asyncio.run(guard.run())
    assert is_read_replica == raft.config.is_read_replica
