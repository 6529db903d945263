"""The history checker accepts valid histories and names the rule that an invalid one breaks."""

import time

import pytest

from bitnexus.cluster.checker.check import (
    NEVER_US,
    Read,
    Row,
    UserRow,
    Write,
    WriteOutcome,
    check_history,
)


def row(number, content=""):
    """The transaction `number`, in a block of its own."""
    return Row((number, 0), bytes([number]), content.encode() or bytes([number]))


def chain(*numbers, user="ada"):
    """Committed transactions of one user."""
    return [UserRow(user, row(number)) for number in numbers]


def write(number, start, end=NEVER_US, outcome=WriteOutcome.ACKNOWLEDGED):
    """Return a write of transaction `number`."""
    return Write(
        client=1,
        invoke_us=start,
        complete_us=end,
        user="ada",
        id=bytes([number]),
        content=bytes([number]),
        outcome=outcome,
        place=(number, 0) if outcome is WriteOutcome.ACKNOWLEDGED else None,
    )


def read(start, end, *numbers, limit=100):
    """Return a new client's read that saw these transactions, newest first."""
    rows = tuple(row(number) for number in numbers)
    return Read(client=start, invoke_us=start, complete_us=end, user="ada", limit=limit, rows=rows)


def rules(operations, committed):
    """The names of the rules that are broken."""
    return [breach.rule for breach in check_history(operations, committed)]


def test_a_valid_history_passes():
    """The history has acknowledged, unknown and refused writes, with reads between them."""
    operations = [
        write(1, 0, 10),
        write(2, 5, outcome=WriteOutcome.UNKNOWN),
        write(3, 6, outcome=WriteOutcome.UNKNOWN),
        write(4, 7, 8, outcome=WriteOutcome.REFUSED),
        read(11, 12, 1),
        read(13, 14, 2, 1),
        read(15, 16, 2, limit=1),
    ]
    assert [] == rules(operations, chain(1, 2))


@pytest.mark.parametrize(
    ("operations", "committed", "rule"),
    [
        ([write(1, 0, 10)], [], "acknowledged means present"),
        (
            [write(1, 0, 10), write(2, 0, 10)],
            [UserRow("ada", row(1)), UserRow("ada", Row((3, 0), b"\2", b"\2"))],
            "acknowledged stays as it was",
        ),
        (
            [write(1, 0, 10, WriteOutcome.CONFLICT), write(1, 0, outcome=WriteOutcome.UNKNOWN)],
            chain(1),
            "conflict means never present",
        ),
        ([write(1, 0, 10, WriteOutcome.CONFLICT)], [], "conflict means present"),
        (
            [write(1, 0, 10, WriteOutcome.REFUSED)],
            chain(1),
            "nothing is recorded that was refused or not offered",
        ),
        ([], chain(1), "nothing is recorded that was refused or not offered"),
        ([write(2, 0, 10), write(1, 11, 20)], chain(1, 2), "the chain agrees with the clock"),
        ([write(1, 0, 10), read(11, 12)], chain(1), "a read is not stale"),
        (
            [write(1, 0), write(2, 0), read(5, 6, 2, 1), read(7, 8, 1)],
            chain(1, 2),
            "a read is not stale",
        ),
        ([write(1, 0), read(5, 6, 7)], chain(1), "a read is a piece of the chain"),
        (
            [write(1, 0), write(2, 0), read(5, 6, 2)],
            chain(1, 2),
            "a read is a piece of the chain",
        ),
        ([write(1, 9), read(5, 6, 1)], chain(1), "a read is not from the future"),
    ],
)
def test_impossible_history_names_the_broken_rule(operations, committed, rule):
    for operation in operations:
        if isinstance(operation, Write) and operation.complete_us == NEVER_US:
            operation.outcome, operation.place = WriteOutcome.UNKNOWN, None
    assert [rule] == rules(operations, committed)


def test_an_id_twice_in_the_chain_is_named():
    """Ids are unique, and places rise."""
    assert "ids are unique" in rules([write(1, 0, 10)], chain(1, 1))
    assert "places rise" in rules([write(1, 0, 5), write(2, 0, 5)], chain(2, 1))


def test_a_long_history_is_checked_quickly():
    """25,000 writes with their reads are checked in under three seconds."""
    count = 25_000
    operations = []
    committed = []
    for number in range(count):
        wanted, user = number.to_bytes(16, "big"), f"user{number % 500}"
        one = Row((number, 0), wanted, wanted)
        committed.append(UserRow(user, one))
        start = number * 10
        operations.append(
            Write(
                client=0,
                invoke_us=start,
                complete_us=start + 5,
                user=user,
                id=wanted,
                content=wanted,
                outcome=WriteOutcome.ACKNOWLEDGED,
                place=one.place,
            )
        )
        operations.append(
            Read(
                client=1,
                invoke_us=start + 6,
                complete_us=start + 7,
                user=user,
                limit=1,
                rows=(one,),
            )
        )
    start_s = time.process_time()
    assert [] == check_history(operations, committed)
    assert time.process_time() - start_s < 3
