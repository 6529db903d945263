"""One run of everything: rounds in which this ledger and its peers take turns, then one result.

The machine drifts, so what is compared is measured turn by turn, and the median of the rounds
counts. Every turn begins with fresh servers that have the machine to themselves. What is measured
once, of the ledger and the machine, comes first. Relies on `cluster.bench.run` for those.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Final

import httpx
import msgspec
import psycopg

from bitnexus.cluster.bench.figures import BenchError, Figure, Measure, Result, Workload
from bitnexus.cluster.bench.plan import Book
from bitnexus.cluster.bench.ratios import AT_THE_PORT
from bitnexus.cluster.bench.run import measure as measure_ledger
from tools.bench.etcd import Etcd
from tools.bench.mnesia import Mnesia
from tools.bench.postgres import Postgres, WithStandbys
from tools.bench.raftos import Raftos
from tools.bench.store import measure

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from bitnexus.cluster.bench.plan import Plan
    from tools.bench.store import Store

PEERS: Final[tuple[type[Store], ...]] = (Etcd, Postgres, WithStandbys, Mnesia, Raftos)
IN_TURNS: Final = frozenset(
    {*AT_THE_PORT, *AT_THE_PORT.values(), Workload.READ_64, Workload.LOCAL_READ_64}
)
"""What of the ledger is measured in every round; the rest of it once."""
STEP_TIMEOUT_S: Final = 900.0
_EXPECTED: Final = (BenchError, OSError, httpx.HTTPError, psycopg.Error)
"""How a peer fails; anything else is a mistake of ours, and ends the run."""


async def run_all(
    plan: Plan,
    peers: Sequence[type[Store]],
    *,
    with_ledger: bool,
    report: Callable[[str], None],
) -> Result:
    """Measure the ledger, the machine and those of the peers that are installed."""
    ours = plan.workloads if with_ledger else frozenset[Workload]()
    base = await measure_ledger(replace(plan, workloads=ours - IN_TURNS), report=report)
    book = Book(report, [*base.subjects], [*base.figures], [*base.load], [*base.skipped])
    present = [peer for peer in peers if peer.version() is not None]
    for peer in peers:
        if peer not in present:
            book.skip(peer.name, peer.install)
    for number in range(1, plan.rounds + 1):
        book.report = _numbered(report, f"round {number} of {plan.rounds}")
        if ours & IN_TURNS:
            turn = replace(plan, workloads=ours & IN_TURNS, rounds=1)
            measured = await measure_ledger(turn, report=book.report)
            book.subjects += measured.subjects
            book.figures += measured.figures
            book.skipped += measured.skipped
        for peer in tuple(present):
            if not await take_turn(peer, plan, book, is_last=number == plan.rounds):
                present.remove(peer)
    return msgspec.structs.replace(
        base,
        subjects=tuple(dict.fromkeys(book.subjects)),
        figures=tuple(merge(book.figures)),
        skipped=tuple(dict.fromkeys(book.skipped)),
    )


async def take_turn(peer: type[Store], plan: Plan, book: Book, *, is_last: bool) -> bool:
    """Start a peer and measure it; False where it does not start.

    Idleness and memory, while it is young, and failovers are measured in the last round alone.
    """
    once = ((Workload.IDLE, Workload.MEMORY), peer.failovers) if is_last else ((), ())
    book.report(f"{peer.name}: is started")
    with tempfile.TemporaryDirectory(prefix="bitnexus-bench-") as name:
        is_started = False
        try:
            async with peer.running(Path(name)) as store:
                is_started = True
                book.subjects.append(peer.subject())
                for workload in (*once[0], *peer.workloads, *once[1]):
                    if plan.wants(workload):
                        await _take_step(store, workload, plan, book)
        except _EXPECTED as error:
            book.skip(peer.name, _words(error))
        return is_started


async def _take_step(store: Store, workload: Workload, plan: Plan, book: Book) -> None:
    book.report(f"{store.name}: {workload}")
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            values, note = await measure(store, workload, plan)
    except _EXPECTED as error:
        book.skip(f"{store.name}, {workload}", _words(error))
    else:
        book.add(store.name, workload, values, note)


def merge(figures: Iterable[Figure]) -> list[Figure]:
    """One figure where several rounds measured the same: the median, or the worst of the worst."""
    rounds: defaultdict[tuple[str, Workload, Measure, str], list[float]] = defaultdict(list)
    for one in figures:
        rounds[one.subject, one.workload, one.measure, one.note].append(one.value)
    return [
        Figure(*key[:3], max(values) if key[2] is Measure.WORST_MS else median(values), key[3])
        for key, values in rounds.items()
    ]


def _numbered(report: Callable[[str], None], prefix: str) -> Callable[[str], None]:
    return lambda line: report(f"{prefix}: {line}")


def _words(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__
