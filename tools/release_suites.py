"""Runs the step `tests` of a release, and skips each suite that has passed with the same files.

`tools.check` schedules the suites as usual, but starts each suite through this module, with the
suite's command as the arguments. Each suite is a `Step` with its own log and result.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tools import check, release

if TYPE_CHECKING:
    from collections.abc import Sequence

_BENCHMARKS: Final = "tools/bench/*.py"


def step_of(suite: Sequence[str]) -> release.Step:
    """Return a suite's step, which omits the tests that the step `manual` runs.

    A suite depends on its own directories, on the tools and on all test data. It depends on other
    modules of the tests and the benchmarks only if it imports or runs them.
    """
    paths = [word for word in suite if word.startswith("tests")]
    ignored = [word.removeprefix("--ignore=") for word in suite if word.startswith("--ignore=")]
    subjects = [_BENCHMARKS] if "tests/tools/bench" in paths else []
    own = _files([*paths, *subjects], without=[*ignored, *release.MANUAL_TESTS])
    shared = _files(release.TEST_INPUTS, without=["tests/*.py", _BENCHMARKS])
    name = paths[0].removesuffix(".py").replace("/", ".")
    command = ["python", "-m", *suite, *(f"--ignore={one}" for one in release.MANUAL_TESTS)]
    return release.Step(name, shlex.join(command), release.uses(*own, *shared))


def run_suite(suite: Sequence[str]) -> bool:
    """Run a suite unless it has passed, and add the totals of its last run to those of the step."""
    step, all_totals = step_of(suite), Path(os.environ[check.TOTALS])
    totals = release.log_of(step).with_suffix(".totals")
    if release.has_passed(step):
        print(f"{step.name}: has passed with the same files")
    else:
        totals.unlink(missing_ok=True)
        release.run_step(step, {check.TOTALS: str(totals)})
    if totals.exists():
        with all_totals.open("a") as file:
            file.write(totals.read_text())
    return release.has_passed(step)


def run_suites() -> bool:
    """Run all suites and the coverage gate, whose data is kept with the result of its suite."""
    (measured,) = (one for one in check.BACKGROUND_SUITES if one[0] == "coverage")
    os.environ["COVERAGE_FILE"] = str(release.log_of(step_of(measured)).with_suffix(".coverage"))
    return check.check_tests([check.THOROUGH], through=("tools.release_suites",))


def _files(pathspecs: Sequence[str], *, without: Sequence[str]) -> list[str]:
    # Git's own exclusions can match wrongly if the other pathspecs share a directory.
    found, omitted = (release.git("ls-files", "--", *one) for one in (pathspecs, without))
    return sorted(set(found.splitlines()) - set(omitted.splitlines()))


if __name__ == "__main__":
    try:
        sys.exit(0 if (run_suite(sys.argv[1:]) if sys.argv[1:] else run_suites()) else 1)
    except KeyboardInterrupt:
        sys.exit(130)
