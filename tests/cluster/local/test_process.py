"""A supervised process: restarts with backoff, permanent exits, stops, logs and file limits."""

import asyncio
import resource
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress

import pytest

from bitnexus.cluster.local.process import (
    AMPLE_OPEN_FILES,
    Backoff,
    ProcessState,
    Program,
    SupervisedProcess,
    describe_exit,
    last_lines,
    raise_file_limit,
    rotate_log,
    wait_for_event,
)
from tests.support.waiting import spin_until, until

_WAIT = "print('up', flush=True); signal.pause()"
SLEEP = f"import signal; {_WAIT}"
STUBBORN = f"import signal; signal.signal(15, signal.SIG_IGN); {_WAIT}"
GRACEFUL = f"import os, signal; signal.signal(15, lambda *_: os._exit(7)); {_WAIT}"
DEADLINE_S = 10.0


def quick_backoff():
    """A back-off that tests need not wait for."""
    return Backoff(first_s=0.01, limit_s=0.02)


class Fixture:
    """A supervised one-line Python program and the supervisor's reports."""

    def __init__(self, folder, source, **program):
        self.reports = []
        self.ends = []
        self.log = folder / "log"
        command = (sys.executable, "-I", "-S", "-c", source)
        self.process = SupervisedProcess(
            Program(name="node1", command=command, log=self.log, **program),
            report=self.reports.append,
            backoff=quick_backoff(),
            on_end=self.ends.append,
        )

    async def until_up(self, times=1):
        """Wait until the program has logged "up" `times` times."""
        await until(lambda: last_lines(self.log, 9).count("up") >= times)


@asynccontextmanager
async def supervised(folder, source, **program):
    """A started process that is stopped in the end."""
    fixture = Fixture(folder, source, **program)
    await fixture.process.start()
    try:
        yield fixture
    finally:
        await fixture.process.stop(deadline_s=DEADLINE_S)


def test_backoff_doubles_up_to_its_limit():
    backoff = Backoff(first_s=0.2, limit_s=1.0, healthy_s=60.0)
    delays = [backoff.delay_after(uptime_s=1.0) for _ in range(5)]
    assert delays == [0.2, 0.4, 0.8, 1.0, 1.0]


def test_a_minute_of_health_resets_the_backoff():
    """A run of `healthy_s` or more starts from the first delay again."""
    backoff = Backoff(first_s=0.2, limit_s=10.0, healthy_s=60.0)
    uptimes = [1.0, 1.0, 59.9, 60.0, 1.0]
    assert [backoff.delay_after(uptime_s=s) for s in uptimes] == [0.2, 0.4, 0.8, 0.2, 0.4]


@pytest.mark.asyncio
async def test_a_killed_process_comes_back(tmp_path):
    """The supervisor reports the cause and the log's path in one line."""
    async with supervised(tmp_path, SLEEP) as fixture:
        await fixture.until_up()
        first = fixture.process.pid
        await fixture.process.kill()
        await fixture.until_up(times=2)
        assert fixture.process.state is ProcessState.RUNNING
        assert fixture.process.starts == 2
        assert fixture.process.pid != first
        log = tmp_path / "log"
        assert fixture.reports == [
            f"node1 was killed by SIGKILL: restarting in 0.01 s (log: {log})"
        ]


@pytest.mark.asyncio
async def test_a_process_that_keeps_dying_waits_longer(tmp_path):
    async with supervised(tmp_path, "raise SystemExit(1)") as fixture:
        await until(lambda: len(fixture.reports) >= 3)
        delays = [line.split(" in ")[1].split(" s ")[0] for line in fixture.reports[:3]]
        assert delays == ["0.01", "0.02", "0.02"]


@pytest.mark.asyncio
async def test_no_restart_leaves_it_dead_until_it_is_started(tmp_path):
    async with supervised(tmp_path, SLEEP, restart=False) as fixture:
        await fixture.until_up()
        await fixture.process.kill()
        assert fixture.process.state is ProcessState.DEAD
        assert fixture.process.exit_code == -signal.SIGKILL
        assert fixture.reports == [
            f"node1 was killed by SIGKILL: not restarting (--no-restart) (log: {tmp_path / 'log'})"
        ]
        await fixture.process.start()
        await fixture.until_up(times=2)
        assert fixture.process.state is ProcessState.RUNNING


