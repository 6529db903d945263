"""The soak test's verdict on planted series, and short runs with real processes."""

from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest

from bitnexus.node.runtime.copies.continuous_backup import _PROGRAM
from tools.bench import soak
from tools.bench.soak_verdict import REFERENCE, find_growth

LEAKED_MIB = 100 * 128 * 60 / 2**20
"""A minute's leak at 100 bytes per call."""


def cache_mib(minute, generation=13):
    """A node whose cache has two generations of 32 MiB."""
    return 100 + 32 * (minute >= generation) + 32 * (minute % generation) / generation


@pytest.mark.parametrize(
    ("column", "series", "grows"),
    [
        ("node1 MiB", cache_mib, False),
        ("node1 MiB", lambda minute: cache_mib(minute, generation=19), False),
        ("node1 MiB", lambda minute: cache_mib(minute) + minute * LEAKED_MIB, True),
        ("relay MiB", lambda minute: 40 + minute / 4, True),
        ("backup MiB", lambda minute: 40 - minute % 3, False),
        ("backup MiB", lambda minute: 40 + minute * LEAKED_MIB, True),
        ("backup MiB", lambda _minute: 0, True),
        ("VmPTE KiB", lambda minute: 1000 + 8 * minute + 900 * (minute == 50), False),
        ("VmPTE KiB", lambda minute: 1000 + 26 * minute, True),
        ("node1 fds", lambda minute: 90 if minute == 50 else 60, False),
        ("node1 fds", lambda minute: 60 + minute // 6, True),
        ("pay p99", lambda minute: 900 if minute > 55 else 30, False),
        ("pay p99", lambda minute: 5 * minute, True),
        ("report p50", lambda minute: 20 + minute, True),
        ("end min", lambda minute: minute, False),
    ],
)
def test_growth_is_distinguished_from_a_filling_cache_and_from_spikes(column, series, grows):
    findings = find_growth([{column: series(minute), REFERENCE: 1} for minute in range(60)])
    assert [one.partition(" did not")[0] for one in findings] == [column] * grows


@pytest.mark.parametrize(
    ("column", "value", "task", "grows"),
    [
        ("report p99", 400, 1.0, True),
        ("report p99", 400, 1.5, False),
        ("report p99", 200, 0.5, False),
        ("node1 MiB", 300, 1.5, True),
    ],
)
def test_only_a_latency_may_follow_the_speed_of_the_processor(column, value, task, grows):
    rows = [{column: 200, REFERENCE: 1}] * 40 + [{column: value, REFERENCE: task}] * 20
    assert grows == bool(find_growth(rows))


@pytest.mark.asyncio
async def test_every_alarm_is_a_finding_except_the_disk_forecast():
    alarms, copy = ["DISKFILLS: in 19 h", "NOSPACE: full"], Mock(index=1)
    view = Mock(node="node1", alarms=alarms, applied_index=1, backup=copy, checkpoint=copy)
    run = soak._Soak(None, [Mock(cluster=AsyncMock(return_value=view))], soak._Receiver(), 0)
    await run._lags()
    assert {"node1 raised NOSPACE: full"} == run._alarms


@pytest.mark.asyncio
async def test_backup_memory_is_the_peak_of_one_backup_process(monkeypatch):
    samples = {1: iter([900] * 3), 2: iter([30, 45, 0]), 3: iter([40, 40, 40])}
    monkeypatch.setattr(soak, "runs_module", lambda pid, name: pid > 1 and name in _PROGRAM)
    monkeypatch.setattr(soak, "own_memory_mib", lambda pids: sum(next(samples[p]) for p in pids))
    monkeypatch.setattr(soak, "time", Mock(monotonic=count().__next__))
    run = soak._Soak(Mock(all_processes=lambda: [1, 2, 3]), [], soak._Receiver(), 0)
    assert 45 == await run._watch_backups(seconds=4)


def test_a_running_backup_does_not_add_to_the_descriptors_of_the_children(monkeypatch):
    programs = {2: "bitnexus.node.index.process", 3: _PROGRAM}
    monkeypatch.setattr(soak, "runs_module", lambda pid, name: name in programs[pid])
    monkeypatch.setattr(soak, "_descriptors", lambda _pid: 11)
    stage = Mock(urls=["node1"], processes=lambda _name: [1, 2, 3])
    run = soak._Soak(stage, [], soak._Receiver(), 4)
    assert 11 == run._resources()["child fds"]


@pytest.mark.thorough
@pytest.mark.postgres
@pytest.mark.timeout(600)
@pytest.mark.parametrize("loses_webhook", [False, True])
def test_a_short_run_passes_unless_a_webhook_is_lost(loses_webhook, monkeypatch, tmp_path, capsys):
    receiver = soak._Receiver()
    receiver.received -= loses_webhook
    monkeypatch.setattr(soak, "_Receiver", lambda: receiver)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    code = soak.main(["--minutes", "0.1"])
    output = capsys.readouterr().out
    assert code == loses_webhook, output
    assert "Verified the nodes" in output
    assert ("delivered 3308 of 3309 webhooks" in output) == loses_webhook
