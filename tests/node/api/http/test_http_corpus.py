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
from tests.node.http_cases import CASES, Case
from tests.node.http_transcript import Client, serving, status_of

CORPUS = Path(__file__).with_name("http_corpus.txt")
METHODS = ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE")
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
async def test_every_route_takes_the_methods_of_the_corpus(tmp_path):
    assert read_corpus()["methods"] == await methods_table(tmp_path)


@pytest.mark.asyncio
async def test_every_route_needs_the_rights_of_the_corpus(tmp_path):
    assert read_corpus()["rights"] == await rights_table(tmp_path)


async def methods_table(folder):
    """Return the response of each path to each method."""
    lines = []
    async with serving(Case("methods", ()), folder) as server:
        for path in dict.fromkeys(route.path for route in ROUTES):
            target = path.format(user_id="alice", id="%FF", index="x", name="x", account="x")
            found = [f"{one} {await status_of(server, one, target)}" for one in METHODS]
            lines.append(f"{path}: {'; '.join(found)}")
    return "\n".join(lines)


async def rights_table(folder):
    """Return each call's response without a token, with an unknown token, and with each right."""
    lines = []
    async with serving(Case("rights", (), token=""), folder) as server:
        for route in ROUTES:
            target = route.path.format(user_id="alice", id="%FF", index="x", name="x", account="x")
            shown = {"nobody": "", "unknown": "another"}
            shown |= dict(zip(Right, RIGHTS, strict=True))
            found = [
                f"{who} {(await status_of(server, route.method, target, token))[:3]}"
                for who, token in shown.items()
            ]
            lines.append(f"{route.method} {route.path}: {', '.join(found)}")
    return "\n".join(lines)


async def _write():
    corpus = {}
    with tempfile.TemporaryDirectory() as folder:
        for case in CASES:
            corpus[case.name] = await play(case, Path(folder))
        corpus["methods"] = await methods_table(Path(folder))
        corpus["rights"] = await rights_table(Path(folder))
    text = "".join(f"{_BEGIN}{name}\n{transcript}\n" for name, transcript in corpus.items())
    CORPUS.write_text(text.lstrip("\n"), encoding="utf-8")


if __name__ == "__main__":
    import random

    random.randint = lambda low, _high: low
    asyncio.run(_write())
