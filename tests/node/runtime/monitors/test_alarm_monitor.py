"""Slowly developing problems raise an early alarm with a remedy, tested in virtual time."""

import os
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import msgspec
import pytest
from structlog.testing import capture_logs

from bitnexus.cluster.new import authority
from bitnexus.cluster.new.authority import NODE_DAYS, Authority
from bitnexus.node.runtime.monitors.alarm_monitor import (
    HOUR_S,
    LAG_S,
    NEVER,
    OUTAGE_ALARM_S,
    SAMPLE_S,
    CheckpointLagMonitor,
    DiskFillForecast,
)
from bitnexus.node.runtime.monitors.certificate_alarm import DAY_S, CertificateMonitor
from bitnexus.node.runtime.monitors.clock_alarm import CHAIN_AHEAD_S, chain_ahead_s, chain_alarm
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders
from tests.support.waiting import spin_until


def test_certificate_alarm_is_raised_30_and_7_days_before_expiry(tmp_path):
    file = tmp_path / "tls.pem"
    file.write_text(Authority.create("test").certify("node1", "127.0.0.1"))
    watch = CertificateMonitor(file)
    end_s = (datetime.now(UTC) + timedelta(days=NODE_DAYS)).timestamp()
    found = []
    with capture_logs() as lines:
        for days in (31, 29, 28, 6, -1):
            watch.check(end_s - days * DAY_S)
            found.append(watch.alarm(end_s - days * DAY_S))
    assert watch.ends_s == pytest.approx(end_s, abs=60)
    assert found[0] is None
    assert [True] * 2 == ["expires in" in str(alarm) for alarm in (found[1], found[3])]
    assert "has expired" in str(found[4])
    assert ["certificate_ends"] * 3 == [line["event"] for line in lines]


@pytest.mark.parametrize(("days", "left"), [(1, "4.8 hours"), (30, "6 days"), (90, "18 days")])
def test_short_lived_certificate_raises_the_alarm_only_after_a_missed_renewal(
    tmp_path, monkeypatch, days, left
):
    monkeypatch.setattr(authority, "NODE_DAYS", days)
    monkeypatch.setattr(authority, "_CLOCK_SKEW", timedelta())
    file = tmp_path / "tls.pem"
    file.write_text(Authority.create("test").certify("node1", "127.0.0.1"))
    watch = CertificateMonitor(file)
    with capture_logs() as lines:
        watch.check(datetime.now(UTC).timestamp())
    fresh, renewing, late = (watch.alarm(watch.ends_s - days * DAY_S / n) for n in (1, 3, 5))
    assert ([], None, None) == (lines, fresh, renewing)
    assert f"expires in {left}." in late.text


def test_a_renewed_certificate_ends_the_alarm(tmp_path):
    file, new = tmp_path / "tls.pem", tmp_path / "new.pem"
    signer = Authority.create("test")
    file.write_text(signer.certify("node1", "127.0.0.1"))
    watch = CertificateMonitor(file)
    watch.check(0)
    file.write_text("no certificate")
    watch.check(0)
    assert (0, None) == (watch.ends_s, watch.alarm(10.0**10))
    new.write_text(signer.certify("node1", "127.0.0.1"))
    os.replace(new, file)  # noqa: PTH105 - as a renewal does it
    watch.check(0)
    assert watch.ends_s > 0


def test_chain_ahead_of_the_clock_raises_an_alarm():
    raft = SimpleNamespace(log=SimpleNamespace(last_tip=None))
    raft.log.last_tip = SimpleNamespace(timestamp_us=1_000_000_000)
    assert (0, None) == (chain_ahead_s(raft, 1_000), chain_alarm(raft, 1_001 - CHAIN_AHEAD_S))
    assert 400 == chain_ahead_s(raft, 600)
    assert "is 400 s ahead" in str(chain_alarm(raft, 600))


class CheckpointerStatus:
    """The status fields of a checkpointer."""

    alarm = last_error = None
    checkpointed_index = 10
    lag = 0


def test_lagging_or_unreachable_postgres_raises_an_alarm():
    copy = CheckpointerStatus()
    watch = CheckpointLagMonitor(copy)
    for now_s in range(0, LAG_S + 20, 10):
        copy.checkpointed_index += 5  # copying works, but new blocks arrive just as fast
        copy.lag = 20
        watch.check(now_s)
    assert watch.lag_s <= 40
    assert watch.alarm is None
    for now_s in range(LAG_S + 20, 2 * LAG_S + 80, 10):
        copy.lag += 5  # copying has stalled
        watch.check(now_s)
    assert watch.lag_s >= LAG_S
    assert "11 min behind" in str(watch.alarm)
    copy.last_error = "connection refused"
    watch.check(5_000)
    watch.check(5_000 + OUTAGE_ALARM_S)
    assert "has been failing for 10 s (connection refused)" in str(watch.alarm)
    copy.checkpointed_index += copy.lag
    copy.last_error, copy.lag = None, 0
    assert "failing" not in str(watch.alarm)
    watch.check(6_000)
    assert (0, None) == (watch.lag_s, watch.alarm)


def test_disk_that_fills_within_three_days_raises_an_alarm():
    gib = 1 << 30
    pace = DiskFillForecast()
    pace.check(0, 100 * gib)
    pace.check(SAMPLE_S, 10 * gib)
    assert (NEVER, None) == (pace.hours_left, pace.alarm)  # ten minutes are too few for a rate
    pace = DiskFillForecast()
    for hour in range(11):
        pace.check(hour * HOUR_S, (100 - hour) * gib)
    assert (90, None) == (pace.hours_left, pace.alarm)
    for hour in range(11, 31):
        pace.check(hour * HOUR_S, (100 - hour) * gib)
    assert "will be full in 70 h" in str(pace.alarm)
    pace.check(31 * HOUR_S, 200 * gib)
    assert (NEVER, None) == (pace.hours_left, pace.alarm)


@pytest.mark.asyncio
async def test_running_node_reports_its_certificate_expiry(tmp_path, monkeypatch):
    """Other members see the alarm, and the expiry is also a metric."""
    monkeypatch.setattr(authority, "NODE_DAYS", 6)
    monkeypatch.setattr(authority, "_CLOCK_SKEW", timedelta(days=24))
    (config,) = cluster_folders(tmp_path, 1)
    file = config.data_dir / "tls.pem"
    file.write_text(Authority.create("test").certify("node1", "127.0.0.1"))
    async with Node(msgspec.structs.replace(config, tls_certificate=file)) as node:
        await spin_until(lambda: any("expires in 6 days" in alarm for alarm in node.alarms))
        assert node.metrics["certificate_ends_s"] > 0
        (member,) = node.status().members
        assert member.health.alarms == node.alarms
