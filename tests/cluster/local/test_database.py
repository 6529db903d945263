"""Supervision of the embedded PostgreSQL, tested with a scripted server."""

import asyncio
import signal
from pathlib import Path

import pytest

from bitnexus.cluster.local import postgres
from bitnexus.cluster.local.postgres import PostgresError, SupervisedPostgres
from bitnexus.cluster.local.process import Backoff
from tests.support.waiting import spin_until

DEADLINE_S = 10.0


class ScriptedServer:
    """A fake `EmbeddedPostgres` that exits or fails to start on demand."""

    last = None

    def __init__(self, data_dir, *, report):
        ScriptedServer.last = self
        self.data_dir = data_dir
        self.report = report
        self.starts = 0
        self.failures = 0
        self.gate = None
        self.pid = None
        self._ended = asyncio.Event()
        self._status = 0

    async def start(self):
        if self.failures:
            self.failures -= 1
            raise PostgresError("no room")
        self.starts += 1
        if self.gate is not None:
            await self.gate.wait()
        self.pid = 4_000_000 + self.starts
        self._ended.clear()
        return "host=here"

    async def wait(self):
        await self._ended.wait()
        return self._status

    async def stop(self):
        self.end(0)

    def end(self, status):
        self._status = status
        self.pid = None
        self._ended.set()


class Stage:
    """A supervised database on a scripted server, with the supervisor's reports."""

    def __init__(self, *, restart=True, backoff=None):
        self.reports = []
        self.kept = SupervisedPostgres(
            Path("/data"),
            restart=restart,
            backoff=backoff or Backoff(first_s=0.01, limit_s=0.02),
            report=self.reports.append,
        )
        self.server = ScriptedServer.last


@pytest.fixture(autouse=True)
def _scripted(monkeypatch):
    monkeypatch.setattr(postgres, "EmbeddedPostgres", ScriptedServer)


@pytest.mark.asyncio
async def test_a_server_that_ends_is_started_again():
    stage = Stage()
    assert await stage.kept.start() == "host=here"
    stage.server.end(-signal.SIGKILL)
    await spin_until(lambda: stage.server.starts == 2)
    assert (stage.kept.dsn, stage.kept.pid) == ("host=here", stage.server.pid)
    assert stage.reports == ["PostgreSQL was killed by SIGKILL: restarting in 0.01 s"]
    await stage.kept.stop()
    assert stage.kept.pid is None


@pytest.mark.asyncio
async def test_a_server_that_cannot_start_is_tried_again():
    """Each failed start is reported."""
    stage = Stage()
    await stage.kept.start()
    stage.server.failures = 2
    stage.server.end(1)
    await spin_until(lambda: stage.server.starts == 2)
    assert stage.reports.count("PostgreSQL failed to restart: no room") == 2
    await stage.kept.stop()


@pytest.mark.asyncio
async def test_without_restart_it_is_left_dead():
    stage = Stage(restart=False)
    await stage.kept.start()
    stage.server.end(1)
    await spin_until(lambda: bool(stage.reports))
    assert stage.reports == ["PostgreSQL exited with code 1: not restarting (--no-restart)"]
    await stage.kept.stop()
    assert stage.server.starts == 1


@pytest.mark.asyncio
async def test_a_stop_during_the_backoff_ends_it():
    """Nothing is started after a stop."""
    stage = Stage(backoff=Backoff(first_s=1_000.0, limit_s=1_000.0))
    await stage.kept.start()
    stage.server.end(1)
    await spin_until(lambda: bool(stage.reports))
    async with asyncio.timeout(DEADLINE_S):
        await stage.kept.stop()
    assert stage.server.starts == 1


@pytest.mark.asyncio
async def test_a_stop_during_a_start_waits_for_it_and_ends_it():
    """A server that finishes starting during shutdown is stopped too."""
    stage = Stage()
    await stage.kept.start()
    stage.server.gate = asyncio.Event()
    stage.server.end(1)
    await spin_until(lambda: stage.server.starts == 2)
    stopping = asyncio.create_task(stage.kept.stop())
    await asyncio.sleep(0)
    stage.server.gate.set()
    async with asyncio.timeout(DEADLINE_S):
        await stopping
    assert (stage.server.starts, stage.kept.pid) == (2, None)


@pytest.mark.asyncio
async def test_the_first_start_fails_loudly():
    stage = Stage()
    stage.server.failures = 1
    with pytest.raises(PostgresError, match="no room"):
        await stage.kept.start()
    await stage.kept.stop()


@pytest.mark.asyncio
async def test_a_forced_end_does_not_wait(monkeypatch):
    """It requests an immediate shutdown and does not restart the server."""
    sent = []
    stage = Stage()
    await stage.kept.start()
    pid = stage.kept.pid

    def kill(target, number):
        sent.append((target, number))
        stage.server.end(-number)

    monkeypatch.setattr("bitnexus.cluster.local.postgres.os.kill", kill)
    stage.kept.kill_now()
    stage.kept.kill_now()
    await stage.kept.stop()
    assert sent == [(pid, signal.SIGQUIT)]
    assert (stage.server.starts, stage.reports) == (1, [])
