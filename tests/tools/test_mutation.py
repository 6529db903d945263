"""The mutation job skips only the runs that a mutant cannot change, and reports each outcome."""

import os
from functools import partial
from itertools import product
from pathlib import Path

from tools import mutation

SOURCE = """
def admit(queue, size, limit):
    assert size >= 0
    if size < limit and not queue["closed"]:
        queue["size"] += size
    return queue
"""
MUTANTS = list(mutation.mutants_of(Path("queue.py"), SOURCE))


def admit(mutants, closed, size, *, reached=None):
    tree = mutation.rewrite(SOURCE, mutants, is_probe=reached is not None)
    names = {"_probe": partial(mutation._probe, reached)}
    exec(compile(tree, "queue.py", "exec"), names)  # noqa: S102 - the source above
    return names["admit"]({"closed": closed, "size": 0}, size, 2)


def test_conditions_comparisons_and_assignments_are_mutated_but_not_assertions():
    assert [
        "`size < limit and (not queue['closed'])` always true",
        "`size < limit and (not queue['closed'])` always false",
        "`size < limit` always true",
        "`not queue['closed']` always true",
        "`size < limit` off by one",
        "`queue['size'] += size` omitted",
    ] == [mutant.name.removeprefix("queue.admit: ") for mutant in MUTANTS]


def test_a_probe_changes_nothing_and_reports_each_mutant_that_changes_the_result():
    found = set()
    for closed, size in product((False, True), (1, 2, 3)):
        reached = set()
        expected = admit({}, closed, size)
        assert expected == admit(dict(enumerate(MUTANTS)), closed, size, reached=reached)
        changed = {n for n, m in enumerate(MUTANTS) if admit({n: m}, closed, size) != expected}
        assert changed <= reached < set(range(len(MUTANTS)))
        found |= changed
    assert len(MUTANTS) == len(found)


def test_the_simulator_finds_a_broken_election_and_never_reaches_a_metric():
    mutants = mutation.shuffled(mutation.ROOT, 0)
    sample = [
        next(mutant for mutant in mutants if mutant.name.startswith(name))
        for name in ("raft._become_leader: `self.role = ", "alarms.metric_label")
    ]
    outcomes = mutation.measure(mutation.ROOT, sample, range(1), 1)
    assert ["found", "unreached"] == [outcome for _, outcome, _ in outcomes]


def exits(*_arguments):
    os._exit(1)


def test_a_mutant_that_ends_its_process_is_found(monkeypatch):
    monkeypatch.setattr(mutation, "_run_mutant", exits)
    assert ("found", "the process died") == mutation._try_mutant(mutation.ROOT, MUTANTS[0], [])
