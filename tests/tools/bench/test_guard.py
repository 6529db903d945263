"""The CPU guard of the submit path passes now, and fails for a planted slowdown.

It runs in separate processes, because coverage tracing would otherwise be measured too.
"""

import subprocess
import sys

import pytest

from tests.house_rules import ROOT
from tools.bench.guard import VERSION, is_regression, read_baselines

SLOWER = """\
import sys
from tools.bench import guard
from bitnexus.node.member.replica import Replica

CALLS = 800
submit = Replica.submit

def slower(self, *submissions):
    for _ in range(CALLS):
        len(submissions)
    submit(self, *submissions)

Replica.submit = slower
sys.exit(guard.main([]))
"""
"""A program that adds many calls per submit."""

pytestmark = pytest.mark.skipif(
    VERSION not in read_baselines(), reason="another Python has another count, and none is kept"
)


def guard(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = (sys.executable, *arguments)
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def calls_line(judged: subprocess.CompletedProcess[str]) -> str:
    """Return the verdict on the function calls."""
    lines = [line for line in judged.stdout.splitlines() if "function calls" in line]
    assert lines, judged.stdout + judged.stderr
    return lines[0]


def test_a_submit_costs_no_more_than_it_did() -> None:
    """If the increase is justified, run `python -m tools.bench.guard --renew`."""
    judged = guard("-m", "tools.bench.guard")

    assert "exceeds" not in calls_line(judged)


def test_a_planted_slowdown_is_seen() -> None:
    judged = guard("-c", SLOWER)

    assert 1 == judged.returncode, judged.stdout + judged.stderr
    assert "exceeds the 20 % margin" in calls_line(judged)


@pytest.mark.parametrize(("argument", "code"), [("--help", 0), ("--renw", 2)])
def test_other_arguments_print_the_usage_and_measure_nothing(argument: str, code: int) -> None:
    judged = guard("-m", "tools.bench.guard", argument)

    assert (code, True) == (judged.returncode, judged.stdout.startswith("Detects CPU regressions"))


@pytest.mark.parametrize(
    ("ratio", "expected"), [(1.0, False), (1.19, False), (1.21, True), (0.5, False)]
)
def test_the_margin_is_a_fifth(ratio: float, expected: bool) -> None:
    """The margin absorbs noise and other machines, and a speedup never fails."""
    assert expected is is_regression(ratio, 1.0)
