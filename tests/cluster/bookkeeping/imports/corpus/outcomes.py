"""Reads and records the outcomes that releases have on the corpus.

python -m tests.cluster.bookkeeping.imports.corpus.outcomes VERSION [FAMILY ...]
"""

import argparse
import hashlib
import json
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.cluster.bookkeeping.imports.corpus import runner
from tests.cluster.bookkeeping.imports.corpus.cases import SIZES, generate
from tests.support.releases import COMMITS, unpack_old_release

_FILE = Path(__file__).with_suffix(".json")
_LETTERS = {runner.RIGHT: ".", runner.ASKED: "a", runner.WARNED: "w", runner.WRONG: "X"}
RECORDED = json.loads(_FILE.read_text())
"""For each release and family, the `digest` of the cases and one letter of `outcomes` per seed."""


def recorded_outcomes(family, seed):
    """Return the outcome of a case in each recorded release."""
    outcomes = {letter: outcome for outcome, letter in _LETTERS.items()}
    return {version: outcomes[one[family]["outcomes"][seed]] for version, one in RECORDED.items()}


def digest(family):
    """Return a hash of everything that determines the outcomes of a family."""
    return hashlib.sha256(_encode(family)).hexdigest()[:16]


def record(version, families):
    """Run the cases of the families with a release, and save their outcomes."""
    letters = RECORDED.setdefault(version, {})
    with TemporaryDirectory() as directory:
        command = [*unpack_old_release(directory, version), runner.__file__, directory]
        for family in families:
            outcomes = json.loads(subprocess.check_output(command, input=_encode(family)))
            text = "".join(_LETTERS[one] for one in outcomes)
            letters[family] = {"digest": digest(family), "outcomes": text}
    _FILE.write_text(json.dumps(RECORDED, indent=2) + "\n")


def _encode(family):
    cases = (generate(family, seed) for seed in range(SIZES[family]))
    return json.dumps([(one.steps, one.account, one.totals, one.warning) for one in cases]).encode()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Record the outcomes of a release on the corpus.")
    parser.add_argument("version", choices=COMMITS)
    parser.add_argument("families", nargs="*", default=list(SIZES), help="default: all families")
    arguments = parser.parse_args()
    record(arguments.version, arguments.families)
