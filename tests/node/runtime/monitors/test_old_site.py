"""The old site writes to a copy after a recovery. Only a node that has not paid yet may halt."""

import asyncio
import shutil
import tomllib
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from bitnexus.consensus.block import Sealer
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.peers.history_probe import request_text
from bitnexus.node.proofs.cosignatures import VerifierKey
from bitnexus.node.proofs.witness.client import WitnessClient
from bitnexus.node.protocol.outcomes import RefusedError
from bitnexus.node.runtime.monitors import history_watch, rollback_monitor
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.files.recovery_marker import MARKER_FILE, save_marker
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders
from tests.node.runtime.monitors.test_rollback import (
    CopyEndingWith,
    copy,
    dead_store,
    quick_polls_and_patient_reads,
    write_session,
)
from tests.node.runtime.test_lost_files import codes, record
from tests.node.test_access_alarm import until
from tests.storage.builders import make_key

__all__ = ["copy", "dead_store", "quick_polls_and_patient_reads"]

pytestmark = pytest.mark.asyncio
WITNESS = {"witnesses": (f"{VerifierKey('w', bytes(32))} http://127.0.0.1",)}


class Sites:
    """An old single node, and a new node that is recovered from a backup with the same key."""

    def __init__(self, base):
        (self.old,) = cluster_folders(base, 1)
        self.new, self.backup = replace(self.old, data_dir=base / "new"), base / "backup"
        self.repository = {"backup_repository": str(base / "repository"), "backup_interval_s": 1}

    async def restore(self, *options):
        await write_session([self.old])
        (self.old.data_dir / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
        command("backup", "--data-dir", self.old.data_dir, "--repository", self.backup)
        self.new.data_dir.mkdir(mode=0o700)
        for name in "identity.key", "genesis.json", "node.toml":
            shutil.copy(self.old.data_dir / name, self.new.data_dir)
        self.recover("--yes", "--from-backup", self.backup, *options)

    def recover(self, *options):
        return command("node", "recover", "--unsafe", "--data-dir", self.new.data_dir, *options)

    def evidence_from(self, node):
        """Return the evidence that the old site receives when it polls a node."""
        identity = load_identity(self.old.identity_file)
        signed = identity.signing_key.sign(request_text(node.cluster_id).encode())
        return node._parts.history.history(identity.public_key, signed.signature).changes

    @property
    def published(self):
        return list(Path(self.repository["backup_repository"]).glob("recoveries/*.json"))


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
        assert [] == codes(node)


async def test_the_advice_ends_the_halt_and_keeps_the_old_sites_write(sites, tmp_path):
    await sites.restore()
    receipt = await write_session([sites.old], **sites.repository)
    (sites.new.data_dir / MARKER_FILE).write_bytes(b"\xff")  # damage accepts no loss
    async with Node(replace(sites.new, **sites.repository)) as node:
        setting = tomllib.loads(node.obstacle.partition(" add ")[2].partition(" to ")[0])
        assert {"ignored_recoveries": [node._parts.history.incarnations[-1].hex()]} == setting
    with (sites.new.data_dir / "node.toml").open("a") as file:
        file.write('backup_repository = "../repository"\n')
    assert "recover with --from-backup" in sites.recover("--json").document["refusal"]
    sites.new.chain_dir.rename(tmp_path / "aside")
    sites.recover("--yes", "--from-backup", tmp_path / "repository")
    async with Node(replace(sites.new, **sites.repository)) as node:
        await record(node)
        assert (receipt.block_hash, []) == ((await node.block(receipt.index)).hash, codes(node))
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
        save_marker(sites.new.data_dir, 1, copy)
    elif case == "has paid":
        await write_session([sites.new])
    async with Node(replace(sites.new, **copy)) as node:
        assert "SPLITBRAIN" in codes(node)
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
        assert "SPLITBRAIN" in codes(node)
        await record(node)


async def test_a_running_node_ignores_forged_blocks_and_continues_after_its_first_write(sites):
    await sites.restore()
    async with Node(sites.new) as node:
        parts, key = node._parts, load_identity(sites.old.identity_file).signing_key
        tip = parts.chain.tip(parts.raft.log.roster.latest_index - 1)

        async def find(key, parent):
            sealer = Sealer(key, node.cluster_id, Random(1))
            block = sealer.seal(parent, term=tip.term, transactions=(), wall_us=0)
            await parts.rollbacks._compare(CopyEndingWith(block))
            return codes(node)

        assert [] == await find(make_key(9), tip)
        assert [] == await find(key, replace(tip, hash=bytes(32)))
        await parts.rollbacks._compare(CopyEndingWith(await node.block(tip.index)))
        await record(node)
        assert ["SPLITBRAIN"] == await find(key, tip)


@pytest.mark.postgres
async def test_a_hanging_repository_stops_neither_the_database_nor_the_witness(
    sites, dead_store, database, heads, monkeypatch
):
    dead_store[0].listen()
    rollback_monitor.READ_S["backup_repository"] = 0.01
    monkeypatch.setattr(history_watch, "FIRST_BACKUP_S", 0.01)
    await sites.restore()
    async with Node(
        replace(sites.new, **dead_store[1] | {"postgres_dsn": database}, **WITNESS)
    ) as node:
        index = (await record(node)).index
        await until(lambda: heads and node.metrics["checkpointed_index"] >= index)


@pytest.mark.parametrize("code", ["SUPERSEDED", "ROLLEDBACK"])
async def test_a_node_that_halts_at_its_start_submits_no_head(sites, heads, code):
    await sites.restore()
    first, second = (sites.new, sites.old) if code == "SUPERSEDED" else (sites.old, sites.new)
    async with Node(replace(first, **sites.repository)) as node:
        index = (await record(node)).index
        await until(lambda: node.metrics["backup_index"] >= index)
        await until(lambda: first is sites.old or sites.published)
    async with Node(replace(second, **sites.repository, **WITNESS)) as node:
        async with asyncio.TaskGroup() as tasks:
            node.witnessing.start_round(tasks)
        assert (True, []) == (code in codes(node), heads)
