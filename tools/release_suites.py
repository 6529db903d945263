"""Runs the step `tests` of a release, and skips each suite that has passed with the same files.

`tools.check` schedules the suites as usual, but starts each suite through this module, with the
suite's command as the arguments. Each suite is a `Step` with its own log and result.
"""

from __future__ import annotations

import json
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
    step = step_of(suite)
    # Git does not track the coverage data, so another checkout must measure it again.
    lacks_coverage = suite[0] == "coverage" and not Path(os.environ["COVERAGE_FILE"]).exists()
    if has_passed := release.has_passed(step) and not lacks_coverage:
        print(f"{step.name}: has passed with the same files")
    else:
        has_passed = release.run_step(step)
    with Path(os.environ[check.TOTALS]).open("a") as file:
        file.writelines(
            f"{json.dumps(one)}\n" for one in release.last_result(step).get("totals", ())
        )
    return has_passed


def run_suites() -> bool:
    """Run all suites and the coverage gate, whose data is kept with the log of its suite."""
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
