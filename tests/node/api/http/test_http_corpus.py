"""The HTTP API's responses, compared byte for byte with recorded transcripts.

`python -m tests.node.api.http.test_http_corpus` regenerates `http_corpus.txt`. Its diff shows what
changes for clients.
"""

import asyncio
import tempfile
from pathlib import Path

import pytest

from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import RIGHTS
from tests.node.api.route_rights import PUBLIC, rights_of
from tests.node.http_cases import CASES, Case
from tests.node.http_transcript import Client, serving, status_of

CORPUS = Path(__file__).with_name("http_corpus.txt")
METHODS = ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE")
HANDLED = {"200", "400", "404", "409", "415"}
"""The statuses of a permitted request without a body, for a subject that does not exist."""
_BEGIN = "\n=== "


def read_corpus():
    """Return the transcripts by name."""
    text = "\n" + CORPUS.read_text(encoding="utf-8") if CORPUS.exists() else ""
    parts = [part.partition("\n") for part in text.split(_BEGIN)[1:]]
    return {name: transcript.strip("\n") for name, _, transcript in parts}


async def play(case, folder):
    """Run a case and return its transcript."""
    async with serving(case, folder) as server, asyncio.timeout(30):
        return await Client(server, case).play()


@pytest.fixture(autouse=True)
def _same_back_off(monkeypatch):
    monkeypatch.setattr("random.randint", lambda low, _high: low)


@pytest.mark.asyncio
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
async def test_responses_match_the_corpus(case, tmp_path):
    transcript = await play(case, tmp_path)
    assert read_corpus()[case.name] == transcript


@pytest.mark.asyncio
async def test_every_path_accepts_exactly_the_methods_of_its_routes(tmp_path):
    async with serving(Case("methods", ()), tmp_path) as server:
        for path in dict.fromkeys(route.path for route in ROUTES):
            own = {route.method for route in ROUTES if route.path == path}
            own |= {"HEAD"} if "GET" in own else set()
            allow = ",".join(sorted(own))
            for method in METHODS:
                status = await status_of(server, method, target_of(path))
                if method in own:
                    assert status in HANDLED, (method, path)
                elif path.endswith("/transfers/batch") and method in {"GET", "HEAD"}:
                    assert "404" == status  # no transfer has the id "batch"
                else:
                    assert f"{200 if method == 'OPTIONS' else 405} {allow}" == status, path


@pytest.mark.asyncio
async def test_every_route_needs_a_token_with_one_of_its_rights(tmp_path):
    tokens = [(None, ""), (None, "unknown"), *zip(Right, RIGHTS, strict=True)]
    async with serving(Case("rights", (), token=""), tmp_path) as server:
        for route in ROUTES:
            for right, token in tokens:
                status = await status_of(server, route.method, target_of(route.path), token)
                is_allowed = route.operation_id in PUBLIC or right in rights_of(route)
                expected = HANDLED if is_allowed else {"403" if right else "401"}
                assert status[:3] in expected, (route.operation_id, right)


def target_of(path):
    return path.format(user_id="alice", id="%FF", index="x", name="x", account="x")


async def _write():
    corpus = {}
    with tempfile.TemporaryDirectory() as folder:
        for case in CASES:
            corpus[case.name] = await play(case, Path(folder))
    text = "".join(f"{_BEGIN}{name}\n{transcript}\n" for name, transcript in corpus.items())
    CORPUS.write_text(text.lstrip("\n"), encoding="utf-8")


if __name__ == "__main__":
    import random

    random.randint = lambda low, _high: low
    asyncio.run(_write())
