"""Runs release 0.2.0 from the git history, with the libraries of the current environment."""

import subprocess
import sys

import pytest

from tests.house_rules import ROOT
from tools.packages import OLD_COMMIT


def unpack_old_release(directory):
    """Unpack the release, and return the command that runs Python with its `bitnexus` package."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", OLD_COMMIT], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"this clone lacks commit {OLD_COMMIT}")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return ("/usr/bin/env", f"PYTHONPATH={directory}/tools/src", sys.executable, "-P")
