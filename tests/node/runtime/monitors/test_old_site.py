"""The old site returns after a recovery. Only a pending node may halt, and it stops no old node."""

import asyncio
import errno
import json
import re
import shutil
import socket
import time
import tomllib
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from unittest.mock import ANY, Mock

import pytest
from msgspec.structs import replace

from bitnexus.consensus.block import Sealer
from bitnexus.consensus.membership.changes import ChangeError
from bitnexus.consensus.membership.members import Member
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.member import expiries
from bitnexus.node.member.expiries import ExpirySchedule
from bitnexus.node.peers.history_probe import request_text
from bitnexus.node.proofs.cosignatures import VerifierKey
from bitnexus.node.proofs.witness.client import WitnessClient
from bitnexus.node.protocol.outcomes import RefusedError
from bitnexus.node.runtime import history_guard
from bitnexus.node.runtime.monitors import history_watch
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.files.recovery_marker import MARKER_FILE, Marker, save_marker
from tests.node.cli_stage import run
from tests.node.probes import alarm_codes, record
from tests.node.real_nodes import cluster_folders, free_ports
from tests.node.runtime.monitors.copies import (
    CopyEndingWith,
    copy,
    dead_store,
    quick_polls_and_patient_reads,
    write_session,
)
from tests.slow_database import slow_database
from tests.storage.builders import make_key
from tests.support.http_servers import http_api
from tests.support.waiting import until

__all__ = ["copy", "dead_store", "quick_polls_and_patient_reads"]

pytestmark = pytest.mark.asyncio
WITNESS = {"witnesses": (f"{VerifierKey('w', bytes(32))} http://127.0.0.1",)}


