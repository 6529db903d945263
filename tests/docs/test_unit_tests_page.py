"""Runs the unit tests of docs/develop/testing.md in a project of its own."""

import re

from tests.support.manual import examples, text_of
from tests.support.subprocesses import run_pytest

NOT_REWRITTEN = """
def test_the_modules_of_a_node_are_not_rewritten(memory_ledger):
    from bitnexus.node.runtime import node

    assert "SourceFileLoader" == type(node.__loader__).__name__
"""


def test_the_example_passes(tmp_path):
    blocks = examples("develop/testing.md", "python")
    (example,) = (block for block in blocks if "memory_ledger" in block)
    code, output = run_pytest(tmp_path, "-W", "error", code=example + NOT_REWRITTEN)
    assert 0 == code, output
    assert "5 passed" in output


def test_the_explored_examples_have_the_described_outcomes(tmp_path):
    program = "\n\n".join(
        block for block in examples("develop/testing.md", "python") if "explore(" in block
    )
    (story,) = examples("develop/testing.md", "text")
    code, output = run_pytest(tmp_path, "-W", "error", "-rf", code=program)
    assert 1 == code, output
    assert ["test_checkout", "test_limit"] == re.findall(r"FAILED \S+::(\w+)", output)
    assert "2 failed, 1 passed" in output
    shown = " ".join(re.sub(r"(?m)^E ", "", output).replace("test_it.py", "test_shop.py").split())
    for line in story.splitlines():
        assert " ".join(line.split()) in shown

    wrong_line = re.search(r"Delete the line `(.*?)`", text_of("develop/testing.md"))[1]
    variables = {}
    exec(program.replace(wrong_line, ""), variables)  # noqa: S102 - our own page
    variables["test_checkout"]()
