"""The checker's rules for sessions, read indexes and id lookups, with one violation of each."""

import pytest

from bitnexus.cluster.checker.check import (
    MAX_KEPT,
    CommitObservation,
    Lookup,
    Read,
    Row,
    Rule,
    Tally,
    UserRow,
    Write,
    WriteOutcome,
    check_history,
    tally_history,
)

CHAIN = [UserRow("ada", Row((number, 0), f"id-{number}", "same")) for number in (1, 2, 3)]


def write(number, start, end, *, client=1):
    """Return an acknowledged write of transaction `number`."""
    return Write(
        client=client,
        invoke_us=start,
        complete_us=end,
        user="ada",
        id=f"id-{number}",
        content="same",
        outcome=WriteOutcome.ACKNOWLEDGED,
        place=(number, 0),
    )


OFFERS = [write(1, 0, 5), write(2, 10, 15), write(3, 20, 25)]


def read(start, length, *, client=2, is_local=False, read_index=None, min_index=None):
    """Return a read that saw the first `length` transactions of the chain."""
    return Read(
        client=client,
        invoke_us=start,
        complete_us=start + 2,
        user="ada",
        limit=100,
        rows=tuple(entry.row for entry in CHAIN[:length][::-1]),
        is_local=is_local,
        read_index=read_index,
        min_index=min_index,
    )


def lookup(number, start, place, **other):
    """Return the result of looking up an id."""
    asked = f"id-{number}"
    return Lookup(client=3, invoke_us=start, complete_us=start + 2, id=asked, place=place, **other)


def breaches(*operations):
    """Return the violations in `operations` combined with the writes of the whole chain."""
    return check_history([*OFFERS, *operations], CHAIN)


def test_valid_session_reads_pass():
    """A local read may be as stale as its `min_index` allows. Other reads must be current."""
    assert [] == breaches(
        read(30, 3, read_index=3),
        read(30, 1, is_local=True, read_index=1, client=4),
        read(40, 0, is_local=True, read_index=0, client=4),
        read(30, 2, is_local=True, read_index=2, min_index=2, client=1),
        lookup(1, 30, (1, 0)),
        lookup(9, 30, None),
        lookup(1, 30, None, is_local=True),
        CommitObservation(client=5, invoke_us=16, complete_us=17, index=2),
        read(18, 2, read_index=2, client=6),
        read(25, 2, read_index=2, client=7),  # starts when write 3 completes, not after
    )


@pytest.mark.parametrize(
    ("operations", "rule"),
    [
        ([read(30, 2, is_local=True, read_index=3)], Rule.READ_INDEX),
        ([read(30, 3, read_index=2)], Rule.READ_INDEX_STALE),
        (
            [
                CommitObservation(client=5, invoke_us=30, complete_us=31, index=9),
                read(32, 3, read_index=8),
            ],
            Rule.READ_INDEX_STALE,
        ),
        ([read(30, 3, is_local=True, read_index=2, min_index=3)], Rule.MIN_INDEX),
        ([read(30, 2, client=1, is_local=True, min_index=3)], Rule.OWN_WRITES),
        (
            [
                read(30, 3, is_local=True),
                read(40, 2, is_local=True, min_index=3),
            ],
            Rule.MONOTONIC,
        ),
        ([lookup(1, 30, (2, 0))], Rule.LOOKUP),
        ([lookup(9, 30, (2, 0))], Rule.LOOKUP),
        ([lookup(3, 10, (3, 0))], Rule.LOOKUP),
        ([lookup(3, 26, None)], Rule.LOOKUP_STALE),
        ([lookup(1, 2, (1, 0)), lookup(1, 5, None)], Rule.LOOKUP_STALE),
    ],
)
def test_invalid_session_read_names_the_broken_rule(operations, rule):
    found = breaches(*operations)

    assert [rule] == [breach.rule for breach in found]
    assert len(found[0].operations) in {1, 2}
    assert any(each in operations for each in found[0].operations)


def test_a_conflict_with_a_later_write_is_a_violation():
    """A write cannot conflict with a write that had not been submitted yet."""
    early = Write(
        client=7,
        invoke_us=1,
        complete_us=2,
        user="ada",
        id="id-3",
        content="other",
        outcome=WriteOutcome.CONFLICT,
    )
    assert [Rule.CONFLICT_FUTURE] == [breach.rule for breach in breaches(early)]


def test_of_many_breaches_the_first_are_described_and_all_are_counted():
    """The limit keeps a run with endless violations from exhausting memory."""
    tally = Tally()
    many = [lookup(1, 30 + n, (2, 0)) for n in range(MAX_KEPT + 5)]
    tally_history(tally, [*OFFERS, *many], CHAIN)

    assert MAX_KEPT + 5 == tally.found[Rule.LOOKUP]
    assert MAX_KEPT == len(tally.breaches)
    assert MAX_KEPT + 5 == tally.looked[Rule.LOOKUP]