class Sites:
    """An old single node, and a new node that is recovered from a backup with the same key."""

    def __init__(self, base):
        (self.old,) = cluster_folders(base, 1)
        peer, self.port = free_ports(2)
        self.new = replace(self.old, data_dir=base / "new", peer_bind=f"127.0.0.1:{peer}")
        self.backup, key = base / "backup", bytes(make_key(2).verify_key)
        self.other = Member("other", key, "127.0.0.1:1", f"127.0.0.1:{self.port}")
        self.repository = {"backup_repository": str(base / "repository"), "backup_interval_s": 1}

    async def restore(self, *options):
        await write_session([self.old])
        self.restore_as_is(*options)

    def restore_as_is(self, *options):
        (self.old.data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
        command("backup", "--data-dir", self.old.data_dir, "--repository", self.backup)
        self.new.data_dir.mkdir(mode=0o700)
        for name in "identity.key", "genesis.json", "node.toml":
            shutil.copy(self.old.data_dir / name, self.new.data_dir)
        self.recover("--yes", "--from-backup", self.backup, *options)

    async def restore_without_other_member(self, *options):
        async with Node(self.old) as node:
            await record(node)
            await node.administration.add(self.other, timeout_s=120)
        await self.restore(*options)

    @asynccontextmanager
    async def at_other_address(self, config):
        async with Node(config) as node:
            await until(lambda: node.ready)
            async with http_api(node, self.port):
                yield node

    def recover(self, *options):
        return command("node", "recover", "--unsafe", "--data-dir", self.new.data_dir, *options)

    def evidence_from(self, node):
        """Return the evidence that the old site receives when it polls a node."""
        identity = load_identity(self.old.identity_file)
        signed = identity.signing_key.sign(request_text(node.cluster_id).encode())
        return node._parts.histories.history.history(identity.public_key, signed.signature).changes

    @property
    def published(self):
        return list(Path(self.repository["backup_repository"]).glob("recoveries/*.json"))


def confirm(config):
    return command("node", "confirm", "--unsafe", "--json", "--data-dir", config.data_dir).document


def command(*arguments):
    result = run(*arguments)
    assert 0 == result.code, result
    return result


@pytest.fixture
def heads(monkeypatch):
    """The submissions to `WITNESS`, which are recorded instead of sent."""
    bodies = []

    async def add_checkpoint(_client, body):
        bodies.append(body)
        return 503, ""

    monkeypatch.setattr(WitnessClient, "add_checkpoint", add_checkpoint)
    return bodies


@pytest.fixture
def sites(tmp_path, monkeypatch):
    monkeypatch.setattr(history_watch, "FIRST_BACKUP_S", 120)
    return Sites(tmp_path)


@pytest.mark.postgres
async def test_halted_recovery_leaves_the_old_site_and_its_other_copy_alone(sites, copy, database):
    both = {**sites.repository, "postgres_dsn": database}
    await sites.restore()
    await write_session([sites.old], **copy)
    for _ in range(2):
        async with Node(replace(sites.new, **both)) as node:
            with pytest.raises(
                RefusedError, match=f"ROLLEDBACK: the recovery .* {next(iter(copy))}"
            ):
                await record(node)
            assert [] == sites.evidence_from(node)
    async with Node(replace(sites.old, **both)) as node:
        index, ends = (await record(node)).index, ("backup_index", "checkpointed_index")
        await until(lambda: node.alarms or all(node.metrics[end] >= index for end in ends))
        assert [] == alarm_codes(node)


async def test_the_advice_ends_the_halt_and_keeps_the_old_sites_write(sites, tmp_path):
    await sites.restore()
    receipt = await write_session([sites.old], **sites.repository)
    (sites.new.data_dir / MARKER_FILE).write_bytes(b"\xff")  # damage accepts no loss
    async with Node(replace(sites.new, **sites.repository)) as node:
        setting = tomllib.loads(node.obstacle.partition(" add ")[2].partition(" to ")[0])
        assert {
            "ignored_recoveries": [node._parts.histories.history.incarnations[-1].hex()]
        } == setting
    with (sites.new.data_dir / "node.toml").open("a") as file:
        file.write('backup_repository = "../repository"\n')
    assert "recover with --from-backup" in sites.recover("--json").document["refusal"]
    sites.new.chain_dir.rename(tmp_path / "aside")
    sites.recover("--yes", "--from-backup", tmp_path / "repository")
    async with Node(replace(sites.new, **sites.repository)) as node:
        await record(node)
        assert (receipt.block_hash, []) == (
            (await node.block(receipt.index)).hash,
            alarm_codes(node),
        )
        await until(lambda: sites.published)
        assert (1, 1) == (node.metrics["voters"], node.metrics["forced_recoveries"])


@pytest.mark.parametrize(
    ("copy", "case"),
    [
        ("repository", "recovered by 0.6"),
        ("repository", "--ignore-repository"),
        pytest.param("postgres", "--ignore-postgres", marks=pytest.mark.postgres),
        pytest.param("postgres", "has paid", marks=pytest.mark.postgres),
        pytest.param("repository", "--until=1", marks=pytest.mark.thorough),
        pytest.param("repository", "marker of another recovery", marks=pytest.mark.thorough),
    ],
    indirect=["copy"],
)
async def test_a_site_that_may_be_the_only_one_never_halts(sites, copy, case):
    await sites.restore(*[case] * case.startswith("--"))
    await write_session([sites.old], **copy)
    if case == "recovered by 0.6":
        (sites.new.data_dir / MARKER_FILE).unlink()
    elif case == "marker of another recovery":
        save_marker(sites.new.data_dir, Marker(1, tuple(copy)))
    elif case == "has paid":
        await write_session([sites.new])
    async with Node(replace(sites.new, **copy)) as node:
        assert "SPLITBRAIN" in alarm_codes(node)
        await record(node)
        assert sites.evidence_from(node)


async def test_a_second_recovery_does_not_halt_for_the_site_that_the_first_replaced(
    sites, tmp_path
):
    await sites.restore()
    receipt = await write_session([sites.new])
    command("backup", "--data-dir", sites.new.data_dir, "--repository", sites.backup)
    sites.new.chain_dir.rename(tmp_path / "lost")
    sites.recover("--yes", "--from-backup", sites.backup)
    await write_session([sites.old], **sites.repository)
    async with Node(replace(sites.new, **sites.repository)) as node:
        assert receipt.block_hash == (await node.block(receipt.index)).hash
        assert "SPLITBRAIN" in alarm_codes(node)
        await record(node)


async def test_a_running_node_ignores_forged_blocks_and_continues_after_its_first_write(sites):
    await sites.restore()
    async with Node(sites.new) as node:
        parts, key = node._parts, load_identity(sites.old.identity_file).signing_key
        tip = parts.stores.chain.tip(parts.core.raft.log.roster.latest_index - 1)

        async def find(key, parent):
            sealer = Sealer(key, node.cluster_id, Random(1))
            block = sealer.seal(parent, term=tip.term, transactions=(), wall_us=0)
            await CopyEndingWith(block).show_to(node)
            return alarm_codes(node)

        assert [] == await find(make_key(9), tip)
        assert [] == await find(key, replace(tip, hash=bytes(32)))
        await CopyEndingWith(await node.block(tip.index)).show_to(node)
        await record(node)
        assert ["SPLITBRAIN"] == await find(key, tip)


@pytest.mark.postgres
async def test_after_the_command_a_hanging_repository_stops_neither_database_nor_witness(
    sites, dead_store, database, heads, monkeypatch
):
    dead_store[0].listen()
    history_guard.READ_S["backup_repository"] = 0.01
    monkeypatch.setattr(history_watch, "FIRST_BACKUP_S", 0.01)
    history_guard.READ_S["old_members"] = 0.01
    await sites.restore()
    async with Node(
        replace(sites.new, **dead_store[1] | {"postgres_dsn": database}, **WITNESS)
    ) as node:
        assert "PENDING" in alarm_codes(node)
        assert {"changed": True} == confirm(sites.new)
        index = (await record(node)).index
        await until(lambda: heads and node.metrics["checkpointed_index"] >= index)


@pytest.mark.parametrize("code", ["SUPERSEDED", "ROLLEDBACK"])
async def test_a_node_that_halts_at_its_start_submits_no_head(sites, heads, code):
    await sites.restore()
    first, second = (sites.new, sites.old) if code == "SUPERSEDED" else (sites.old, sites.new)
    if first is sites.new:
        confirm(first)  # its repository is empty
    async with Node(replace(first, **sites.repository)) as node:
        index = (await record(node)).index
        await until(lambda: node.metrics["backup_index"] >= index)
        await until(lambda: first is sites.old or sites.published)
    async with Node(replace(second, **sites.repository, **WITNESS)) as node:
        async with asyncio.TaskGroup() as tasks:
            node.witnessing.start_round(tasks)
        assert (True, []) == (code in alarm_codes(node), heads)


async def test_a_ready_old_site_halts_the_node_until_the_alarm_is_deleted(sites):
    await sites.restore_without_other_member()
    async with sites.at_other_address(sites.old):
        for _ in range(2):
            async with Node(sites.new) as node:
                with pytest.raises(RefusedError, match=f"ROLLEDBACK: .* at {sites.other.http}"):
                    await record(node)
                assert [] == sites.evidence_from(node)
                file = node.obstacle.partition(" delete ")[2].split()[0]
        (sites.new.data_dir / file).unlink()
        async with Node(sites.new) as node:
            assert sites.evidence_from(node)
            await record(node)


async def test_an_old_site_that_returns_after_the_start_halts_a_pending_node(sites):
    await sites.restore_without_other_member()
    async with Node(replace(sites.new, **sites.repository)) as node:
        assert "PENDING" in alarm_codes(node)
        async with sites.at_other_address(sites.old) as old:
            await until(lambda: "ROLLEDBACK" in alarm_codes(node))
            assert [] == sites.evidence_from(node)
            await record(old)


@pytest.mark.parametrize(
    "case",
    [
        "not ready",
        "--although-they-answer",
        pytest.param("--replace-production", marks=pytest.mark.thorough),
    ],
)
async def test_an_unready_or_accepted_old_member_delays_nothing(sites, case):
    await sites.restore_without_other_member(*[case] * case.startswith("--"))
    async with sites.at_other_address(sites.old) as old:
        old._parts.core.has_caught_up = case != "not ready"
        async with Node(sites.new) as node:
            assert sites.evidence_from(node)
            await record(node)


@pytest.mark.thorough
async def test_an_old_member_that_never_responds_does_not_keep_the_node_pending(sites, monkeypatch):
    await sites.restore_without_other_member()
    history_guard.READ_S["old_members"] = 0.01
    monkeypatch.setattr(history_watch, "_SOCKET_TIMEOUT_S", 1_000)
    with socket.create_server(("127.0.0.1", sites.port)):
        async with Node(sites.new) as node:
            assert sites.evidence_from(node)


@pytest.mark.postgres
async def test_no_evidence_is_released_before_a_slow_copy_halts_the_node(
    sites, database, heads, monkeypatch
):
    await sites.restore()
    await write_session([sites.old], postgres_dsn=database)
    history_guard.READ_S["postgres_dsn"] = 0.01
    history_guard.READ_S["old_members"] = 0.01
    with slow_database(database) as (dsn, responding):
        async with Node(replace(sites.new, postgres_dsn=dsn, **WITNESS)) as node:
            assert "PENDING" in alarm_codes(node)
            async with asyncio.TaskGroup() as tasks:
                node.witnessing.start_round(tasks)
            assert ([], []) == (sites.evidence_from(node), heads)
            responding.set()
            await until(lambda: "ROLLEDBACK" in alarm_codes(node))


@pytest.mark.postgres
async def test_an_empty_repository_keeps_the_node_pending_and_comparing(sites, database):
    await sites.restore()
    async with Node(replace(sites.new, postgres_dsn=database, **sites.repository)) as node:
        with pytest.raises(RefusedError, match=r"PENDING: .* backup_repository, which is empty"):
            await node.record_transaction(user_id="ada", kind="note", payload=1, timeout_s=0.1)
        assert [] == sites.evidence_from(node)
        await write_session([sites.old], postgres_dsn=database)
        await until(lambda: "ROLLEDBACK" in alarm_codes(node))
    assert [] == list(sites.backup.parent.glob("repository/*"))


async def test_an_idle_node_takes_over_once_its_repository_is_mounted(sites):
    await sites.restore()
    async with Node(replace(sites.new, **sites.repository)) as node:
        assert [] == sites.evidence_from(node)
        sites.backup.rename(sites.repository["backup_repository"])
        await until(lambda: sites.published)


async def test_an_active_node_never_halts_for_the_old_site_even_before_it_pays(sites):
    await sites.restore()
    async with Node(sites.new) as node:
        assert sites.evidence_from(node)
    marker = json.loads((sites.new.data_dir / MARKER_FILE).read_text())
    assert [] == marker["copies"], "version 0.7 would halt for these copies after a downgrade"
    await write_session([sites.old], **sites.repository)
    async with Node(replace(sites.new, **sites.repository)) as node:
        assert "SPLITBRAIN" in alarm_codes(node)
        await record(node)


async def test_a_node_that_cannot_save_its_marker_pays_but_publishes_nothing(sites):
    await sites.restore()
    (obstacle := sites.new.data_dir / f"{MARKER_FILE}.new").mkdir()
    async with Node(sites.new) as node:
        await record(node)
        assert [] == sites.evidence_from(node)
        assert any(re.match(f"PENDING: .* cannot save .*{MARKER_FILE}", one) for one in node.alarms)
    async with Node(replace(sites.new, **sites.repository)) as node:
        await record(node)  # a transaction has ended the checks, as in earlier releases
        obstacle.rmdir()
        await until(lambda: sites.evidence_from(node))


async def test_a_node_with_an_unsynced_marker_neither_halts_nor_publishes(sites, monkeypatch):
    def fail_after_rename(*arguments):
        save_marker(*arguments)
        raise OSError(errno.EIO, "cannot sync the directory")

    await sites.restore()
    sites.backup.rename(sites.repository["backup_repository"])
    monkeypatch.setattr(history_guard, "save_marker", fail_after_rename)
    async with Node(replace(sites.new, **sites.repository)) as node:
        await write_session([sites.old], **sites.repository)
        await until(lambda: {"ROLLEDBACK", "SPLITBRAIN"} & set(alarm_codes(node)))
        assert (None, []) == (node.obstacle, sites.evidence_from(node))
    async with Node(sites.new) as node:
        assert sites.evidence_from(node)
        await record(node)


async def test_a_halt_logs_that_its_override_cannot_be_saved(sites, monkeypatch):
    await sites.restore_without_other_member()
    (sites.new.data_dir / f"{MARKER_FILE}.new").mkdir()
    monkeypatch.setattr(history_guard, "_log", log := Mock())
    async with sites.at_other_address(sites.old), Node(sites.new) as node:
        assert "ROLLEDBACK" in alarm_codes(node)
    log.error.assert_called_once_with("confirmation_not_saved", error=ANY)


async def test_the_initial_recovery_key_is_registered_only_by_an_active_node(sites):
    async with Node(sites.old) as node:
        await node.administration.upgrade(to=2, timeout_s=120)
    await sites.restore()
    await write_session([sites.old], **sites.repository)
    config = replace(sites.new, initial_recovery_key=bytes(make_key(7).verify_key).hex())
    async with Node(replace(config, **sites.repository)) as node:
        assert "ROLLEDBACK" in alarm_codes(node)
    (config.data_dir / "alarms/ROLLEDBACK").unlink()
    async with Node(config) as node:
        await until(lambda: node._parts.core.raft.log.roster.recovery_key)


async def test_a_node_stays_pending_through_a_restart_until_the_operator_confirms_it(sites):
    await sites.restore()
    for _ in range(2):
        async with Node(config := replace(sites.new, **sites.repository)) as node:
            assert ["PENDING"] == alarm_codes(node)
            assert [] == sites.evidence_from(node)
    assert 2 == run("node", "confirm", "--data-dir", config.data_dir).code
    assert [{"changed": True}, {"changed": False}] == [confirm(config), confirm(config)]
    async with Node(config):
        await until(lambda: sites.published)


async def test_an_expiry_in_a_copy_halts_a_rollback_but_no_takeover(sites, copy, tmp_path):
    sites.old = replace(sites.old, initial_chain_format=2)
    with pytest.MonkeyPatch.context() as patch:
        async with Node(sites.old) as node:
            patch.setattr(
                type(node._parts.core.replica.books.expiries), "due_us", lambda _: 1 << 62
            )
            for name in ("bank", "shop"):
                await node.open_account(name, currency="EUR", floor=None)
            hold = await node.transfer("bank", "shop", "1", "EUR", hold_s=1)
    snapshot = shutil.copytree(sites.old.data_dir, tmp_path / "snapshot")
    sites.restore_as_is()
    metric = "checkpointed_index" if "postgres_dsn" in copy else "backup_index"
    async with Node(replace(sites.old, **copy)) as node:
        await until(lambda: node.metrics[metric] >= hold.index + 2)  # an election and the expiry
    async with Node(replace(sites.old, data_dir=snapshot, **copy)) as node:
        assert "ROLLEDBACK" in alarm_codes(node)
    async with Node(replace(sites.new, **copy)) as node:
        await until(lambda: node.obstacle or "postgres_dsn" in copy or sites.published)
        await record(node)
        assert "SPLITBRAIN" not in alarm_codes(node)


async def restore_with_overdue_holds(sites, count):
    """Recover a chain in which `count` overdue holds reserve all of Ada's money."""
    sites.old = replace(sites.old, initial_chain_format=4)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ExpirySchedule, "due_us", lambda _: 1 << 62)
        async with Node(sites.old) as node:
            await node.open_account("bank", currency="EUR", floor=None)
            await node.open_account("ada", currency="EUR")
            await node.transfer("bank", "ada", str(count), "EUR")
            for _ in range(count):
                await node.transfer("ada", "bank", "1", "EUR", hold_s=1)
            overdue_s = time.time() + 1
            await until(lambda: time.time() > overdue_s)
    sites.restore_as_is()


