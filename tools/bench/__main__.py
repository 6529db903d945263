"""`python -m tools.bench`: benchmarks this ledger and its peers in one run.

    python -m tools.bench [--quick] [--only SUBJECT]... [--workload NAME]...
                          [--baseline PYTHON]
                          [--output FILE.json] [--pictures DIRECTORY]

It prints all figures and the ratios between this ledger and each peer. `bitnexus bench show` prints
a saved result again. A peer that is not installed is skipped, with installation instructions. A
full run takes about an hour and needs an otherwise idle machine.
"""

import argparse
import asyncio
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.figures import BenchError, Workload, write_result
from bitnexus.cluster.bench.plan import LEDGER, make_plan
from bitnexus.cluster.bench.report import print_result, write_pictures
from bitnexus.cluster.local.process import raise_file_limit
from tools.bench.run import PEERS, run_all
from tools.bench.store import Store

INTERRUPTED: Final = 130
"""The conventional exit status after SIGINT."""


def choose(words: Sequence[str]) -> tuple[bool, tuple[type[Store], ...]]:
    """Select subjects by substring. Return whether the ledger is selected, and the selected peers.

    With no words, all subjects are selected. Raises BenchError if a word matches no subject.
    """
    if not words:
        return True, PEERS
    names = [LEDGER, *(peer.name for peer in PEERS)]
    for word in words:
        if not any(word.lower() in name.lower() for name in names):
            raise BenchError(f"no subject matches {word!r}; choose from: {'; '.join(names)}")
    chosen = {name for name in names for word in words if word.lower() in name.lower()}
    return LEDGER in chosen, tuple(peer for peer in PEERS if peer.name in chosen)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tools.bench", description="Benchmark this ledger against other stores."
    )
    parser.add_argument("--quick", action="store_true", help="run a short smoke test")
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        help="run only subjects whose name contains this text",
    )
    parser.add_argument(
        "--workload",
        action="append",
        choices=[workload.value for workload in Workload],
        metavar="NAME",
        help="run only this workload, named as in the results table",
    )
    parser.add_argument(
        "--baseline",
        type=Path,
        metavar="PYTHON",
        help="also measure the release that PYTHON has installed",
    )
    parser.add_argument("--seconds", type=float, help="duration of each round")
    parser.add_argument("--rounds", type=int, help="rounds to take the median of")
    parser.add_argument("--output", type=Path, help="save the results to this JSON file")
    parser.add_argument("--pictures", type=Path, help="write SVG charts to this directory")
    return parser


def main() -> int:
    arguments = make_parser().parse_args()
    if arguments.baseline and not shutil.which(arguments.baseline):
        _say(f"tools.bench: --baseline {arguments.baseline} is not an executable file")
        return 1
    plan = make_plan(
        quick=arguments.quick,
        seconds=arguments.seconds,
        rounds=arguments.rounds,
        only=list(map(Workload, arguments.workload or ())),
    )
    raise_file_limit()  # servers inherit the limit, which caps their client connections
    try:
        with_ledger, peers = choose(arguments.only)
        result = asyncio.run(
            run_all(plan, peers, with_ledger=with_ledger, report=_say, baseline=arguments.baseline)
        )
        print_result(result)
        if arguments.output is not None:
            write_result(result, arguments.output)
        if arguments.pictures is not None:
            write_pictures(result, arguments.pictures)
    except BenchError as error:
        print(f"tools.bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("tools.bench: interrupted", file=sys.stderr)
        return INTERRUPTED
    return 0 if result.figures else 1


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