@pytest.mark.asyncio
async def test_a_permanent_exit_code_is_not_tried_again(tmp_path):
    source = "raise SystemExit(3)"
    async with supervised(tmp_path, source, permanent_codes={3}) as fixture:
        await fixture.process.wait_dead()
        assert (fixture.process.state, fixture.process.starts) == (ProcessState.DEAD, 1)
        expected = "node1 exited with code 3: a restart would fail in the same way"
        assert fixture.reports == [f"{expected} (log: {tmp_path / 'log'})"]


@pytest.mark.asyncio
async def test_a_stop_is_graceful_and_final(tmp_path):
    """A process that exits on SIGTERM is neither reported nor restarted."""
    async with supervised(tmp_path, GRACEFUL) as fixture:
        await fixture.until_up()
        await fixture.process.stop(deadline_s=DEADLINE_S)
        assert (fixture.process.exit_code, fixture.process.starts) == (7, 1)
        assert (fixture.process.state, fixture.process.pid) == (ProcessState.STOPPED, None)
        assert fixture.reports == []


@pytest.mark.asyncio
async def test_process_that_ignores_the_stop_is_killed_at_the_deadline(tmp_path):
    async with supervised(tmp_path, STUBBORN) as fixture:
        await fixture.until_up()
        await fixture.process.stop(deadline_s=0.01)
        assert fixture.process.exit_code == -signal.SIGKILL
        assert fixture.reports == ["node1 did not stop within 0.01 s: killing it"]


@pytest.mark.asyncio
async def test_kill_now_ends_a_pending_stop(tmp_path):
    async with supervised(tmp_path, STUBBORN) as fixture:
        await fixture.until_up()
        stopping = asyncio.create_task(fixture.process.stop(deadline_s=1_000.0))
        await asyncio.sleep(0)
        fixture.process.kill_now()
        async with asyncio.timeout(DEADLINE_S):
            await stopping
        assert fixture.process.exit_code == -signal.SIGKILL


@pytest.mark.asyncio
async def test_two_concurrent_stops_both_return(tmp_path):
    async with supervised(tmp_path, GRACEFUL) as fixture:
        await fixture.until_up()
        await asyncio.gather(*(fixture.process.stop(deadline_s=DEADLINE_S) for _ in range(2)))
        assert (ProcessState.STOPPED, 7) == (fixture.process.state, fixture.process.exit_code)


@pytest.mark.asyncio
async def test_a_signal_does_not_take_the_exit_code_from_asyncio(tmp_path, monkeypatch):
    """`Popen.poll` reaps a child that has just exited, and asyncio then reports the code 255."""
    async with supervised(tmp_path, GRACEFUL) as fixture:
        await fixture.until_up()
        polled = []
        monkeypatch.setattr(subprocess.Popen, "poll", lambda child: polled.append(child.pid))
        await fixture.process.stop(deadline_s=DEADLINE_S)
        assert [] == polled
        assert 7 == fixture.process.exit_code


@pytest.mark.asyncio
async def test_a_stop_during_the_backoff_ends_it(tmp_path):
    fixture = Fixture(tmp_path, "raise SystemExit(1)")
    fixture.process._backoff = Backoff(first_s=1_000.0, limit_s=1_000.0)
    await fixture.process.start()
    await spin_until(lambda: fixture.process.state is ProcessState.WAITING)
    async with asyncio.timeout(DEADLINE_S):
        await fixture.process.stop(deadline_s=DEADLINE_S)
    assert (fixture.process.starts, fixture.process.state) == (1, ProcessState.STOPPED)