async def wait_pending_with_due_holds(node):
    schedule = node._parts.core.replica.books.expiries
    await until(lambda: "PENDING" in alarm_codes(node) and schedule._due_holds())


async def test_an_overdue_hold_does_not_end_the_pending_state(sites, tmp_path):
    await restore_with_overdue_holds(sites, 1)
    volume = tmp_path / "volume"
    await write_session([sites.old], backup_repository=str(volume), backup_interval_s=1)
    async with Node(replace(sites.new, **sites.repository)) as node:
        await wait_pending_with_due_holds(node)
        volume.rename(sites.repository["backup_repository"])
        await until(lambda: "PENDING" not in alarm_codes(node))
        assert ("ROLLEDBACK" in alarm_codes(node), "SPLITBRAIN" in alarm_codes(node)) == (
            True,
            False,
        )


@pytest.mark.parametrize(("holds", "is_compared"), [(25, False), (25, True)])
async def test_the_first_payment_can_spend_the_money_of_all_overdue_holds(
    sites, monkeypatch, holds, is_compared
):
    monkeypatch.setattr(expiries, "EXPIRIES_PER_BLOCK", 2)
    await restore_with_overdue_holds(sites, holds)
    async with Node(replace(sites.new, **sites.repository)) as node:
        await wait_pending_with_due_holds(node)
        monkeypatch.setattr(expiries, "TIME_PER_WORK", 1 << 30)  # no slice follows a pause
        if is_compared:
            sites.backup.rename(sites.repository["backup_repository"])
        else:
            confirm(sites.new)
        await node.transfer("ada", "bank", str(holds), "EUR")
        assert "PENDING" not in alarm_codes(node)
        await until(lambda: sites.published)


