"""The choices of one run of `explore`, and the plan that determines them.

A run numbers the points at which it could deviate from a run without faults. A plan maps some of
these numbers to a deviation, so a deterministic test and a plan determine the whole run.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from bitnexus.node.client.errors import UsageError

type Plan = dict[int, str]


class Fault(StrEnum):
    """The ways in which a call can fail after the client's own retries."""

    UNAVAILABLE = "unavailable"
    LOST_RESPONSE = "lost-response"
    LOST_REQUEST = "lost-request"
    PARTIAL_BATCH = "partial-batch"
    CRASH_BEFORE = "crash-before"
    CRASH_AFTER = "crash-after"


CRASHES: Final = frozenset({Fault.CRASH_BEFORE, Fault.CRASH_AFTER})
ERRORS: Final = frozenset({Fault.UNAVAILABLE, Fault.LOST_REQUEST, Fault.LOST_RESPONSE})
EXECUTED: Final = frozenset({None, Fault.LOST_RESPONSE, Fault.CRASH_AFTER})
"""The choices with which a call takes effect at once."""
REDELIVER: Final = "redeliver"
"""A job that has returned runs again. This counts as a fault."""
LATE: Final = "late"
"""A request that was in flight arrives. This is a part of the fault that left it in flight."""
SWITCH: Final = "switch-"
"""The prefix of a job's number, if that job interrupts the running job."""
START: Final = "start-"
"""The prefix of a job's number, if that job continues while no job is running."""
_NO_FAULTS: Final = "no-faults"
_FAULTS: Final = frozenset({*Fault, REDELIVER})


class Point(NamedTuple):
    """A place in a run, and the deviations that are possible there."""

    subject: str
    options: tuple[str, ...]


class Choices:
    """Follows a plan, and records the points that the run passes."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.points: list[Point] = []

    def choose(self, subject: str, options: Iterable[str]) -> str | None:
        """Return the planned deviation at the next point, or None to continue normally."""
        point = Point(subject, tuple(options))
        if not point.options:
            return None
        planned = self.plan.get(len(self.points))
        self.points.append(point)
        return planned if planned in point.options else None

    def has_followed_plan(self) -> bool:
        """Return True if each planned deviation was possible."""
        return all(
            number < len(self.points) and option in self.points[number].options
            for number, option in self.plan.items()
        )

    def longer_plans(self) -> Iterator[Plan]:
        """Yield each plan that adds one deviation after the last deviation of this plan."""
        for number in range(max(self.plan, default=-1) + 1, len(self.points)):
            for option in self.points[number].options:
                yield self.plan | {number: option}


def count_faults(plan: Plan) -> int:
    """Return the number of faults that a plan injects."""
    return sum(option in _FAULTS for option in plan.values())


def count_switches(plan: Plan) -> int:
    """Return how often a plan interrupts a job."""
    return sum(option.startswith(SWITCH) for option in plan.values())


def first_difference(expected: Sequence[Point], found: Sequence[Point]) -> str | None:
    """Describe the first point at which two runs differ, or return None if they are equal."""
    end = Point("the end of the test", ())
    for earlier, later in zip([*expected, end], [*found, end], strict=False):
        if earlier != later:
            return f"one run reached {earlier.subject}, but another run reached {later.subject}"
    return None


def format_plan(plan: Plan) -> str:
    """Return the argument `replay` for a plan."""
    return " ".join(f"{number}:{option}" for number, option in plan.items()) or _NO_FAULTS


def parse_plan(text: object) -> Plan:
    """Return the plan of the argument `replay`. Raises UsageError."""
    if text == _NO_FAULTS:
        return {}
    if not isinstance(text, str) or not re.fullmatch(r"(\d{1,9}:[a-z\d-]+( |\Z))+", text):
        raise UsageError(f"replay must be the text from a failure of `explore`, not {text!r}")
    return {int(number): option for number, option in re.findall(r"(\d+):(\S+)", text)}
