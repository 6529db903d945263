"""Runs an earlier release from the git history, with the libraries of the current environment."""

import subprocess
import sys

from tests.house_rules import ROOT
from tests.programs import require_commit
from tools.packages import OLD_COMMIT

RELEASE_0_3 = "5a9278a"
RELEASE_0_4 = "49650a6"
RELEASE_0_5 = "dbab959"
RELEASE_0_6 = "a37ac81"
RELEASE_0_7 = "24aa870"
RELEASE_0_8 = "0123eb7"


def unpack_old_release(directory, commit=OLD_COMMIT):
    """Unpack a release (default: 0.2.0), and return the command that runs Python with it."""
    require_commit(commit)
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit])
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return ("/usr/bin/env", f"PYTHONPATH={directory}/tools/src", sys.executable, "-P")
