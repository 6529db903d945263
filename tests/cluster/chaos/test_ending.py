"""The end of a run with unresponsive nodes: the failure is reported, and no wait is endless.

The nodes are fakes. `test_chaos_run.py` covers the end of healthy runs.
"""

import asyncio
import sys
from contextlib import closing
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from bitnexus.cluster.chaos import ending
from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.clients import observer
from bitnexus.cluster.chaos.clients.observer import Observer
from bitnexus.cluster.chaos.fault_context import FaultContext
from bitnexus.cluster.chaos.history import (
    BlockRead,
    Events,
    Head,
    Header,
    HistoryError,
    HistoryReader,
    HistoryWriter,
    Outcome,
    Read,
    Write,
)
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.run import Run, RunOptions
from bitnexus.cluster.chaos.scenario import Scenario
from bitnexus.cluster.chaos.sites.site import Site, SiteOptions
from bitnexus.cluster.errors import ClusterError
from bitnexus.node.config import CHAIN_DIRECTORY
from tests.storage.builders import Author
from tests.storage.chain_folder import append, edit, flip, key_of, open_store
from tests.stream_server import stream_server

HEADER = Header(format="bitnexus-history/1", scenario="x", seed=0, started="now", nodes=("node1",))
LONG_S = 20.0
"""A timeout that only a failing test reaches."""
COMMON = {
    "client": 1,
    "node": "node1",
    "start_us": 1,
    "end_us": 2,
    "outcome": Outcome.OK,
}


async def nothing(_):
    """Runs no load and no faults."""


@pytest.mark.asyncio
async def test_a_history_that_cannot_be_written_ends_the_run(tmp_path, monkeypatch):
    """The run also ends if the clients have stopped and only the observer still writes."""
    look, watcher = Observer.look, "poll the nodes"
    looks = 0

    async def failing_look(self):
        nonlocal looks
        task = asyncio.current_task()
        looks += task is not None and task.get_name() == watcher
        if looks > 1:
            raise HistoryError("no space")
        await look(self)

    monkeypatch.setattr(Observer, "look", failing_look)
    monkeypatch.setattr(Observer, "leader", lambda _: "node1")
    monkeypatch.setattr(Observer, "_note_voters", lambda _: None)
    scenario = Scenario(name="x", story="A disk is full.", postgres=False)
    run = Run(RunOptions(scenario=scenario, out=tmp_path, work=nothing))
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        journal = Journal(writer)
        context = FaultContext(run.site, Observer(run.site, journal), journal)
        with pytest.raises(HistoryError):
            async with asyncio.timeout(LONG_S):
                await run._run(context)


@pytest.mark.asyncio
async def test_interrupted_run_does_not_wait_for_a_leader(tmp_path):
    """There may be no leader, and a node without a chain violates no rule."""
    scenario = Scenario(name="x", story="Somebody is in a hurry.", nodes=1, postgres=False)
    idle = (sys.executable, "-c", "import signal; signal.pause()")
    run = Run(RunOptions(scenario=scenario, out=tmp_path, command=lambda *_: idle))
    run.asked_to_stop.set()
    async with asyncio.timeout(LONG_S):
        assert () == await run.execute()

    verdict = judge(HistoryReader(run.history))
    assert (True, False) == (verdict.is_sound, verdict.is_complete)


class HangingClient:
    """A client whose nodes send two block headers and then hang."""

    def __init__(self, _):
        """Ignores the URLs."""

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        """Has nothing to close."""

    async def block_headers(self, first):
        for index in range(first, 2):
            yield SimpleNamespace(index=index, hash="ab", term=1)

    async def events(self, first):
        """Yields one block and then hangs."""
        yield SimpleNamespace(index=first, hash="ab", term=1, transactions=())
        await asyncio.Event().wait()


@pytest.mark.asyncio
async def test_no_verdict_if_no_node_serves_the_blocks(tmp_path, monkeypatch):
    """Checking against a partial chain would blame correct nodes."""
    monkeypatch.setattr(ending, "LedgerClient", HangingClient)
    site = Site(SiteOptions(data_dir=tmp_path), report=lambda _: None)
    site.nodes["node1"] = SimpleNamespace(url="http://one:8001")
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        journal = Journal(writer)
        journal.highest_reported = 1
        context = FaultContext(site, Observer(site, journal), journal)
        with pytest.raises(ClusterError, match=r"no node sent a block for 0\.05 s"):
            await ending.dump_served(context, timeout_s=0.05)
    assert [] == journal.breaches


class TickingObserver:
    """An observer whose nodes all have block 3, and whose clock advances 1 s on each read."""

    highest_commit = 3

    def __init__(self):
        self._times = count()

    @property
    def effective_s(self):
        return next(self._times)


