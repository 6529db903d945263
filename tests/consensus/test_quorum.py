"""Majorities of up to nine voters, and that any two of them overlap."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus.quorum import Poll, majority_index, majority_of


@pytest.mark.parametrize(
    ("voters", "majority"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4), (8, 5), (9, 5)]
)
def test_majority_is_more_than_half(voters, majority):
    assert majority == majority_of(voters)


def test_majority_of_no_voters_is_refused():
    with pytest.raises(AssertionError, match="at least one voter"):
        majority_of(0)


def poll_of(voters, *, granted=()):
    """Returns a poll in which the voters in `granted` have voted yes."""
    poll = Poll(voters)
    for voter in granted:
        poll.count(voter, granted=True)
    return poll


@pytest.mark.parametrize("size", range(1, 8))
def test_any_two_majorities_overlap(size):
    """Raft's safety depends on this property (paper §5.2)."""
    voters = [bytes([i]) for i in range(size)]
    majorities = [
        set(some)
        for count in range(size + 1)
        for some in combinations(voters, count)
        if poll_of(voters, granted=some).is_won
    ]
    assert majorities
    assert all(one & other for one, other in combinations(majorities, 2))


def test_each_voter_counts_once_and_non_voters_never():
    voters = {b"a", b"b", b"c"}
    assert not poll_of(voters, granted=[b"a", b"a", b"a"]).is_won
    assert not poll_of(voters, granted=[b"a", b"x", b"y", b"z"]).is_won
    assert poll_of(voters, granted=[b"a", b"x", b"b"]).is_won


@pytest.mark.parametrize(("voters", "refusals"), [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (6, 3)])
def test_a_vote_is_lost_once_it_cannot_be_won(voters, refusals):
    """With an even number of voters, refusals by half of them are enough."""
    poll = Poll([bytes([i]) for i in range(voters)])
    for i in range(refusals):
        assert not poll.is_lost
        poll.count(bytes([i]), granted=False)
    assert poll.is_lost


def test_majority_of_refusals_loses():
    """A late refusal does not revoke a granted vote."""
    poll = poll_of({b"a", b"b", b"c"}, granted=[b"a"])
    poll.count(b"a", granted=False)
    poll.count(b"b", granted=False)
    assert not poll.is_lost
    poll.count(b"c", granted=False)
    assert poll.is_lost
    assert not poll.is_won


@given(st.lists(st.integers(0, 20), min_size=1, max_size=9))
def test_majority_index_is_the_highest_that_a_majority_reached(indexes):
    index = majority_index(indexes)
    majority = majority_of(len(indexes))
    assert sum(other >= index for other in indexes) >= majority
    assert sum(other > index for other in indexes) < majority
