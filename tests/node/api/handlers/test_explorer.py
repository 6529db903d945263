"""The explorer page: its content security policy, caching and escaping."""

import re

import pytest

from bitnexus.node.api.handlers.explorer import WEB_DIRECTORY, load_explorer
from tests.node.api_fixture import problem_of

OWN_SCRIPTS = sorted(WEB_DIRECTORY.glob("*.js"))
HTML_WAYS = re.compile(
    r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|dangerously|srcdoc|DOMParser"
    r"|\beval\(|new Function|javascript:|setTimeout\(\s*[\"']"
)


def policy_of(header):
    """A content security policy by directive."""
    parts = (part.strip().partition(" ") for part in header.split(";"))
    return {name: value for name, _, value in parts}


@pytest.mark.asyncio
async def test_the_page_may_load_nothing_from_elsewhere(stage):
    """Nothing by default, scripts from files of this node alone, no frames and no forms."""
    response = await stage.get("/")
    assert (200, "text/html; charset=utf-8") == (
        response.status_code,
        response.headers["content-type"],
    )
    policy = policy_of(response.headers["content-security-policy"])
    assert "'none'" == policy["default-src"]
    assert {"'self'"} == {policy[name] for name in ("script-src", "style-src", "connect-src")}
    assert {"'none'"} == {policy[name] for name in ("base-uri", "form-action", "frame-ancestors")}
    assert "unsafe" not in response.headers["content-security-policy"]
    assert "no-referrer" == response.headers["referrer-policy"]


@pytest.mark.asyncio
async def test_the_page_and_its_files_fit_the_policy(stage):
    """No script, style or handler within the page, and no address of another host."""
    page = (await stage.get("/")).text
    assert re.findall(r"<script(?![^>]*\bsrc=)", page) == []
    assert re.findall(r"<style|\sstyle=|\son[a-z]+=", page) == []
    for path in [*OWN_SCRIPTS, *WEB_DIRECTORY.glob("*.css"), *WEB_DIRECTORY.glob("*.svg")]:
        text = path.read_text(encoding="utf-8").replace("http://www.w3.org/2000/svg", "")
        assert re.findall(r"[a-z]://|(?:src|href)=\"//|url\(", text) == [], path.name


@pytest.mark.asyncio
async def test_assets_are_cached_and_the_page_is_not(stage):
    """Asset URLs change with each release, and the page and scripts refer to the current URLs."""
    response = await stage.get("/")
    assert "no-cache" == response.headers["cache-control"]
    wanted = re.findall(r'"(web/[^"]+)"', response.text)
    assert {".css", ".js", ".svg"} == {name[name.rindex(".") :] for name in wanted}
    seen = set()
    while wanted:
        name = wanted.pop()
        if name in seen:
            continue
        seen.add(name)
        assert re.fullmatch(r"web/[a-z_]+\.[0-9a-f]{16}\.[a-z]+", name)
        answer = await stage.get(f"/{name}")
        assert (200, "public, max-age=31536000, immutable") == (
            answer.status_code,
            answer.headers["cache-control"],
        )
        assert "nosniff" == answer.headers["x-content-type-options"]
        if name.endswith(".js"):
            wanted += [f"web/{other}" for other in re.findall(r'"\./([^"]+)"', answer.text)]
    stems = {re.split(r"[/.]", name)[1] for name in seen}
    assert {path.stem for path in OWN_SCRIPTS} | {"preact"} <= stems, "each script is used"


def test_a_changed_script_changes_every_name(tmp_path):
    """A browser may cache each file for a year."""
    (tmp_path / "vendor").mkdir()
    (tmp_path / "index.html").write_text('<script type="module" src="web/one.js"></script>')
    (tmp_path / "one.js").write_text('import "./vendor/other.js";')
    names = []
    for text in ("1", "2"):
        (tmp_path / "vendor" / "other.js").write_text(text)
        explorer = load_explorer(tmp_path)
        names.append(set(explorer.files))
        (one,) = (name for name in names[-1] if name.startswith("one"))
        (other,) = names[-1] - {one}
        assert f'"web/{one}"'.encode() in explorer.page.body
        assert f'import "./{other}";'.encode() == explorer.files[one].body
    assert names[0].isdisjoint(names[1])


@pytest.mark.parametrize("name", ["index.html", "page.js", "..%2Fserver.py", "%2e%2e%2fx"])
@pytest.mark.asyncio
async def test_there_are_no_other_files(stage, name):
    """Only files loaded at startup are served, and no URL is ever turned into a file path."""
    problem_of(await stage.get(f"/web/{name}"), 404, "not-found")


@pytest.mark.parametrize("script", OWN_SCRIPTS, ids=lambda path: path.name)
def test_ledger_text_never_becomes_html(script):
    """The scripts use no API that turns text into markup or code."""
    assert [] == HTML_WAYS.findall(script.read_text(encoding="utf-8"))


def test_every_view_uses_the_escaping_template_tag():
    unescaped = re.compile(r"import \{[^}]*\bhtml\b[^}]*\} from \"./vendor/")
    found = [one.name for one in OWN_SCRIPTS if unescaped.search(one.read_text(encoding="utf-8"))]
    assert ["html.js"] == found, 'import `html` from "./html.js"'


def test_the_page_works_at_an_address_with_a_token_in_it():
    """A relative fetch would inherit the URL's credentials, which browsers refuse."""
    fetches = [
        (script.name, url)
        for script in OWN_SCRIPTS
        for url in re.findall(r"\bfetch\((\w+)", script.read_text(encoding="utf-8"))
    ]
    assert [("api.js", "url")] == fetches
    text = (WEB_DIRECTORY / "api.js").read_text(encoding="utf-8")
    assert "const url = new URL(path, location.origin + location.pathname);" in text
