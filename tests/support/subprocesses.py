"""Runs a program, Python code or pytest to its end, and captures the output."""

import subprocess
import sys

from tests.house_rules import ROOT

PLUGIN = "bitnexus.cluster.chaos.pytest_plugin"
DEADLINE_S = 120


def run_captured(command, *, check=False, **options):
    """Call `subprocess.run`, and capture both streams as text."""
    return subprocess.run(command, capture_output=True, text=True, check=check, **options)


def run_pytest(folder, *arguments, code=None):
    """Runs pytest with the plugin, and returns its exit code and output."""
    if code is not None:
        (folder / "test_it.py").write_text(code)
        arguments = (*arguments, str(folder / "test_it.py"))
    plain = ("-c", str(folder / "none.ini"), "--rootdir", str(folder)) if code is not None else ()
    (folder / "none.ini").write_text("[pytest]\n")
    command = [sys.executable, "-m", "pytest", "-p", PLUGIN, "-p", "no:cacheprovider"]
    done = run_captured(
        [*command, "--basetemp", str(folder / "temp"), *plain, *arguments],
        cwd=ROOT,
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin", "HOME": str(folder)},
        timeout=150,
    )
    return done.returncode, done.stdout + done.stderr


def run_python(program, *arguments):
    done = run_captured([sys.executable, "-c", program, *arguments], timeout=DEADLINE_S)
    assert (0, "") == (done.returncode, done.stderr), done.stderr
    return done.stdout
