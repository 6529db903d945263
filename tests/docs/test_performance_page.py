"""The pages with results name the source of their figures, and the README repeats them."""

import json
import re

import pytest

from tests.house_rules import ROOT
from tests.support.manual import section_of, text_of

PAGE = text_of("concepts/performance.md")
PARAGRAPHS = f"{PAGE}\n{(ROOT / 'cluster/bench/README.md').read_text('utf-8')}".split("\n\n")


@pytest.mark.parametrize("file", sorted(ROOT.glob("tools/bench/results/*")), ids=lambda f: f.name)
def test_each_result_is_linked_together_with_its_commit(file):
    paragraphs = [one for one in PARAGRAPHS if f"results/{file.name})" in one]
    assert paragraphs, "delete a result that neither page uses"
    if commit := re.search(r'commit"?:? "?([0-9a-f]{8})', file.read_text("utf-8")):
        assert [] == [one for one in paragraphs if f"`{commit[1]}`" not in one]


def test_the_tables_of_the_page_are_from_one_commit_on_one_machine():
    names = re.findall(r"(?m)^The \[raw data\]\(\S+/(\S+\.json)\)", PAGE)
    results = [json.loads((ROOT / "tools/bench/results" / name).read_text()) for name in names]
    assert 1 == len({(result["commit"], result["machine"]["cpu"]) for result in results})


def test_the_readme_has_the_release_and_the_figures_of_the_page():
    section = section_of("../README.md", "Performance")
    (release,) = re.findall(r"release (\d\S+)", section)
    assert f"| Release | {release} |" in PAGE
    rows = re.findall(r"(?m)^\|[^|]+\| \d.*\|$", section)
    assert rows
    assert [] == [row for row in rows if row not in PAGE]
