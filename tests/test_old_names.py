"""Programs written for 0.1 run unchanged: old import names give the same modules, and warn."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import bitnexus
from tests.house_rules import ROOT

SAME = """
from node.client import ConflictError, LedgerClient
from node.config import load_config
from node.server import Node
import node.client, bitnexus
assert node.client.Receipt is bitnexus.Receipt
assert (ConflictError, LedgerClient) == (bitnexus.ConflictError, bitnexus.LedgerClient)
assert (Node, load_config) == (bitnexus.Node, bitnexus.load_config)
"""


def run(folder: Path, *arguments: str) -> tuple[int, str]:
    """Run Python in a directory, and return its status and output."""
    ended = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return ended.returncode, ended.stdout


def test_old_imports_lead_to_the_same_objects(tmp_path: Path) -> None:
    for folder in (tmp_path, ROOT):
        status, said = run(folder, "-c", SAME)
        assert status == 0, said
        assert ":2: DeprecationWarning: node.client is bitnexus.node.client.ledger now" in said
        assert ":4: DeprecationWarning: node.server is bitnexus.node.runtime.node now" in said


@pytest.mark.parametrize("program", ["node", "cluster"])
def test_old_programs_run_in_a_checkout(program: str) -> None:
    status, said = run(ROOT, "-m", program, "--help")
    assert status == 0, said
    assert f"`python -m {program}` is `python -m bitnexus.{program}` now" in said


def test_python_m_node_runs_where_the_ledger_is_installed(tmp_path: Path) -> None:
    status, said = run(tmp_path, "-m", "node", "--help")
    assert status == 0, said
    assert "`python -m node` is `python -m bitnexus.node` now" in said


@pytest.mark.parametrize("prefix", ["", "bitnexus."])
def test_pytest_takes_the_plugin_by_either_name(tmp_path: Path, prefix: str) -> None:
    plugin = f"{prefix}cluster.chaos.pytest_plugin"
    for folder in (tmp_path, ROOT):
        arguments = ("-p", plugin, "-p", "no:cacheprovider", "-c", "/dev/null", "--fixtures")
        status, said = run(folder, "-m", "pytest", *arguments, str(tmp_path))
        assert status in {pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED}, said
        assert "ledger_cluster" in said


def test_an_applications_own_modules_win(tmp_path: Path) -> None:
    (tmp_path / "node.py").write_text("here = 1")
    (tmp_path / "storage").mkdir()
    (tmp_path / "storage" / "mine.py").write_text("here = 2")
    program = (
        "import node, storage.mine, bitnexus; bitnexus.Node; print(node.here, storage.mine.here)"
    )
    assert (0, "1 2\n") == run(tmp_path, "-c", program)


def test_type_checkers_see_the_names_that_programs_get() -> None:
    tree = ast.parse(Path(bitnexus.__file__).read_text(encoding="utf-8"))
    (typed,) = (each for each in tree.body if isinstance(each, ast.If))
    homes = {
        alias.asname: each.module.removeprefix("bitnexus.")
        for each in typed.body
        for alias in each.names
    }
    assert homes == bitnexus._HOMES
    for name in homes:
        assert hasattr(bitnexus, name)


def test_an_unknown_name_is_no_attribute() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Ledgers'"):
        bitnexus.Ledgers  # noqa: B018 - the access is the test
