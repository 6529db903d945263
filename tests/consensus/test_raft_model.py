"""Spin checks the model in raft.pml, and finds a violation if a rule is removed.

See docs/concepts/raft.md. The release job `thorough-consensus` runs these tests.
"""

import subprocess
from pathlib import Path

import pytest

from tests.programs import require_program

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(1_200)]

MODEL = Path(__file__).with_name("raft.pml")
RESTORES = {"MEMBERS": 3, "TERMS": 3, "BLOCKS": 3, "RESTORES": 1}
BOUNDS = {
    "FIGURE_8": {"MEMBERS": 3, "TERMS": 4, "BLOCKS": 2},
    "BUG_2015": {"MEMBERS": 4, "TERMS": 3, "BLOCKS": 3},
    "COUNTS_AT_ONCE": RESTORES,
    "NO_FLOOR": RESTORES,
}
"""The bounds at which each control finds its bug. Other bounds prove nothing about its rule."""


def search(directory, **settings):
    """Search all states of the model, and return the report."""
    definitions = [f"-D{name}={value}" for name, value in settings.items()]
    generate = [require_program("spin"), *definitions, "-a", MODEL]
    build = [require_program("cc"), "-O2", "-w", "-DSAFETY", "-DNOREDUCE", "-o", "pan", "pan.c"]
    subprocess.run(generate, cwd=directory, check=True)
    subprocess.run(build, cwd=directory, check=True)
    return subprocess.check_output(["./pan", "-w26"], cwd=directory, text=True)


@pytest.mark.parametrize("control", ["FIGURE_8", "BUG_2015", "COUNTS_AT_ONCE"])
def test_model_is_safe_at_the_bounds_of_each_control(tmp_path, control):
    report = search(tmp_path, **BOUNDS[control])
    assert "errors: 0" in report
    assert "Search not completed" not in report
    assert "max search depth too small" not in report


@pytest.mark.parametrize("control", BOUNDS)
def test_model_is_unsafe_without_a_rule(tmp_path, control):
    assert "pan:1: assertion violated" in search(tmp_path, **BOUNDS[control], **{control: 1})
