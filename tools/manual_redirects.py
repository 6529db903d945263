"""Writes the pages that redirect a browser to the current address of a page of the manual's site.

Two kinds of address need them: the former addresses in `manual_redirects.toml`, and paths that end
with `.md`, as alert rules and messages cite them. Such a path becomes a directory, whose index a
web server returns. A static site cannot see an anchor, so a script in the page selects the target.
"""

from __future__ import annotations

import json
import posixpath
import tomllib
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

MOVED: Final[dict[str, str]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
_PAGE: Final = """\
<!doctype html>
<meta charset="utf-8">
<meta name="robots" content="noindex">
<title>Redirecting</title>
<script>
const targets = {targets};
location.replace(targets[location.hash] ?? targets[""].split("#")[0] + location.hash);
</script>
<a href="{link}">Continue to the page</a>
"""
_SECTIONS: Final = """\
<script>
const targets = {targets};
if (location.hash && location.hash in targets) location.replace(targets[location.hash]);
</script>
</head>"""
"""The end of the head of a page that still exists, but has lost some of its sections."""


def successor(address: str) -> str:
    """Return the current address of a page or a section, such as `metrics.md#chain`."""
    page, separator, anchor = address.partition("#")
    return MOVED.get(address, MOVED.get(page, page).partition("#")[0] + separator + anchor)


def write_redirects(docs: Path, current_pages: Iterable[str]) -> None:
    """Add the redirects to the directory `docs` of a built site. Pages are named from there."""
    former_pages = [address for address in MOVED if "#" not in address]
    for page in [*former_pages, *current_pages]:
        _write_page(docs, f"{page}/index.html", page)
    for page in sorted({address.partition("#")[0] for address in MOVED}):
        file = page.replace(".md", ".html")
        if page in former_pages:
            _write_page(docs, file, page)
        else:
            script = _SECTIONS.format(targets=json.dumps(_targets(file, page)))
            text = (docs / file).read_text("utf-8")
            (docs / file).write_text(text.replace("</head>", script, 1), "utf-8")


def _write_page(docs: Path, file: str, page: str) -> None:
    """Write a file that only redirects `page` and its sections."""
    targets = _targets(file, page)
    (docs / file).parent.mkdir(parents=True, exist_ok=True)
    text = _PAGE.format(targets=json.dumps(targets), link=escape(targets[""]))
    (docs / file).write_text(text, "utf-8")


def _targets(file: str, page: str) -> dict[str, str]:
    """Return the links from `file` to the successors of `page` and of its moved sections."""
    addresses = [page, *(address for address in MOVED if address.startswith(f"{page}#"))]
    directory = posixpath.dirname(file) or "."
    return {
        address.removeprefix(page): posixpath.relpath(
            successor(address).replace(".md", ".html"), directory
        )
        for address in addresses
    }
