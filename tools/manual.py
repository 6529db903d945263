"""Builds the manual as a site with search: `python -m tools.manual DIRECTORY`.

Sphinx with MyST reads CommonMark as GitHub does, and its search works from `file:` URLs without a
network. The site includes the Markdown files outside `docs/`, and offers other linked files as
downloads, so it needs no address of the repository. A broken link fails the build.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from bitnexus.node import VERSION
from tools.environment import ROOT

SETTINGS: Final = {
    "project": "BitNexus Ledger",
    "html_title": f"BitNexus Ledger {VERSION}",
    "extensions": ["myst_parser"],
    "myst_heading_anchors": 4,
    "html_theme": "furo",
    "html_copy_source": False,
    "html_show_copyright": False,
    "html_show_search_summary": False,  # a browser cannot fetch the excerpts from files
    "html_use_index": False,
    "highlight_language": "none",
    "smartquotes": False,  # would turn the two dashes of an option into one
    "suppress_warnings": ["misc.highlighting_failure"],  # examples abbreviate with an ellipsis
}
_LINK: Final = re.compile(r"\]\(([^)#:\s]+)\)")


def build(output: Path) -> None:
    """Write the site to `output`. Exit after any warning."""
    with tempfile.TemporaryDirectory(prefix="bitnexus-manual-") as scratch:
        source = copy_tracked_files(Path(scratch, "source").resolve())
        pages = sorted(source.rglob("*.md"))
        for page in pages:
            text = _LINK.sub(partial(_link_to_file, page), page.read_text("utf-8"))
            page.write_text(text, "utf-8")
        (source / "index.md").write_text(_start_page(source, pages), "utf-8")
        (source / "conf.py").write_text("".join(f"{k} = {v!r}\n" for k, v in SETTINGS.items()))
        listed = ",".join(["index.md", *(str(page.relative_to(source)) for page in pages)])
        options = ("--quiet", "--fail-on-warning", "--doctree-dir", f"{scratch}/cache")
        sphinx = (sys.executable, "-m", "sphinx", *options, f"-Dinclude_patterns={listed}")
        if subprocess.call([*sphinx, source, output]):
            sys.exit("tools/manual: the site has the errors above")


def copy_tracked_files(target: Path) -> Path:
    """Copy the checkout without build output, keys and other files that Git does not track."""
    command = ("git", "ls-files", "-z")
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0")[:-1]:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    return target


def _link_to_file(page: Path, link: re.Match[str]) -> str:
    """Replace a link to a directory with a link to its archive."""
    target = (page.parent / link[1]).resolve()
    if not target.is_dir():
        return link[0]
    shutil.make_archive(str(target), "zip", target.parent, target.name)
    return f"]({link[1].rstrip('/')}.zip)"


def _start_page(source: Path, pages: list[Path]) -> str:
    """Return the README, with a navigation that follows the sections of the manual's index."""
    index = source / "docs/README.md"
    captions = {index: "Start"}
    for section in index.read_text("utf-8").split("\n## ")[2:]:  # after the reading orders
        for link in _LINK.findall(section):
            captions.setdefault((index.parent / link).resolve(), section.partition("\n")[0])
    pages.remove(source / "README.md")
    groups: dict[str, str] = {}
    for page in dict.fromkeys([*captions, *pages]):
        if page in pages:
            caption = captions.get(page, "Project")
            groups[caption] = f"{groups.get(caption, '')}{page.relative_to(source)}\n"
    return (source / "README.md").read_text("utf-8") + "".join(
        f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{names}```\n"
        for caption, names in groups.items()
    )


if __name__ == "__main__":
    match sys.argv[1:]:
        case [directory] if not directory.startswith("-"):
            build(Path(directory))
        case _:
            sys.exit("usage: python -m tools.manual DIRECTORY")
