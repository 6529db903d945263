"""Spin checks the model in raft.pml, and finds a violation if a rule is removed.

See docs/concepts/raft.md. The release job `thorough-consensus` runs these tests.
"""

import subprocess
from pathlib import Path

import pytest

from tests.programs import require_program

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(1_200)]

MODEL = Path(__file__).with_name("raft.pml")


def search(directory, **settings):
    """Search all states of the model, and return the report."""
    definitions = [f"-D{name}={value}" for name, value in settings.items()]
    generate = [require_program("spin"), *definitions, "-a", MODEL]
    build = [require_program("cc"), "-O2", "-w", "-DSAFETY", "-DNOREDUCE", "-o", "pan", "pan.c"]
    subprocess.run(generate, cwd=directory, check=True)
    subprocess.run(build, cwd=directory, check=True)
    return subprocess.check_output(["./pan", "-w26"], cwd=directory, text=True)


def test_model_is_safe(tmp_path):
    report = search(tmp_path, MEMBERS=4, TERMS=3, BLOCKS=3)
    assert "errors: 0" in report
    assert "Search not completed" not in report
    assert "max search depth too small" not in report


def test_model_is_unsafe_if_replicas_of_older_blocks_are_counted(tmp_path):
    """This is figure 8 of the paper."""
    assert "pan:1: assertion violated" in search(tmp_path, MEMBERS=3, TERMS=4, BLOCKS=2, FIGURE_8=1)


def test_model_is_unsafe_if_a_leader_changes_the_voters_before_its_first_commit(tmp_path):
    assert "pan:1: assertion violated" in search(tmp_path, MEMBERS=4, TERMS=3, BLOCKS=3, BUG_2015=1)
