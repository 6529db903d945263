"""The exit-code tables name exception classes in strings, which mypy cannot check."""

import builtins
import re
from collections import Counter

from bitnexus.cluster import errors
from tests.house_rules import ROOT


def test_every_mapped_name_is_exactly_one_exception_class():
    """A renamed class would lose its exit code, and a namesake would get the wrong code."""
    definitions = Counter(
        name
        for package in ("consensus", "storage", "node", "cluster")
        for path in (ROOT / package).rglob("*.py")
        for name in re.findall(r"^class (\w+)\(", path.read_text(), re.MULTILINE)
    )
    definitions.update(dir(builtins))
    names = [*errors._CODES, *errors._MESSAGES, errors._WRAPPER]
    assert {} == {name: definitions[name] for name in names if definitions[name] != 1}
