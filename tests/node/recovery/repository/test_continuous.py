"""The schedule, status and alarm of continuous backups, with real runs and a virtual clock."""

import os
import shutil

import msgspec
import pytest

from bitnexus.node.config import NodeConfig
from bitnexus.node.protocol.outcomes import BackupStatus
from bitnexus.node.recovery.copies.backup_messages import Checked, Reached
from bitnexus.node.recovery.repository.repository import segment_name
from bitnexus.node.runtime.copies import continuous_backup
from bitnexus.node.runtime.copies.continuous_backup import IDLE_S, RETRY_S, ContinuousBackup
from tests.node.recovery.repository.stage import back_up, contents, try_backup

pytestmark = pytest.mark.asyncio


class Member:
    """A node's state for `ContinuousBackup`. Time 0 is half a second after the last block."""

    def __init__(self, node, member_chain, location, *, is_leader, **settings):
        self.is_leader, self.applied, self.now_s, self.step_s = is_leader, 10, 0, 0
        self.backup = ContinuousBackup(
            NodeConfig(
                data_dir=node, name="n2", http_port=0, backup_repository=str(location), **settings
            ),
            is_leader=lambda: self.is_leader,
            applied_index=lambda: self.applied,
            on_damage=pytest.fail,
            clock_s=lambda: self.now_s,
            wall_s=lambda: member_chain.tip.timestamp_us / 1e6 + 0.5 + self.now_s + self.step_s,
        )

    async def at(self, now_s):
        self.now_s = now_s
        await self.backup.step()
        return self.backup.status


async def test_the_leader_backs_up_at_each_interval_and_idleness_is_no_lag(
    s3, node_at, member_chain
):
    member = Member(node_at(30), member_chain, s3.location, is_leader=True)
    assert BackupStatus(10, 0, 0, 0, None) == await member.at(0)
    member.applied = 30
    await member.at(0)
    assert BackupStatus(10, 59, 20, 59, None) == await member.at(59)
    assert BackupStatus(30, 60, 0, 0, None) == await member.at(60)
    s3.requests.clear()
    assert BackupStatus(30, 3_000, 0, 0, None) == await member.at(3_000)
    assert (None, []) == (member.backup.alarm, s3.requests)
    await member.at(60 + IDLE_S)
    assert ["manifest.json"] == [path[-13:] for method, path in s3.requests if method == "PUT"]


async def test_a_follower_only_reads_and_writes_once_it_leads(node_at, member_chain, tmp_path):
    node, location = node_at(30), tmp_path / "repository"
    member = Member(node, member_chain, location, is_leader=False)
    assert (-1, False) == ((await member.at(0)).index, location.exists())
    back_up(node_at(5), location)
    assert BackupStatus(5, 240, 5, 240, None) == await member.at(240)
    assert None is member.backup.alarm
    await member.at(241)
    assert "BACKUP: a block has waited 241 s" in member.backup.alarm.text
    member.is_leader = True
    assert (10, None) == ((await member.at(242)).index, member.backup.alarm)


async def test_a_failure_raises_the_alarm_until_a_retry_succeeds(node_at, member_chain, tmp_path):
    mount = tmp_path / "mount"
    member = Member(node_at(30), member_chain, mount / "repository", is_leader=True)
    await member.at(0)
    assert f"failed ({mount}/repository: the parent directory does not" in member.backup.alarm.text
    assert 1 == member.backup.metrics["backup_failing"]
    mount.mkdir()
    assert (10, None) == ((await member.at(RETRY_S)).index, member.backup.alarm)
    assert 1 == member.backup.metrics["backup_errors_total"]


@pytest.mark.parametrize("by", ["node", "command"])
async def test_a_rotation_within_one_mount_starts_a_new_repository(
    node_at, member_chain, tmp_path, by
):
    node, location = node_at(30), tmp_path / "current"
    back_up(node, location)
    location.rename(tmp_path / "previous")
    if by == "command":
        assert 0 == try_backup(node, location).code
    else:
        member = Member(node, member_chain, location, is_leader=True)
        assert 10 == (await member.at(0)).index
        assert None is member.backup.alarm


@pytest.mark.parametrize("is_first_leader", [True, False])
async def test_an_empty_mount_point_gets_no_second_repository(
    node_at, member_chain, tmp_path, is_first_leader
):
    node, location = node_at(30), tmp_path / "mount"
    back_up(node_at(5), location)
    await Member(node, member_chain, location, is_leader=is_first_leader).at(0)
    shutil.rmtree(location)
    location.mkdir()
    (mount,) = node.glob("backup-check-*.mount")
    mount.write_text(f"{location} / nfs4")
    restarted = Member(node, member_chain, location, is_leader=True)
    await restarted.at(0)
    assert "had blocks, and is now empty. Mount its volume" in restarted.backup.alarm.text
    assert 30 == try_backup(node, location).code
    assert [] == list(location.iterdir())
    (progress,) = node.glob("backup-check-*.json")
    assert str(progress) in restarted.backup.alarm.text
    progress.unlink()
    assert 10 == (await restarted.at(RETRY_S)).index
    assert None is restarted.backup.alarm


