"""Records the results of a release on the corpus, and compares other results with them.

python -m tests.node.member.corpus.results VERSION
"""

import argparse
import hashlib
import json
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.house_rules import ROOT
from tests.node.member.corpus import cases, network
from tests.node.member.corpus.cases import SIZES, Result, conditions_of
from tests.support.releases import COMMITS, unpack_old_release

_DIRECTORY = Path(__file__).with_name("recorded")
_PRINT_RESULTS = """
import json, sys
sys.path.append(sys.argv[1])
from tests.node.member.corpus.cases import run_case
print(json.dumps([run_case(sys.argv[2], seed) for seed in range(int(sys.argv[3]))]))
"""
GROUPS = {
    "slow link": lambda conditions: conditions.bytes_per_s < 1_000_000,
    "fast link": lambda conditions: conditions.bytes_per_s >= 1_000_000,
    "loss": lambda conditions: conditions.loss > 0,
    "no loss": lambda conditions: conditions.loss == 0,
    "small cluster": lambda conditions: conditions.members < 5,
    "large cluster": lambda conditions: conditions.members >= 5,
    "near": lambda conditions: conditions.round_trip_ms <= 20,
    "distant": lambda conditions: conditions.round_trip_ms > 20,
}
"""The conditions that are compared separately, so that a gain in one cannot hide a loss."""
ALLOWANCES = Result(time_ms=500, sent_bytes=20_000)
"""Added to each case on both sides, so that a few small messages or heartbeats do not count."""


class Comparison(NamedTuple):
    """The total of one measure in some cases, as a multiple of the total in a release."""

    measure: str
    version: str
    ratio: float


def digest():
    """Return a hash of the generator and its network."""
    source = b"".join(Path(module.__file__).read_bytes() for module in (cases, network))
    return hashlib.sha256(source).hexdigest()[:16]


def load(version):
    """Return the `digest` of a release's record, and its results by family and seed."""
    recorded = json.loads((_DIRECTORY / f"{version}.json").read_text())
    results = {family: dict(enumerate(map(Result._make, recorded[family]))) for family in SIZES}
    return recorded["digest"], results


def recorded_versions():
    return sorted(file.stem for file in _DIRECTORY.glob("*.json"))


def in_group(family, group, results):
    """Return the part of the results, by seed, whose conditions belong to a group."""
    has_conditions = GROUPS[group]
    return {
        seed: result
        for seed, result in results.items()
        if has_conditions(conditions_of(family, seed))
    }


def compare(family, results):
    """Compare results, by seed, with each release, on the cases that ended on both sides."""
    comparisons = []
    for version in recorded_versions():
        recorded = load(version)[1][family]
        seeds = [seed for seed in results if None not in {*results[seed], *recorded[seed]}]
        for measure, allowance in ALLOWANCES._asdict().items():
            total = sum(getattr(results[seed], measure) + allowance for seed in seeds)
            before = sum(getattr(recorded[seed], measure) + allowance for seed in seeds)
            comparisons.append(Comparison(measure, version, total / before))
    return comparisons


def record(version):
    """Run all cases with a release, and save their results."""
    lines = [f'"digest": "{digest()}"']
    with TemporaryDirectory() as directory:
        python = unpack_old_release(directory, version)
        for family, size in SIZES.items():
            command = [*python, "-c", _PRINT_RESULTS, ROOT, family, str(size)]
            lines.append(f'"{family}": {subprocess.check_output(command, text=True).strip()}')
    (_DIRECTORY / f"{version}.json").write_text("{\n  " + ",\n  ".join(lines) + "\n}\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Record the results of a release on the corpus.")
    parser.add_argument("version", choices=COMMITS)
    record(parser.parse_args().version)
