"""Builds the manual as a site with search: `python -m tools.manual DIRECTORY`.

Sphinx with MyST reads CommonMark as GitHub does, and its search works from `file:` URLs without a
network. The site includes the Markdown files outside `docs/`, and offers other linked files as
downloads, so it needs no address of the repository. A broken link fails the build.
The build fetches Mermaid with npm and copies it into the site, where it draws the diagrams.
"""

import hashlib
import html
import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from bitnexus.node import VERSION
from tools.environment import ROOT
from tools.manual_redirects import write_redirects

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
MERMAID: Final = "mermaid@13.0.0"
MERMAID_SHA256: Final = "b53f1c4cf2da9c6c17fc1f09c47e5468a53df95b946bf971de53fcd675e0400f"
_MERMAID_FILES: Final = {
    "dist/mermaid.min.js": "mermaid.js",
    "LICENSE": "mermaid.txt",
    "THIRD_PARTY_NOTICES": "mermaid-notices.txt",
}
_DIAGRAM: Final = re.compile(r"(?ms)^```mermaid\n(.*?)^```$")
_LINK: Final = re.compile(r"\]\(([^)#:\s]+)\)")
_SUMMARY: Final = re.compile(r"(?m)^\| \[[^]]+\]\((\S+)\) \| (.+)\. \|$")
"""A row of the manual's index, with a page and its summary."""


def build(output: Path) -> None:
    """Write the site to `output`. Exit after any warning."""
    with tempfile.TemporaryDirectory(prefix="bitnexus-manual-") as scratch:
        source = copy_tracked_files(Path(scratch, "source").resolve())
        _add_mermaid(output / "_static", Path(scratch))
        pages = sorted(source.rglob("*.md"))
        for page in pages:
            text = _LINK.sub(partial(_link_to_file, page), page.read_text("utf-8"))
            page.write_text(_with_diagrams(text, page.relative_to(source)), "utf-8")
        pages.remove(source / "README.md")  # becomes the start page
        captions = _captions(source, pages)
        (source / "index.md").write_text(_start_page(source, captions), "utf-8")
        (source / "scorer.js").write_text(_search_scorer(source, captions), "utf-8")
        settings = SETTINGS | {"html_search_scorer": str(source / "scorer.js")}
        (source / "conf.py").write_text("".join(f"{k} = {v!r}\n" for k, v in settings.items()))
        listed = ",".join(["index.md", *(str(page.relative_to(source)) for page in pages)])
        options = ("--quiet", "--fail-on-warning", "--doctree-dir", f"{scratch}/cache")
        sphinx = (sys.executable, "-m", "sphinx", *options, f"-Dinclude_patterns={listed}")
        if subprocess.call([*sphinx, source, output]):
            sys.exit("tools/manual: the site has the errors above")
        docs = source / "docs"
        write_redirects(output / "docs", (str(one.relative_to(docs)) for one in docs.rglob("*.md")))


def copy_tracked_files(target: Path) -> Path:
    """Copy the checkout without build output, keys and other files that Git does not track."""
    command = ("git", "ls-files", "-z")
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0")[:-1]:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    return target


def _add_mermaid(static: Path, scratch: Path) -> None:
    """Write Mermaid, its licences and the script that calls it to the directory `static`."""
    if not shutil.which("npm"):
        sys.exit("tools/manual: install npm, which fetches the library for the diagrams")
    fetch = ("npm", "pack", "--loglevel=error", "--prefer-offline", MERMAID)
    if subprocess.call(fetch, cwd=scratch, stdout=subprocess.DEVNULL):
        sys.exit(f"tools/manual: npm could not fetch {MERMAID}")
    (archive,) = scratch.glob("*.tgz")
    if (checksum := hashlib.sha256(archive.read_bytes()).hexdigest()) != MERMAID_SHA256:
        sys.exit(f"tools/manual: {MERMAID} has the SHA-256 {checksum}, not {MERMAID_SHA256}")
    static.mkdir(parents=True, exist_ok=True)
    with tarfile.open(archive) as package:
        for member, name in _MERMAID_FILES.items():
            content = package.extractfile(f"package/{member}")
            assert content is not None
            (static / name).write_bytes(content.read())
    shutil.copy(ROOT / "tools/manual_diagrams.js", static)


def _with_diagrams(text: str, page: Path) -> str:
    """Replace each Mermaid block with an element for its picture, and load the scripts."""
    text, count = _DIAGRAM.subn(
        lambda block: f'<pre class="mermaid">\n{html.escape(block[1])}</pre>', text
    )
    if not count:
        return text
    static = "../" * len(page.parent.parts) + "_static"
    names = ("mermaid.js", "manual_diagrams.js")
    return text + "".join(f'\n<script src="{static}/{name}"></script>\n' for name in names)


def _link_to_file(page: Path, link: re.Match[str]) -> str:
    """Replace a link to a directory with a link to its archive."""
    target = (page.parent / link[1]).resolve()
    if not target.is_dir():
        return link[0]
    shutil.make_archive(str(target), "zip", target.parent, target.name)
    return f"]({link[1].rstrip('/')}.zip)"


def _captions(source: Path, pages: list[Path]) -> dict[Path, str]:
    """Return the section of each page in the navigation, in the order of the manual's index."""
    index = source / "docs/README.md"
    captions = {index: "Start"}
    for section in index.read_text("utf-8").split("\n## ")[3:]:  # after the comparison
        for link in _LINK.findall(section):
            captions.setdefault((index.parent / link).resolve(), section.partition("\n")[0])
    return {page: captions.get(page, "Project") for page in [*captions, *pages] if page in pages}


def _search_scorer(source: Path, captions: dict[Path, str]) -> str:
    """Return the script that ranks search results. A page without a summary shows its section."""
    index = source / "docs/README.md"
    rows = _SUMMARY.findall(index.read_text("utf-8"))
    summaries = {source / "index.md": "Start"} | captions
    summaries |= {index.parent / link: summary for link, summary in rows}
    pages = {str(page.relative_to(source).with_suffix("")): one for page, one in summaries.items()}
    script = (source / "tools/manual_search.js").read_text("utf-8")
    return f"const PAGES = {json.dumps(pages)};\n{script}"


def _start_page(source: Path, captions: dict[Path, str]) -> str:
    """Return the README, with a navigation that follows the sections of the manual's index."""
    groups: dict[str, str] = {}
    for page, caption in captions.items():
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
