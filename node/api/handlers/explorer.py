"""Serves the explorer from `node/web`, and the checker, a standalone page that verifies proofs.

The page itself is always revalidated. Asset URLs contain a hash of all assets, so the assets can be
cached for a year. Imports inside scripts are rewritten to those URLs. The Content Security Policy
allows only this node as a source and no inline scripts, so ledger text can never run as code.

The checker is one file with inlined scripts, and its policy allows no network access. All nodes of
a release build identical bytes. Inlining requires each import and export to be on its own line.
"""

import re
from base64 import b64encode
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final, Protocol

from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, make_problem
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.api.messages.request import ApiRequest

WEB_DIRECTORY: Final = Path(__file__).resolve().parents[2] / "web"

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
"""Matches a reference to an asset in a page or script."""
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
_NO_CACHE: Final = (b"cache-control", b"no-cache")
_IMMUTABLE: Final = (b"cache-control", b"public, max-age=31536000, immutable")
CHECKER_FILE: Final = "bitnexus-checker.html"
_SCRIPTS: Final = (
    *("vendor/noble.js", "printable.js", "proof_basics.js", "proof_json.js", "msgpack.js"),
    *("proof_crypto.js", "roster.js", "proof.js"),
    *("decision_parts.js", "date_warnings.js", "booking_dates.js", "short_period.js"),
    *("account_proof.js", "currencies.js"),
)
"""The checker's scripts, in dependency order."""
_STYLE: Final = re.compile(r"(?<=<style>)(.*?)(?=</style>)", re.DOTALL)
_SCRIPT: Final = re.compile(r'(?<=<script type="module">)(.*?)(?=</script>)', re.DOTALL)
_IMPORT: Final = re.compile(r'^import (\{.*\}) from "\./(?:vendor/)?(\w+)\.js";$', re.MULTILINE)
_EXPORTED: Final = re.compile(r"^export ((?:async )?function (\w+))", re.MULTILINE)
_EXPORTS: Final = re.compile(r"^export (\{.*\});$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Explorer:
    """Prebuilt responses for the page and its assets. `files` is keyed by the name in the URL."""

    page: Reply
    files: dict[str, Reply]


class HasExplorer(Protocol):
    """The part of `ApiContext` that the explorer handlers use."""

    @property
    def explorer(self) -> Explorer:
        """The explorer's page and assets."""


def load_explorer(directory: Path = WEB_DIRECTORY) -> Explorer:
    """Load the explorer's page and assets, and add the content hash to the asset names."""
    paths = [
        directory / _PAGE,
        *(path for path in sorted(directory.rglob("*")) if path.suffix in _TYPES),
    ]
    texts = {path.name: path.read_text(encoding="utf-8") for path in paths}
    assert len(texts) == len(paths), "asset names must be unique across directories"
    digest = sha256("\0".join(texts.values()).encode()).hexdigest()[:_SHOWN_HASH_DIGITS]

    def rename(match: re.Match[str]) -> str:
        place, stem, suffix = match.groups()
        assert stem + suffix in texts, f"missing asset {match[0]}"
        return f'"{"web/" if place == "web/" else "./"}{stem}.{digest}{suffix}"'

    page = Reply(
        _OK,
        _FILE_NAME.sub(rename, texts.pop(_PAGE)).encode(),
        HTML.encode(),
        (*_SAFE_HEADERS, _NO_CACHE),
    )
    files = {}
    for name, text in texts.items():
        path = Path(name)
        content = _FILE_NAME.sub(rename, text).encode()
        headers = (*_SAFE_HEADERS, _IMMUTABLE)
        files[f"{path.stem}.{digest}{path.suffix}"] = Reply(
            _OK, content, _TYPES[path.suffix], headers
        )
    return Explorer(page, files)


@cache
def make_checker(directory: Path = WEB_DIRECTORY) -> bytes:
    """Build the checker page with its scripts inlined and its Content Security Policy set."""
    page = (directory / "checker.html").read_text(encoding="utf-8")
    scripts = "".join(_wrap(directory / name) for name in _SCRIPTS)
    page = _SCRIPT.sub(lambda found: f"\n{scripts}{_link(found[0])}", page)
    policy = (
        f"default-src 'none'; script-src {_hash_of(_SCRIPT, page)}; "
        f"style-src {_hash_of(_STYLE, page)}; base-uri 'none'; form-action 'none'"
    )
    return page.replace('content="POLICY"', f'content="{policy}"').encode()


def read_page(api: HasExplorer, _request: ApiRequest) -> Reply:
    """Respond with the explorer page."""
    return api.explorer.page


def read_file(api: HasExplorer, request: ApiRequest) -> Reply:
    """Respond with an asset of the explorer. Raises ProblemError if it does not exist."""
    name = request.path["name"]
    reply = api.explorer.files.get(name)
    if reply is None:
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, f"there is no file {name!a}"))
    return reply


def read_checker(_api: HasExplorer, _request: ApiRequest) -> Reply:
    """Serve the offline proof checker as a download, so it does not run in this node's origin."""
    headers = (
        (b"content-disposition", f'attachment; filename="{CHECKER_FILE}"'.encode()),
        (b"cache-control", b"no-cache"),
        (b"content-security-policy", b"sandbox"),
    )
    return Reply(_OK, make_checker(), HTML.encode(), headers)


def _wrap(path: Path) -> str:
    """Wrap a JavaScript module in a function, so that inlined modules keep separate scopes."""
    text = _link(path.read_text(encoding="utf-8"))
    names = ", ".join(name for _, name in _EXPORTED.findall(text))
    text = _EXPORTED.sub(r"\1", text) + f"export {{ {names} }};" * bool(names)
    text = _EXPORTS.sub(r"return \1;", text)
    assert "\nexport " not in text, f"{path.name} uses an unsupported form of export"
    assert "</script" not in text, f"{path.name} cannot be inlined: it contains </script"
    return f"const {path.stem}_js = (() => {{\n{text}\n}})();\n"


def _link(text: str) -> str:
    return _IMPORT.sub(r"const \1 = \2_js;", text)


def _hash_of(element: re.Pattern[str], page: str) -> str:
    """Return the CSP hash source of the page's only element that matches `element`."""
    (content,) = element.findall(page)
    return f"'sha256-{b64encode(sha256(content.encode()).digest()).decode()}'"
