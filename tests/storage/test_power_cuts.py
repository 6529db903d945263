"""A power cut at any moment loses nothing durable, whichever of the unsynced pages reach the disk.

The course of `crash_course` is watched by strace once; then the files are rebuilt as they might be
after a cut between any two calls, or in one of three such places where the run is no thorough one,
with unsynced pages dropped one by one, kept one by one, and at random, opened by the shipped
stores, and compared with what had been reported as durable by then.
"""

import hashlib
import shutil
from pathlib import Path
from random import Random

import pytest

from bitnexus.storage.errors import StorageError
from tests.storage.course_model import Durability, check
from tests.storage.crash_course import STATES
from tests.storage.power_cut import Disk, Said, TracingError, record
from tests.storage.test_crash_points import memory

__all__ = ["memory"]

AT_RANDOM = 4
LEAST_CUTS = 250
"""Fewer different disks would mean that writes or syncs were overlooked."""


@pytest.fixture
def traced(tmp_path):
    """What the course does to its files."""
    if shutil.which("strace") is None:
        pytest.skip("needs strace, to see in which order files are written and synced")
    folder = tmp_path / "course"
    folder.mkdir()
    try:
        return record("tests.storage.crash_course", folder)
    except TracingError as error:
        pytest.skip(f"strace does not work here: {error}")


def cuts(count, random):
    """Which of so many unsynced pages reach the disk."""
    yield [True] * count
    yield [False] * count
    for number in range(count):
        yield [one == number for one in range(count)]
        yield [one != number for one in range(count)]
    for _ in range(AT_RANDOM if count > 1 else 0):
        yield [random.random() < 1 / 2 for _ in range(count)]


def lay_out(folder, files):
    """Make a folder what a disk holds, but for what was not yet moved to its place."""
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
    random, disk, durable = Random(5), Disk(), Durability()
    tried = set()
    for number, event in enumerate(traced):
        disk.take(event)
        if isinstance(event, Said):
            durable.take(event.text)
        if durable.step < 0 or number % step:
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
    assert len(tried) >= LEAST_CUTS // step
