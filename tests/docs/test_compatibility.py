"""The compatibility page lists exactly the names that the package exports."""

import re
from pathlib import Path

import bitnexus

PAGE = Path(__file__).parents[2] / "docs/compatibility.md"


def test_the_listed_names_are_the_exported_names():
    """A name cannot be exported or removed without a change to the stated public API."""
    section = PAGE.read_text().split("### Exported names")[1].split("\n## ")[0]
    assert sorted(bitnexus.__all__) == sorted(re.findall(r"`(\w+)`", section))
