"""Runs the unit tests of docs/testing.md in a project of its own."""

from tests.support.manual import examples
from tests.support.subprocesses import run_pytest

NOT_REWRITTEN = """
def test_the_modules_of_a_node_are_not_rewritten(memory_ledger):
    from bitnexus.node.runtime import node

    assert "SourceFileLoader" == type(node.__loader__).__name__
"""


def test_the_example_passes(tmp_path):
    blocks = examples("testing.md", "python")
    (example,) = (block for block in blocks if "memory_ledger" in block)
    code, output = run_pytest(tmp_path, "-W", "error", code=example + NOT_REWRITTEN)
    assert 0 == code, output
    assert "5 passed" in output
