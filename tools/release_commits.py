"""The commit of each release, from the heading of the table of stored formats."""

import re
from pathlib import Path
from typing import Final

_PAGE: Final = Path(__file__).resolve().parents[1] / "docs/reference/spec/stored-formats.md"
COMMITS: Final = dict(re.findall(r"\| ([\d.]+) \(`(\w+)`\)", _PAGE.read_text("utf-8")))
PREVIOUS: Final = list(COMMITS)[-1]
"""The latest release, which is the only release that may share a cluster with this version."""