async def test_overdue_holds_expire_once_the_node_has_compared_its_copy(sites):
    await restore_with_overdue_holds(sites, 1)
    async with Node(replace(sites.new, **sites.repository)) as node:
        await wait_pending_with_due_holds(node)
        index = node.metrics["applied_index"]
        sites.backup.rename(sites.repository["backup_repository"])
        await until(lambda: node.metrics["applied_index"] > index)


async def test_the_status_of_a_pending_node_shows_the_unreachable_database(sites):
    await sites.restore()
    dsn = f"host=127.0.0.1 port={sites.port} user=ledger dbname=ledger"
    async with Node(replace(sites.new, postgres_dsn=dsn)) as node:
        status = node.status()
        assert "Connection refused" in status.checkpoint.last_error
        assert "down" == status.verdict.state
        assert any(
            re.match("PENDING: .* postgres_dsn, which is unreadable", one) for one in node.alarms
        )


async def test_a_ready_node_of_another_cluster_is_not_the_old_site(sites, tmp_path):
    await sites.restore_without_other_member()
    (tmp_path / "other").mkdir()
    (stranger,) = cluster_folders(tmp_path / "other", 1)
    async with sites.at_other_address(stranger), Node(sites.new) as node:
        assert await node._parts.histories.history.find_old_site() is None
        await record(node)


async def test_no_member_is_added_or_moved_to_the_address_of_a_drill(sites, monkeypatch):
    monkeypatch.setattr(history_watch, "NEW_ADDRESS_S", 120)
    await sites.restore()
    async with Node(sites.old) as production:
        await record(production)
        calls, refusal = production.administration, f"responds at {sites.other.http}"
        async with sites.at_other_address(sites.new):
            with pytest.raises(ChangeError, match=refusal):
                await calls.add(sites.other, timeout_s=120)
            with pytest.raises(ChangeError, match=refusal):
                await calls.move("node1", peer=None, http=sites.other.http, timeout_s=120)
        monkeypatch.setattr(history_watch, "NEW_ADDRESS_S", 0.01)
        with socket.create_server(("127.0.0.1", sites.port)):  # a silent address is accepted
            await calls.add(sites.other, timeout_s=120)
