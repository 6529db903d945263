"""A reader can follow the tutorial and then a role's pages, in their order, on one ledger.

Each page's own test compares the output of its commands on a new ledger. An operator deploys a new
cluster, so that role has no case here.
"""

import re
from pathlib import Path

import pytest

from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.node.protocol.rights import Right
from tests.node.books_stage import served_books
from tests.node.books_thread import Served
from tests.support.loop_thread import LoopThread
from tests.support.manual import code_blocks, text_of, write_files

SECTIONS = {
    "tutorial.md": r"## Move money.*?## Use HTTP",
    "books/reports.md": r".*?## Close a month",
    "books/proofs.md": r".*?## What proofs show",
}
"""The part of a page to run. The other parts need a shell, other programs or other payments."""
NOT_RUN = {
    *(
        "develop/typescript.md",
        "develop/elixir.md",
        "develop/http.md",
        "develop/events.md",
        "develop/testing.md",
    ),
    *("books/audit-log.md", "books/postgresql.md"),
}
"""Pages whose examples need other programs, or ask for a new ledger."""


@pytest.fixture
def served(tmp_path_factory):
    """Yield a node like that of `bitnexus up`, with the newest format and every right."""
    directory, clients = tmp_path_factory.mktemp("books"), {"admin": (frozenset(Right), ())}
    books = served_books(directory, clients, size=1, initial_chain_format=MAX_CHAIN_FORMAT)
    with LoopThread() as thread:
        yield Served(thread.enter(books))


def read(name):
    text = text_of(name)
    return re.search(SECTIONS.get(name, ".*"), text, re.DOTALL)[0]


def pages_of(role):
    (steps,) = re.findall(rf"\*\*An? {role}\*\*.*\n\n((?:\d\. .*\n)+)", read("README.md"))
    names = re.findall(r"\(((?!examples/)[\w/-]+\.md)\)", steps)
    return [read(name) for name in ("tutorial.md", *names) if name not in NOT_RUN]


def run_commands(text, command, cluster_id):
    for line, shown in re.findall(r"(?m)^(?:\$ )?bitnexus (.*)\n(?=(declined)?)", text):
        code = int(line.partition("# exit code")[2] or (29 if shown else 0))
        arguments, _, saved = line.partition("#")[0].partition(" > ")
        output = command(re.sub(r"\bHEX\b|\$CLUSTER_ID", cluster_id, arguments), code).stdout
        if saved:
            Path(saved.split()[-1]).write_text(output)


@pytest.mark.parametrize("role", ["developer", "controller", "auditor"])
def test_the_examples_work_in_order(role, served, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    printed, expected = [], []
    with served.ledger() as ledger:
        variables = {
            "shared": ledger,
            "print": lambda *all_: printed.append(" ".join(map(str, all_))),
        }
        for page in pages_of(role):
            write_files(page)
            for language, text in code_blocks(page, "sh|console|python"):
                if language == "python":
                    exec(re.sub(r'Ledger\("http.*?"\)', "shared", text), variables)  # noqa: S102 - our own page
                    expected += re.findall(r"print\(.*  # (.*)", text)
                else:
                    run_commands(text, command, ledger.cluster().cluster_id)
    assert expected == printed