@pytest.mark.parametrize(
    ("head", "is_shared", "outcome", "through"),
    [
        (b"200 OK", True, Outcome.OK, 3),
        (b"503 Service Unavailable", True, Outcome.REFUSED, None),
        (b"503 Service Unavailable", False, Outcome.REFUSED, 3),
    ],
)
@pytest.mark.asyncio
async def test_silent_event_stream_is_recorded(
    tmp_path, monkeypatch, head, is_shared, outcome, through
):
    """Otherwise a stream that sends no events would leave no trace in the history."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 " + head + b"\r\ncontent-type: text/event-stream\r\n\r\n:\n\n")
        await reader.read()
        writer.close()

    monkeypatch.setattr(ending, "_PIECE_S", 0.1)
    run = Run(RunOptions(scenario=Scenario(name="x", story="x", postgres=False), out=tmp_path))
    run.site.is_shared = is_shared
    for skipped in ("same_height", "read_views"):
        monkeypatch.setattr(f"{Run.__module__}.{skipped}", AsyncMock())
    path = tmp_path / "history.jsonl"
    async with stream_server(serve) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        run.site.nodes["node1"] = SimpleNamespace(client_url=url)
        with HistoryWriter(path, HEADER) as writer:
            context = FaultContext(run.site, TickingObserver(), Journal(writer))
            async with asyncio.timeout(LONG_S):
                await run._settle(context)
    lines = [line for line in HistoryReader(path) if isinstance(line, Events)]
    assert [(outcome, (), through)] == [(one.outcome, one.blocks, one.through) for one in lines]


def test_damaged_transactions_are_reported_as_a_different_chain(tmp_path):
    """The block's header is intact, so only reading the whole block reveals the damage."""
    run = Run(RunOptions(scenario=Scenario(name="x", story="x", postgres=False), out=tmp_path))
    author = Author()
    blocks = author.blocks(3)
    for name in ("node1", "node2"):
        folder = tmp_path / name
        run.site.nodes[name] = SimpleNamespace(data_dir=folder)
        with closing(open_store(folder / CHAIN_DIRECTORY, genesis=author.genesis)) as store:
            append(store, *blocks)
    edit(tmp_path / "node2" / CHAIN_DIRECTORY, "bodies", key_of(2), flip(-1))
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        journal = Journal(writer)
        context = FaultContext(run.site, TickingObserver(), journal)
        unreadable = ending.dump_chains(context, 3, is_interrupted=False)

    assert ["node2"] == list(unreadable)
    (breach,) = journal.breaches
    assert breach.startswith("the chain of node2 cannot be read: block 2 is damaged")


@pytest.mark.asyncio
async def test_a_chain_that_lacks_blocks_of_postgresql_is_reported(tmp_path, monkeypatch):
    async def read_beyond(_store, chain, *, through, **_options):
        assert await chain.committed_blocks(through, 1)

    monkeypatch.setattr(ending, "compare", read_beyond)
    monkeypatch.setattr(ending.CheckpointStore, "connect", AsyncMock())
    open_store(tmp_path / CHAIN_DIRECTORY, genesis=Author().genesis).close()
    site = SimpleNamespace(dsn="unused", nodes={"node1": SimpleNamespace(data_dir=tmp_path)})
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        journal = Journal(writer)
        await ending.dump_postgres(FaultContext(site, TickingObserver(), journal), 1)

    (breach,) = journal.breaches
    assert breach.startswith("cannot compare PostgreSQL with the chain: there is no block 1")


@pytest.mark.parametrize(
    "line",
    [
        Write(**COMMON, user="ada", id="1", content="ab", place=(6, 0)),
        Read(**COMMON, user="ada", limit=1, read_index=6, rows=()),
        Head(**COMMON, size=7, root="ab"),
        BlockRead(**COMMON, index=6, hash="ab"),
        Events(**COMMON, blocks=((5, "ab"), (6, "cd"))),
    ],
    ids=lambda line: type(line).__name__,
)
def test_chain_is_read_up_to_every_block_an_answer_names(tmp_path, line):
    """Otherwise a correct response after the last poll would be reported as a violation."""
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        journal = Journal(writer)
        journal.add(line)
        assert 6 == journal.highest_reported


@pytest.mark.parametrize(("waited", "had"), [(None, 4.0), (0, 4.0), (3_000_000_000, 1.0)])
@pytest.mark.asyncio
async def test_timeouts_exclude_time_spent_waiting_for_a_cpu(tmp_path, monkeypatch, waited, had):
    """If the system does not report time spent waiting for a CPU, all elapsed time counts."""
    monkeypatch.setattr(observer, "waited_of", lambda _: waited)
    monkeypatch.setattr(Journal, "now_us", 4_000_000)
    site = Site(SiteOptions(data_dir=tmp_path), report=lambda _: None)
    with HistoryWriter(tmp_path / "history.jsonl", HEADER) as writer:
        looking = Observer(site, Journal(writer))
        await looking.look()
        assert had == looking.effective_s
