"""Lets a seed reduce the production code's windows and limits for the duration of a run.

Small limits let a few simulated requests reach the code that real nodes run only under load.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Final
from unittest import mock

MODULES: Final = (
    "bitnexus.node.member.",
    *(f"bitnexus.consensus.{name}" for name in ("log", "progress", "raft", "leadership")),
    "bitnexus.consensus.accounts.tail",
)
"""The prefixes of the modules in which a limit is replaced. Rules of the chain stay unchanged."""
BOOK_LIMITS: Final = {"CACHED_ACCOUNTS": (4, 0), "WORK_PER_PUMP_US": (150, 50)}
SIGNATURE_LIMITS: Final = {"SIGNATURES_PER_SLICE": (4, 1)}
CACHE_LIMITS: Final = {"WINDOW_BLOCKS": (16, 4), "GENERATION_BYTES": (8_000, 4_000, 2_000, 0)}
OTHER_LIMITS: Final = {
    "WINDOW_BYTES": (8_000, 2_000),
    "MAX_INFLIGHT_BLOCKS": (2, 1),
    "MAX_INFLIGHT_BYTES": (2_000, 1),
    "MAX_RESENT_BYTES": (1_000, 0),
    "MAX_READ_ROUNDS": (2, 1),
    "MAX_APPLY_BYTES": (2_000, 0),
    "MAX_POSTPONED_APPENDS": (2, 1),
    "MAX_DEFERRED_BLOCKS": (1, 0),
    "RECENT_TRANSACTIONS": (200, 40),
    "SUBMITTED_PER_PUMP": (2, 1),
    "SEALS_PER_PUMP": (1,),
    "PIPELINE_BLOCKS": (4, 2),
    "MAX_BLOCK_TRANSACTIONS": (4, 1),
    "MAX_QUEUED_BLOCKS": (2, 1),
    "SMALL_BYTES": (200,),
    "LARGE_BATCH": (4, 1),
    "MOST_SKIPPED": (1,),
    "WAITERS_PER_ID": (2, 1),
    "COMPARED_BYTES_PER_PUMP": (0,),
    "FORWARD_BYTES": (2_500,),
    "FORWARD_TRANSACTIONS": (2, 1),
    "FORWARDS_PER_PUMP": (1,),
    "_READ_BLOCKS": (2, 1),
    "_READ_BYTES": (0,),
    "MAX_ASKED": (1,),
    "MAX_RANGE_BLOCKS": (4, 2),
    "MAX_RANGE_BYTES": (2_000,),
    "FIRST_RANGE_BLOCKS": (1,),
    "RANGES_IN_FLIGHT and MAX_SERVINGS": (2, 1),
    "MAX_LATE": (16, 10),  # one per peer, because a slow link can make every reply late
    "LARGE_REPLY_BYTES": (2_000,),
    "MAX_UNSAVED_BLOCKS": (4, 1),
    "SLICE_BYTES": (1_000, 0),
    "_CACHED_BYTES": (2_000,),
    "_SPARE_ACCOUNTS": (-4,),
    "DECISIONS_PER_BLOCK": (8,),
    "SIGNATURES_PER_BLOCK and REMEMBERED": (8,),
    "SCANNED_PER_PUMP": (100, 1),
    "_MAX_SCAN_CREDIT": (100,),
    "LONG_CHAIN_BLOCKS": (4,),
    "EXPIRIES_PER_BLOCK": (4, 2),
}
"""Two limits share a value if one of them must cover the other."""
SLOWING_LIMITS: Final = frozenset(
    {"WORK_PER_PUMP_US", "DECISIONS_PER_BLOCK", "EXPIRIES_PER_BLOCK", "MAX_BLOCK_TRANSACTIONS"}
    | {"SIGNATURES_PER_BLOCK", "REMEMBERED", "RECENT_TRANSACTIONS", "FORWARD_TRANSACTIONS"}
)
"""With these limits reduced, a backlog of operations can take a block for each operation."""
GROUP_LIMITS: Final = ("DECISIONS_PER_BLOCK", "SIGNATURES_PER_BLOCK")
"""The limits that the largest group must fit."""


def draw_limits(table: Mapping[str, tuple[int, ...]], random: Random) -> dict[str, int]:
    """Draw each limit from its production value and its reduced values. Return the reduced ones."""
    drawn = {names: random.choice((None, *values)) for names, values in table.items()}
    return {
        name: value
        for names, value in drawn.items()
        for name in names.split(" and ")
        if value is not None
    }


@contextmanager
def reduce_limits(limits: Mapping[str, int]) -> Iterator[None]:
    """Replace each constant in all of `MODULES` that define or import it."""
    modules = [module for name, module in sys.modules.items() if name.startswith(MODULES)]
    with ExitStack() as stack:
        for module in modules:
            if own := {name: limits[name] for name in limits.keys() & vars(module).keys()}:
                stack.enter_context(mock.patch.multiple(module, **own))  # type: ignore[call-overload]  # names of constants
        yield
