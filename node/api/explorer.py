"""Serves the explorer from `node/web`, and the checker: a page to keep, which verifies proofs.

The page's own URL is never cached. The URLs of its files have a hash of all of them, and the files
are kept for a year: a new release has new names. Scripts import each other as files that stand
beside them, so the names within them are changed as well. The page may load and connect to nothing
but this node, and its scripts are files, so that no text from the ledger can ever run as code.

The checker is one file with its scripts in it, and a policy that allows just these and no network.
All nodes of a release make the same bytes. Relies on how those scripts are written: each import and
export stands on a line of its own.
"""

from __future__ import annotations

import re
from base64 import b64encode
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.node.api.problems import ProblemError, ProblemKind, make_problem
from bitnexus.node.api.reply import Reply

if TYPE_CHECKING:
    from bitnexus.node.api.request import Asked

WEB_FOLDER: Final = Path(__file__).resolve().parent.parent / "web"

_OK: Final = 200
_PAGE: Final = "index.html"
HTML: Final = "text/html; charset=utf-8"
_TYPES: Final = {
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}
_SHOWN_HASH_DIGITS: Final = 16
_FILE_NAME: Final = re.compile(r'"(web/|\./|\./vendor/)([a-z_]+)(\.[a-z]+)"')
"""How a page, or a script, names another file."""
_POLICY: Final = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
    b" base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_SAFE_HEADERS: Final = (
    (b"content-security-policy", _POLICY),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"referrer-policy", b"no-referrer"),
)
_NEVER_KEPT: Final = (b"cache-control", b"no-cache")
_KEPT_FOR_A_YEAR: Final = (b"cache-control", b"public, max-age=31536000, immutable")
CHECKER_FILE: Final = "bitnexus-checker.html"
_SCRIPTS: Final = ("vendor/noble.js", "proof.js")
"""Each after those that it imports."""
_STYLE: Final = re.compile(r"(?<=<style>)(.*?)(?=</style>)", re.DOTALL)
_SCRIPT: Final = re.compile(r'(?<=<script type="module">)(.*?)(?=</script>)', re.DOTALL)
_IMPORT: Final = re.compile(r'^import (\{.*\}) from "\./(?:vendor/)?(\w+)\.js";$', re.MULTILINE)
_EXPORTED: Final = re.compile(r"^export ((?:async )?function (\w+))", re.MULTILINE)
_EXPORTS: Final = re.compile(r"^export (\{.*\});$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Explorer:
    """The page and its files as answers, made once; `files` is keyed by the name in the URL."""

    page: Reply
    files: dict[str, Reply]


class HasExplorer(Protocol):
    """What the handlers use of the API."""

    @property
    def explorer(self) -> Explorer:
        """The page and its files."""


def load_explorer(folder: Path = WEB_FOLDER) -> Explorer:
    """Read the page and its files, and give the files the names that they are served by."""
    paths = [folder / _PAGE, *(path for path in sorted(folder.rglob("*")) if path.suffix in _TYPES)]
    texts = {path.name: path.read_text(encoding="utf-8") for path in paths}
    assert len(texts) == len(paths), "files of two folders are served side by side"
    digest = sha256("\0".join(texts.values()).encode()).hexdigest()[:_SHOWN_HASH_DIGITS]

    def rename(match: re.Match[str]) -> str:
        place, stem, suffix = match.groups()
        assert stem + suffix in texts, f"there is no {match[0]}"
        return f'"{"web/" if place == "web/" else "./"}{stem}.{digest}{suffix}"'

    page = Reply(
        _OK,
        _FILE_NAME.sub(rename, texts.pop(_PAGE)).encode(),
        HTML.encode(),
        (*_SAFE_HEADERS, _NEVER_KEPT),
    )
    files = {}
    for name, text in texts.items():
        path = Path(name)
        content = _FILE_NAME.sub(rename, text).encode()
        headers = (*_SAFE_HEADERS, _KEPT_FOR_A_YEAR)
        files[f"{path.stem}.{digest}{path.suffix}"] = Reply(
            _OK, content, _TYPES[path.suffix], headers
        )
    return Explorer(page, files)


@cache
def make_checker(folder: Path = WEB_FOLDER) -> bytes:
    """The file."""
    page = (folder / "checker.html").read_text(encoding="utf-8")
    scripts = "".join(_wrap(folder / name) for name in _SCRIPTS)
    page = _SCRIPT.sub(lambda found: f"\n{scripts}{_link(found[0])}", page)
    policy = (
        f"default-src 'none'; script-src {_hash_of(_SCRIPT, page)}; "
        f"style-src {_hash_of(_STYLE, page)}; base-uri 'none'; form-action 'none'"
    )
    return page.replace('content="POLICY"', f'content="{policy}"').encode()


def read_page(api: HasExplorer, _asked: Asked) -> Reply:
    """Answer with the explorer's page."""
    return api.explorer.page


def read_file(api: HasExplorer, asked: Asked) -> Reply:
    """Answer with a file of the page; raises ProblemError where there is none."""
    name = asked.path["name"]
    reply = api.explorer.files.get(name)
    if reply is None:
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, f"there is no file {name!a}"))
    return reply


def read_checker(_api: HasExplorer, _asked: Asked) -> Reply:
    """Answer with the checker, to be saved and not to be opened where it came from."""
    headers = (
        (b"content-disposition", f'attachment; filename="{CHECKER_FILE}"'.encode()),
        (b"cache-control", b"no-cache"),
        (b"content-security-policy", b"sandbox"),
    )
    return Reply(_OK, make_checker(), HTML.encode(), headers)


def _wrap(path: Path) -> str:
    """A script as one value, named after its file, so that no two share a name within."""
    text = _link(path.read_text(encoding="utf-8"))
    names = ", ".join(name for _, name in _EXPORTED.findall(text))
    text = _EXPORTED.sub(r"\1", text) + f"export {{ {names} }};" * bool(names)
    text = _EXPORTS.sub(r"return \1;", text)
    assert "\nexport " not in text, f"{path.name} exports in a way that is not known here"
    assert "</script" not in text, f"{path.name} would end the script that it is put in"
    return f"const {path.stem}_js = (() => {{\n{text}\n}})();\n"


def _link(text: str) -> str:
    return _IMPORT.sub(r"const \1 = \2_js;", text)


def _hash_of(element: re.Pattern[str], page: str) -> str:
    """How a policy names the content of the only such element."""
    (content,) = element.findall(page)
    return f"'sha256-{b64encode(sha256(content.encode()).digest()).decode()}'"
