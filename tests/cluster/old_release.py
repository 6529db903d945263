"""Runs an earlier release from the git history, with the libraries of the current environment."""

import subprocess
import sys

import pytest

from tests.house_rules import ROOT
from tools.packages import OLD_COMMIT

RELEASE_0_3 = "5a9278a"
RELEASE_0_4 = "49650a6"
RELEASE_0_5 = "dbab959"


def unpack_old_release(directory, commit=OLD_COMMIT):
    """Unpack a release (default: 0.2.0), and return the command that runs Python with it."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"this clone lacks commit {commit}")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return ("/usr/bin/env", f"PYTHONPATH={directory}/tools/src", sys.executable, "-P")