@pytest.mark.asyncio
async def test_a_start_that_fails_is_tried_again(tmp_path):
    """The process restarts as soon as its log can be opened again."""
    async with supervised(tmp_path, SLEEP) as fixture:
        await fixture.until_up()
        fixture.log.unlink()
        fixture.log.mkdir()
        await fixture.process.kill()
        await until(lambda: any("could not be started" in r for r in fixture.reports))
        fixture.log.rmdir()
        await spin_until(lambda: fixture.process.state is ProcessState.RUNNING)
        assert "node1 could not be started: Is a directory" in fixture.reports[1]


@pytest.mark.asyncio
async def test_a_process_leads_a_session_of_its_own(tmp_path):
    """The terminal's Ctrl-C does not reach it, and standard input is empty."""
    source = "import os, sys; print(os.getsid(0) == os.getpid(), sys.stdin.read() == '')"
    async with supervised(tmp_path, source, restart=False) as fixture:
        await fixture.process.wait_dead()
        assert last_lines(fixture.log, 2) == ("True True",)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (0, "exited with code 0"),
        (11, "exited with code 11"),
        (-9, "was killed by SIGKILL"),
        (-77, "was killed by signal 77"),
    ],
)
def test_an_exit_status_is_described(code, expected):
    assert describe_exit(code) == expected


def test_logs_rotate_and_the_oldest_is_dropped(tmp_path):
    log = tmp_path / "log"
    for run in range(1, 8):
        log.write_text(f"run {run}\n")
        rotate_log(log)
    assert not log.exists()
    kept = [(tmp_path / f"log.{n}").read_text() for n in range(1, 6)]
    assert kept == [f"run {run}\n" for run in (7, 6, 5, 4, 3)]
    assert not (tmp_path / "log.6").exists()


def test_an_empty_or_small_log_stays(tmp_path):
    log = tmp_path / "log"
    rotate_log(log)
    log.touch()
    rotate_log(log)
    log.write_text("12345")
    rotate_log(log, only_above_bytes=5)
    assert [file.name for file in tmp_path.iterdir()] == ["log"]


def test_the_last_lines_of_a_log(tmp_path):
    """Line ends are stripped, invalid bytes are replaced, and a missing log has no lines."""
    log = tmp_path / "log"
    assert last_lines(log, 3) == ()
    log.write_bytes(b"one\ntwo\n\xff\nfour")
    assert last_lines(log, 3) == ("two", "\ufffd", "four")


@pytest.mark.parametrize(
    ("limits", "needed", "raised"),
    [
        ((1_024, 1 << 30), 0, AMPLE_OPEN_FILES),
        ((1_024, 1 << 30), AMPLE_OPEN_FILES + 1, AMPLE_OPEN_FILES + 1),
        ((1_024, 4_096), 0, 4_096),
        ((1 << 20, 1 << 20), 0, 1 << 20),
    ],
)
def test_the_soft_limit_is_raised(monkeypatch, limits, needed, raised):
    """The soft limit rises to the default or the need, up to the unchanged hard limit."""
    found = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: found.append(pair))
    raise_file_limit(needed)

    assert [(raised, limits[1])] == found


@pytest.mark.asyncio
async def test_cancellation_that_coincides_with_the_event_is_not_lost():
    event = asyncio.Event()
    waiting = asyncio.create_task(wait_for_event(event, 60))
    await spin_until(lambda: event._waiters)
    event.set()
    waiting.cancel()
    await asyncio.wait({waiting})
    assert waiting.cancelled()


@pytest.mark.asyncio
async def test_wait_for_an_event_times_out_in_the_cleanup_of_a_cancelled_task():
    async def clean_up():
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return await wait_for_event(asyncio.Event(), 0)

    assert not await asyncio.create_task(clean_up())


@pytest.mark.parametrize(("source", "ends"), [(SLEEP, []), (STUBBORN, []), (GRACEFUL, [7])])
@pytest.mark.asyncio
async def test_only_a_failure_during_a_stop_is_an_unexpected_exit(tmp_path, source, ends):
    async with supervised(tmp_path, source) as fixture:
        await fixture.until_up()
        await fixture.process.stop(deadline_s=0 if source == STUBBORN else DEADLINE_S)
    assert ends == fixture.ends
