"""A power cut at any moment loses no durable state, whichever unsynced pages reach the disk.

`crash_workload.py` runs once under strace. The files are then rebuilt as they could be after a cut
between any two calls, or at every third call without --thorough. Unsynced pages are dropped one by
one, kept one by one, and kept at random. The production stores open each result, which is compared
with the state that was reported as durable by then.
"""

import hashlib
import shutil
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from bitnexus.storage.errors import StorageError
from tests.programs import require_program
from tests.storage.crash_model import Durability, check
from tests.storage.crash_workload import STATES
from tests.storage.power_cut import Disk, Printed, Synced, TracingError, record

AT_RANDOM = 4
LEAST_CUTS = 250
"""Fewer distinct disk states would mean that the trace misses writes or syncs."""


@pytest.fixture
def traced(tmp_path):
    """The file events of the crash workload."""
    require_program("strace")
    folder = tmp_path / "course"
    folder.mkdir()
    try:
        return record("tests.storage.crash_workload", folder)
    except TracingError as error:
        pytest.skip(f"strace does not work here: {error}")


def cuts(count, random):
    """Yield selections of the `count` unsynced pages that reach the disk."""
    yield [True] * count
    yield [False] * count
    for number in range(count):
        yield [one == number for one in range(count)]
        yield [one != number for one in range(count)]
    for _ in range(AT_RANDOM if count > 1 else 0):
        yield [random.random() < 1 / 2 for _ in range(count)]


def lay_out(folder, files):
    """Write `files` to a directory, except for stores that were not yet renamed into place."""
    shutil.rmtree(folder, ignore_errors=True)
    for path, data in files.items():
        place = Path(path)
        if place.parent.suffix:
            continue
        target = folder / place.parent.name / place.name
        target.parent.mkdir(parents=True)
        target.write_bytes(data)


@pytest.mark.parametrize("step", [3, pytest.param(1, marks=pytest.mark.thorough)])
def test_a_power_cut_at_any_moment_loses_nothing_durable(traced, memory, step):
    """Any subset of the unsynced pages leaves a chain and an index with all durable state."""
    assert cut_everywhere(traced, memory, step) >= LEAST_CUTS // step


def test_the_cuts_find_a_record_that_is_not_synced(traced, memory):
    """A record is the only write that a sync separates from the report of its step."""
    last = max(
        number
        for number, (event, following) in enumerate(pairwise(traced))
        if isinstance(event, Synced) and isinstance(following, Printed)
    )
    with pytest.raises(AssertionError, match="after step"):
        cut_everywhere(traced[:last] + traced[last + 1 :], memory, 1, first=last)


def cut_everywhere(traced, memory, step, *, first=0):
    """Check the cuts after every `step` calls from `first`, and return their number."""
    random, disk, durable = Random(5), Disk(), Durability()
    tried = set()
    for number, event in enumerate(traced):
        disk.take(event)
        if isinstance(event, Printed):
            durable.take(event.text)
        if durable.step < 0 or number % step or number < first:
            continue
        for kept in cuts(len(disk.pending), random):
            files = disk.files(kept)
            said = f"{durable.step} {durable.applied}".encode()
            state = hashlib.sha256(said + b"".join(map(bytes, files.values()))).digest()
            if state in tried:
                continue
            tried.add(state)
            lay_out(memory / "disk", files)
            try:
                check(memory / "disk", durable)
            except (AssertionError, StorageError) as error:
                lost = kept.count(False)
                text = f"cut after call {number}, {lost} of {len(kept)} pages lost: {error}"
                raise AssertionError(text) from error
    assert len(STATES) - 1 == durable.step
    return len(tried)
