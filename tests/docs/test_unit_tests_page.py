"""Runs the unit tests of docs/testing.md in a project of its own."""

import re

from tests.house_rules import ROOT
from tests.programs import run_pytest

NOT_REWRITTEN = """
def test_the_modules_of_a_node_are_not_rewritten(memory_ledger):
    from bitnexus.node.runtime import node

    assert "SourceFileLoader" == type(node.__loader__).__name__
"""


def test_the_example_passes(tmp_path):
    page = (ROOT / "docs/testing.md").read_text(encoding="utf-8")
    blocks = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (example,) = (block for block in blocks if "memory_ledger" in block)
    code, output = run_pytest(tmp_path, "-W", "error", code=example + NOT_REWRITTEN)
    assert 0 == code, output
    assert "5 passed" in output
