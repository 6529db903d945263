"""Each test that the page on Raft cites exists."""

import re

from tests.house_rules import ROOT


def test_cited_tests_exist():
    cited = set(re.findall(r"`(test_\w+)`", (ROOT / "docs/concepts/raft.md").read_text("utf-8")))
    files = (*ROOT.glob("tests/consensus/test_*.py"), *ROOT.glob("tests/node/**/test_*.py"))
    source = "".join(file.read_text("utf-8") for file in files)
    assert cited
    assert set() == cited - set(re.findall(r"def (test_\w+)", source))
