"""Runs an earlier release from the git history, with the libraries of the current environment."""

import subprocess
import sys

from tests.house_rules import ROOT
from tests.programs import require_commit
from tools.release_commits import COMMITS, PREVIOUS


def unpack_old_release(directory, version=PREVIOUS):
    """Unpack a release, and return the command that runs Python with it."""
    require_commit(COMMITS[version])
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", COMMITS[version]])
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return ("/usr/bin/env", f"PYTHONPATH={directory}/tools/src", sys.executable, "-P")
