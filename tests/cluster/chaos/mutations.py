"""Mutations that each falsify one fact of a valid history, and the rules that must detect them.

These mutations affect what clients observed. Mutations of nodes, streams, balances and timing are
in `test_judge.py`. Most change one field of one line and are listed in a table. The others are
functions that return the mutated lines, or None if the history has no suitable line.
"""

from functools import partial

import msgspec

from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import (
    ChainBlock,
    ChainTransaction,
    Consistency,
    Operation,
    Outcome,
    Read,
    ReceiptRead,
    Row,
    Write,
)
from bitnexus.cluster.checker.check import Rule
from tests.cluster.chaos.ledger_model import Model

MUTATIONS = {}
"""Maps each name to the mutation and the rules that may detect it."""
NOTHING = "0" * 32


def detected_by(*rules):
    """Registers a mutation that at least one of `rules` must detect."""

    def add(mutation):
        MUTATIONS[mutation.__name__] = mutation, frozenset(rules)
        return mutation

    return add


def pick(lines, random, kind, suits):
    """Returns a random line of `kind` that satisfies `suits`, with its number."""
    found = [(n, line) for n, line in enumerate(lines) if isinstance(line, kind) and suits(line)]
    return random.choice(found) if found else None


def change(lines, random, kind, suits, **fields):
    """Replaces fields of a random line. A callable value is called with the line."""
    picked = pick(lines, random, kind, suits)
    if picked is None:
        return None
    number, line = picked
    values = {name: value(line) if callable(value) else value for name, value in fields.items()}
    return [*lines[:number], msgspec.structs.replace(line, **values), *lines[number + 1 :]]


def any_line(_line):
    return True


def is_acknowledged(line):
    return line.outcome is Outcome.OK


def only_offers(lines):
    """Returns the acknowledged writes whose id was sent only once."""
    offers = {}
    for line in lines:
        if isinstance(line, Write):
            offers.setdefault(line.id, []).append(line)
    return {
        name: each[0]
        for name, each in offers.items()
        if len(each) == 1 and is_acknowledged(each[0])
    }


def next_place(line):
    return line.place[0], line.place[1] + 1


UNPLACED = {"place": None, "block_hash": None}


def mutated_history(name, random, operations=120):
    """Returns a history of the model with the named mutation applied."""
    lines = None
    while lines is None:
        lines = MUTATIONS[name][0](Model(random).run(operations), random)
    return lines


def check_excerpts(lines):
    """Asserts that the operations of each excerpt alone still violate its rule."""
    for rule in judge(lines).broken:
        shown = {each.number for each in rule.excerpt.lines}
        if not any(isinstance(each.line, Operation) for each in rule.excerpt.lines):
            continue
        kept = [
            line
            for number, line in enumerate(lines, 1)
            if number in shown or not isinstance(line, Operation)
        ]
        assert rule.rule in {each.rule for each in judge(kept).broken}
        assert len(rule.excerpt.lines) <= 3


FIELDS = (
    ("a_receipt_names_another_place", Rule.KEPT, Write, is_acknowledged, {"place": next_place}),
    ("an_acknowledged_content_is_another", Rule.KEPT, Write, is_acknowledged, {"content": NOTHING}),
    (
        "a_stranger_is_recorded",
        Rule.OFFERED,
        ChainBlock,
        any_line,
        {
            "transactions": lambda block: (
                *block.transactions,
                ChainTransaction("stranger", "nobody", NOTHING),
            )
        },
    ),
    (
        "a_conflict_with_the_very_same",
        Rule.CONFLICT,
        Write,
        is_acknowledged,
        {"outcome": Outcome.CONFLICT, **UNPLACED},
    ),
    (
        "a_conflict_with_nothing",
        Rule.CONFLICT_PRESENT,
        Write,
        lambda line: line.outcome is Outcome.CONFLICT,
        {"id": "nowhere"},
    ),
    (
        "a_read_misses_its_newest_row",
        Rule.READ_INDEX,
        Read,
        lambda line: line.rows and len(line.rows) < line.limit,
        {"rows": lambda line: line.rows[1:], "balances": None},
    ),
    (
        "a_read_misses_a_row_between",
        Rule.PIECE,
        Read,
        lambda line: line.rows and len(line.rows) > 2,
        {"rows": lambda line: (line.rows[0], *line.rows[2:]), "balances": None},
    ),
    (
        "a_row_has_other_content",
        Rule.PIECE,
        Read,
        lambda line: line.rows,
        {
            "rows": lambda line: (
                msgspec.structs.replace(line.rows[0], content=NOTHING),
                *line.rows[1:],
            ),
            "balances": None,
        },
    ),
    (
        "a_read_shows_somebody_elses_row",
        Rule.PIECE,
        Read,
        lambda line: line.rows is not None,
        {
            "rows": lambda line: (Row(1, 0, "stranger", NOTHING), *line.rows)[: line.limit],
            "balances": None,
        },
    ),
    (
        "a_local_read_is_older_than_asked",
        Rule.MIN_INDEX,
        Read,
        lambda line: line.min_index is not None,
        {"min_index": lambda line: line.read_index + 1},
    ),
    (
        "an_id_stands_elsewhere",
        Rule.LOOKUP,
        ReceiptRead,
        lambda line: line.place,
        {"place": next_place},
    ),
)
"""Rows of name, rule, kind of line, predicate, and the fields to change."""
MUTATIONS |= {
    name: (partial(change, kind=kind, suits=suits, **fields), frozenset({rule}))
    for name, rule, kind, suits, fields in FIELDS
}