@pytest.mark.parametrize("is_leader", [True, False])
async def test_a_missing_volume_raises_the_alarm_and_keeps_the_age(
    node_at, member_chain, tmp_path, is_leader
):
    mount = tmp_path / "mount"
    mount.mkdir()
    back_up(node_at(5), mount / "repository")
    member = Member(node_at(30), member_chain, mount / "repository", is_leader=False)
    await member.at(0)
    mount.rename(tmp_path / "unmounted")
    member.is_leader = is_leader
    await member.at(60)
    assert (
        "Mount or create it). The newest backed-up block, 5, is 60 s old"
        in member.backup.alarm.text
    )


async def test_a_run_that_hangs_is_killed(node_at, member_chain, tmp_path, monkeypatch):
    monkeypatch.setattr(continuous_backup, "STALL_S", 0.2)
    (tmp_path / "repository").mkdir()
    os.mkfifo(tmp_path / "repository" / "manifest.json")  # opening it blocks
    member = Member(node_at(30), member_chain, tmp_path / "repository", is_leader=True)
    assert "no progress for 0.2 s" in (await member.at(0)).last_error


@pytest.mark.parametrize("step_s", [-86_400, 86_400])
async def test_the_lag_ignores_block_times_and_the_wall_clock(
    node_at, member_chain, tmp_path, step_s
):
    member = Member(node_at(30), member_chain, tmp_path / "repository", is_leader=True)
    await member.at(0)
    member.is_leader, member.step_s = False, step_s
    for now_s, member.applied in ((10, 20), (40, 30)):
        await member.at(now_s)
    assert (49, None) == ((await member.at(59)).lag_s, member.backup.alarm)
    back_up(node_at(20), tmp_path / "repository")
    assert 20 == (await member.at(60)).lag_s


@pytest.mark.parametrize(
    ("is_leader", "applied", "lost"), [(True, 10, 6), (True, 30, 6), (True, 10, 8), (False, 10, 6)]
)
async def test_a_lost_segment_is_rewritten_within_an_hour_despite_a_weekly_interval(
    node_at, member_chain, tmp_path, is_leader, applied, lost
):
    location = tmp_path / "repository"
    for end in (5, 7, 10):
        back_up(node_at(end), location)
    member = Member(
        node_at(30), member_chain, location, is_leader=is_leader, backup_interval_s=604_800
    )
    await member.at(0)
    before, member.applied = contents(location), applied
    (location / segment_name(lost)).unlink()
    for now_s in (IDLE_S, IDLE_S + 1):
        await member.at(now_s)
    assert (before, None) == (contents(location), member.backup.alarm)


async def test_damage_raises_the_alarm_until_its_remedy_is_applied(node_at, member_chain, tmp_path):
    location = tmp_path / "repository"
    for end in (5, 7, 10):
        back_up(node_at(end), location)
    (location / segment_name(6)).write_bytes(b"damaged")
    node = node_at(30)
    for _restart in range(2):
        member = Member(node, member_chain, location, is_leader=True)
        await member.at(0)
        assert f"block 6: {segment_name(6)} cannot be decoded" in member.backup.alarm.text
        assert "Move that object out of the repository" in member.backup.alarm.text
    (location / segment_name(6)).rename(tmp_path / "kept")
    await member.at(RETRY_S)
    assert None is member.backup.alarm
    assert 2 == member.backup.metrics["backup_rewritten_blocks_total"]


async def test_a_check_that_is_behind_runs_often_and_raises_the_alarm_after_a_day(
    node_at, member_chain, tmp_path, monkeypatch
):
    def let_runs_report(check):
        lines = msgspec.json.Encoder().encode_lines([Reached(10, 0), check])
        (tmp_path / "behind.py").write_text(f"import os; os.write(1, {lines!r})")

    let_runs_report(Checked(0, 7, has_due_work=True))
    monkeypatch.setattr(continuous_backup, "_PROGRAM", "behind")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    member = Member(node_at(30), member_chain, tmp_path / "repository", is_leader=True)
    await member.at(0)
    await member.at(86_400)
    assert (7, None) == (member.backup.metrics["backup_unchecked_blocks"], member.backup.alarm)
    member.now_s += 1
    assert "behind for a day, and 7 blocks are unchecked" in member.backup.alarm.text
    let_runs_report(Checked(0, 0, has_due_work=False))
    await member.at(86_400 + RETRY_S)
    assert None is member.backup.alarm
