"""SIGKILL at every boundary of saves, commits, index batches and restarts loses nothing durable.

A thorough run tries every boundary, any other one in 17; see `crash_course` for what counts as
one.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from bitnexus.storage.errors import StorageError
from tests.storage.builders import ROOT
from tests.storage.course_model import Durability, check
from tests.storage.crash_course import STATES

LEAST_BOUNDARIES = 250
"""Fewer would mean that what counts them has lost sight of some."""


SECOND_BOUNDARIES = 37
"""More than a start has: the second kill falls on each of them, and on the first steps after it."""


STEPS = [17, pytest.param(1, marks=pytest.mark.thorough)]
SECOND_STEPS = [71, pytest.param(8, marks=pytest.mark.thorough)]
"""From one first boundary to the next that is tried with a second kill."""


class Courses:
    """The program that forks a child for each boundary."""

    def __init__(self):
        """Start it."""
        self._program = subprocess.Popen(
            [sys.executable, "-m", "tests.storage.crash_course"],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, folder, kill_at, durable):
        """Take the course until that boundary, note what is durable; the signal it ended by."""
        self._program.stdin.write(f"{kill_at} {folder}\n")
        self._program.stdin.flush()
        while not (line := self._program.stdout.readline()).startswith("end "):
            assert line, "the program has ended"
            durable.take(line)
        return int(line.split()[1])

    def close(self):
        """End it."""
        self._program.communicate(timeout=20)


@pytest.fixture
def courses():
    """The program, ended with the test."""
    program = Courses()
    yield program
    program.close()


@pytest.fixture
def memory(tmp_path):
    """A folder in memory, where there is such a thing: a killed process leaves its files whole."""
    shared = Path("/dev/shm")  # noqa: S108 - a fresh folder in it, for this test alone
    if not os.access(shared, os.W_OK):
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(dir=shared) as folder:
        yield Path(folder)


@pytest.mark.parametrize("step", STEPS)
def test_a_kill_at_every_boundary_loses_nothing_durable(memory, courses, step):
    """What was durable is there; what was not is there as a whole or not at all; all goes on."""
    boundary, status, durable = -step, int(signal.SIGKILL), Durability()
    while status == signal.SIGKILL:
        boundary += step
        folder, durable = memory / str(boundary), Durability()
        folder.mkdir()
        status = courses.run(folder, boundary, durable)
        with telling(boundary):
            check(folder, durable)
        shutil.rmtree(folder)
    assert (0, len(STATES) - 1) == (status, durable.step)
    assert boundary >= LEAST_BOUNDARIES


@pytest.mark.parametrize("step", SECOND_STEPS)
def test_a_second_kill_in_recovery_loses_nothing_either(memory, courses, step):
    """The course goes on from what the first kill left, and is killed on its way once more."""
    for boundary in count(step=step):
        folder, durable = memory / str(boundary), Durability()
        folder.mkdir()
        first = courses.run(folder, boundary, durable)
        courses.run(folder, boundary % SECOND_BOUNDARIES, durable)
        with telling(boundary):
            check(folder, durable)
        shutil.rmtree(folder)
        if first != signal.SIGKILL:
            break


@contextmanager
def telling(boundary):
    """Name the boundary where a check fails."""
    try:
        yield
    except (AssertionError, StorageError) as error:
        raise AssertionError(f"killed at boundary {boundary}: {error}") from error