@detected_by(Rule.ACKNOWLEDGED)
def an_acknowledged_write_is_lost(lines, random):
    wanted = {line.id for line in lines if isinstance(line, Write) and is_acknowledged(line)}
    return change(
        lines,
        random,
        ChainBlock,
        lambda block: block.transactions and block.transactions[-1].id in wanted,
        transactions=lambda block: block.transactions[:-1],
    )


@detected_by(Rule.UNIQUE)
def a_write_is_recorded_twice(lines, random):
    blocks = [each for each in lines if isinstance(each, ChainBlock) and each.transactions]
    if len(blocks) < 2:
        return None
    again = blocks[0].transactions[0]
    return change(
        lines,
        random,
        ChainBlock,
        lambda block: block.index > blocks[0].index,
        transactions=lambda block: (*block.transactions, again),
    )


@detected_by(Rule.OFFERED)
def a_refused_write_is_recorded(lines, random):
    """The only attempt to write a recorded transaction is marked as refused."""
    once = only_offers(lines)
    return change(
        lines,
        random,
        Write,
        lambda line: line.id in once,
        outcome=Outcome.REFUSED,
        place=None,
        block_hash=None,
    )


@detected_by(Rule.ORDER, Rule.FUTURE, Rule.LOOKUP, Rule.CONFLICT_FUTURE)
def a_write_was_offered_long_after(lines, random):
    """A write precedes, in the chain, writes that were acknowledged before it was sent."""
    once = only_offers(lines)
    picked = pick(lines, random, Write, lambda line: line.id in once)
    if picked is None:
        return None
    number, write = picked
    later = [
        line.end_us
        for line in lines
        if isinstance(line, Write) and line.place and line.end_us and line.place > write.place
    ]
    if not later:
        return None
    start_us = max(later) + 1
    late = msgspec.structs.replace(write, start_us=start_us, end_us=start_us + 10)
    return [*lines[:number], late, *lines[number + 1 :]]


@detected_by(Rule.FUTURE)
def a_read_shows_the_future(lines, random):
    """A read ends before its newest row was sent."""
    offers = {}
    for line in lines:
        if isinstance(line, Write) and line.outcome in {Outcome.OK, Outcome.UNKNOWN}:
            offers[line.id] = min(line.start_us, offers.get(line.id, line.start_us))

    def offered_us(line):
        return offers[line.rows[0].id] if line.rows else -1

    return change(
        lines,
        random,
        Read,
        lambda line: offered_us(line) > 2,
        start_us=lambda line: offered_us(line) - 2,
        end_us=lambda line: offered_us(line) - 1,
    )


@detected_by(Rule.STALE, Rule.READ_INDEX_STALE)
def a_read_is_of_long_ago(lines, random):
    """A linearizable read returns nothing although a write was already acknowledged."""
    known = [line.end_us for line in lines if isinstance(line, Write) and is_acknowledged(line)]
    first = min((end for end in known if end is not None), default=None)
    return change(
        lines,
        random,
        Read,
        lambda line: (
            first is not None
            and line.consistency is Consistency.LINEARIZABLE
            and line.start_us > first
        ),
        rows=(),
        read_index=0,
        balances=None,
    )


@detected_by(Rule.LOOKUP_STALE)
def an_id_is_forgotten(lines, random):
    """A lookup reports an acknowledged id as unknown."""
    known = {
        line.id: line.end_us
        for line in reversed(lines)
        if isinstance(line, Write) and is_acknowledged(line) and line.end_us is not None
    }
    return change(
        lines,
        random,
        ReceiptRead,
        lambda line: line.place and known.get(line.id, line.start_us) < line.start_us,
        place=None,
        status="unknown",
    )
