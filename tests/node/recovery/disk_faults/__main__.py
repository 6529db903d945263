"""Runs the release's search: `python -m tests.node.recovery.disk_faults --seed 0`.

It flips a bit in every byte of LMDB's structures in each kind of store, and draws further faults
until it has tried `--faults` in all. Chains with a journal get a tenth of that number in addition.
"""

import argparse
import sys
from collections import Counter
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.node.recovery.disk_faults.chain_trials import ChainTrial, SavedChain
from tests.node.recovery.disk_faults.faults import KINDS
from tests.node.recovery.disk_faults.file_trials import file_trials
from tests.node.recovery.disk_faults.index_trials import (
    DateTrial,
    IndexTrial,
    SavedBooks,
    running_trials,
)
from tests.node.recovery.disk_faults.journal_trials import (
    JournaledChain,
    JournalTrial,
    RunningJournalTrial,
)
from tests.node.recovery.disk_faults.search import TRIALS_DIRECTORY, search

DRAWN_PER_TRIAL = 1_500
DEEP_BLOCKS = 2_600
"""Enough blocks for two levels of branch pages."""
DEEP_FAULTS = 300
JOURNAL_FAULTS = 80


def main():
    parser = argparse.ArgumentParser(description="Search for a disk fault that changes the books.")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--faults", type=int, default=100_000)
    arguments = parser.parse_args()
    outcomes, violations = Counter(), []
    journal_faults = arguments.faults // 10
    searches = chain(_journal_searches(arguments.seed, journal_faults), _searches(arguments.seed))
    for trial, faults in searches:
        findings = search(trial, faults)
        outcomes += findings.outcomes
        violations += findings.violations
        _write(f"{trial.name}: {len(faults)} faults, {_totals(findings.outcomes, 2)}")
        for violation in findings.violations:
            _write(violation)
        if _tried(outcomes) >= arguments.faults + journal_faults:
            break
    for column in range(3):
        _write(_totals(outcomes, column))
    _write(f"{_tried(outcomes)} faults, {len(violations)} violations")
    sys.exit(bool(violations))


def _journal_searches(first_seed, count):
    """Yield few faults for each of many seeds, because a seed selects the journal's state."""
    for seed in range(first_seed, first_seed + count // (2 * JOURNAL_FAULTS)):
        random = Random(seed)
        with TemporaryDirectory(dir=TRIALS_DIRECTORY) as base:
            saved = JournaledChain(Path(base), seed)
            for create in (partial(JournalTrial, is_large=bool(seed % 5)), RunningJournalTrial):
                trial = create(saved)
                kinds = random.choices(KINDS, k=JOURNAL_FAULTS)
                yield trial, [trial.file.draw(random, kind) for kind in kinds]


def _searches(first_seed):
    """Yield each trial with its faults, without end. The first seed covers every byte."""
    for seed in range(first_seed, sys.maxsize):
        random, is_first = Random(seed), seed == first_seed
        with TemporaryDirectory(dir=TRIALS_DIRECTORY) as base:
            for trial in _trials(Path(base), seed, is_first=is_first):
                file = trial.file
                faults = [file.flip(random, offset) for offset in file.structure if is_first]
                kinds = random.choices(KINDS, k=min(DRAWN_PER_TRIAL, len(file.content)))
                faults += [file.draw(random, kind) for kind in kinds]
                yield trial, faults
            if is_first:
                deep = SavedChain(Path(base, "deep"), seed, extra_blocks=DEEP_BLOCKS)
                faults = [deep.file.draw(random, random.choice(KINDS)) for _ in range(DEEP_FAULTS)]
                yield ChainTrial(deep, is_large=True), faults


def _trials(base, seed, *, is_first):
    saved, books = SavedChain(base / "chain", seed), SavedBooks(base / "books", seed)
    if is_first:
        yield from file_trials(saved, books)
    yield ChainTrial(saved, is_large=True)
    yield ChainTrial(saved, is_large=False)
    yield IndexTrial(books, is_large=True)
    if is_first:
        yield IndexTrial(books, is_large=False)
    yield DateTrial(books)
    yield from running_trials(base / "running", seed)


def _totals(outcomes, column):
    totals = Counter()
    for key, count in outcomes.items():
        if column == 2 or key[2] != "signal":
            totals[key[column]] += count
    return ", ".join(f"{name} {count}" for name, count in totals.most_common())


def _tried(outcomes):
    return sum(count for (_, _, outcome), count in outcomes.items() if outcome != "signal")


def _write(line):
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
