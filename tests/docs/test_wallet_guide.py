"""Runs the code of docs/wallet.md, and the accounts example of docs/python.md, on real clusters."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.chaos.test_pytest_plugin import run_pytest
from tests.node.books_thread import served

__all__ = ["served"]

DOCS = Path(__file__).resolve().parents[2] / "docs"
EXAMPLES = DOCS / "examples"


def blocks(page):
    return re.findall(r"(?s)```\w+\n(.*?)```", (DOCS / page).read_text(encoding="utf-8"))


WALLET, SCRIPT, OUTPUT, FAULT_TEST = blocks("wallet.md")


def output_of(example, served):
    code = re.sub(r"http://127\.0\.0\.1:800\d", served.url, example)
    environment = os.environ | {"BITNEXUS_TOKEN": served.tokens["admin"]}
    command = [sys.executable, "-B", "-c", code]
    return subprocess.check_output(command, cwd=EXAMPLES, env=environment, text=True, timeout=60)


def test_the_guide_shows_the_example_files():
    files = [(EXAMPLES / name).read_text() for name in ("wallet.py", "test_wallet.py")]
    assert files == [WALLET, FAULT_TEST]
    assert len(WALLET.splitlines()) <= 50


@pytest.mark.cluster
def test_the_script_has_the_same_output_twice(served):
    assert [OUTPUT] * 2 == [output_of(SCRIPT, served) for _ in range(2)]


@pytest.mark.cluster
def test_the_accounts_example_of_the_python_page(served):
    (example,) = (block for block in blocks("python.md") if "NewTransfer" in block)
    assert re.findall(r"print\(.*# (.*)", example) == output_of(example, served).splitlines()


@pytest.mark.cluster
def test_the_fault_test(tmp_path):
    (tmp_path / "wallet.py").write_text(WALLET)
    code, output = run_pytest(tmp_path, code=FAULT_TEST)
    assert 0 == code, output
    assert "1 passed" in output
