"""`node adopt`: its refusals, its interruptions, and the audit and the vote of the new node."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from uuid import UUID

import pytest
from msgspec.structs import replace

from bitnexus import Node
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.new.node import Introduction, NewNode, init_node
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.changes import ChangeError, Membership
from bitnexus.consensus.membership.members import genesis_of
from bitnexus.node.config import load_config
from bitnexus.node.index.range_audit import audit_range
from bitnexus.node.index.stored import open_index, read_secret
from bitnexus.node.keys.identity import IdentityError, load_identity, unused_text
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.recovery.bootstrap import Invitation, load_bootstrap, open_chain
from bitnexus.node.runtime.disk.deferred_audit import DeferredAudit
from bitnexus.node.system.files.damaged_blocks import save_damaged
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.pending_audit import load_pending, save_pending
from bitnexus.node.system.files.saved_alarms import save_alarm
from bitnexus.storage.chain.salvage import Salvage
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import IndexUnusableError
from bitnexus.storage.index import store
from bitnexus.storage.index.inherited import load_inheritance
from tests.cluster.offline.bank_chains import chain_with, false_decline, pay
from tests.node.archive_stage import bytes_of, chain_of, make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.real_nodes import free_ports
from tests.node.recovery.disk_faults.journal_trials import journaling
from tests.programs import require_program
from tests.storage.bank import Bank


class Stage:
    """A donor with `blocks`, a new node, and a cluster that is served from memory."""

    def __init__(self, path, node, url):
        self.path, self.node, self.url = path, node, url
        self.old, self.new = path / "old", path / "new"

    def create(self, blocks, unindexed=2):
        self.blocks = self.node.blocks = blocks
        self.node.cluster_id = self.node.incarnation = blocks[0].hash
        for directory in (self.old, self.new):
            shutil.rmtree(directory, ignore_errors=True)
        make_folder(self.old, blocks, committed=len(blocks) - 1 - unindexed, number=7)
        (self.old / "node.toml").write_text('name = "node-1"\nhttp_port = 0\n')
        open_chain(load_config(self.old), blocks[0]).close()
        index_blocks(self.old, blocks[: len(blocks) - unindexed])
        self.create_new(blocks[0])

    def create_new(self, first):
        shutil.rmtree(self.new, ignore_errors=True)
        peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        cluster = Introduction(
            genesis_of(first), Invitation(first.hash, 0, genesis_of(first).members)
        )
        new = NewNode(data_dir=self.new, name="new", peer=peer, http=http)
        self.member = init_node(new, cluster)

    def adopt(self, *options):
        places = "--data-dir", self.new, "--from", self.old, "--node", self.url
        return run("node", "adopt", *places, *options)

    def audit(self):
        wanted = range(1, len(self.blocks))
        return audit_range(self.new / "chain", self.new / "index", read_secret(self.new), wanted)

    def files(self):
        found = (one for one in self.path.rglob("*") if one.is_file() and one.stem != "lock")
        return {one: one.read_bytes() for one in found}


def index_blocks(directory, blocks):
    with closing(open_index(directory, cluster_id=blocks[0].hash, readonly=False)) as index:
        index.apply(blocks[index.applied_index + 1 :])


@pytest.fixture
def stage(tmp_path):
    with serving(node := FakeNode()) as (url,):
        node.select = FakeNode().select  # the fake cannot list a chain with decisions
        stage = Stage(tmp_path, node, url)
        stage.create(chain_with()[0])
        yield stage


def test_new_key_gets_the_chain_and_the_index_and_audits_both(stage):
    for name in ("index/accounts.snapshot", "disk-ids"):
        (stage.old / name).touch()
    last = stage.blocks[-1]
    expected = {"through": last.index, "hash": last.hash.hex(), "has_index": True, "saved": 0}
    assert expected == stage.adopt("--json").document
    assert bytes_of(stage.blocks) == chain_of(stage.new)
    assert range(1, last.index + 1) == load_pending(stage.new, last.index)
    for name in ("old/identity.key", "new/index/accounts.snapshot", "new/disk-ids"):
        assert not (stage.path / name).exists()
    index_blocks(stage.new, stage.blocks)
    assert last.index + 1 == stage.audit().next_index


def test_every_tool_has_the_last_payment_of_a_killed_node(stage):
    blocks = stage.blocks
    stage.create(blocks[:-2], unindexed=0)
    stage.node.blocks = blocks
    with journaling(0), closing(open_chain(load_config(stage.old), blocks[0])) as chain:
        for block in blocks[-2:]:
            state = replace(chain.hard_state, commit_index=block.index)
            chain.save(hard_state=state, truncate_from=None, blocks=[block])
        assert chain.last_save_syncs == 1, "only the journal has the last block"
    last, source = blocks[-1], ("--data-dir", stage.old)

    run("backup", *source, "--output", stage.path / "backup")
    assert bytes_of(blocks) == chain_of(stage.path / "backup")
    run("export", *source, "--what", "blocks", "--output", stage.path / "export")
    assert last.hash.hex() in (stage.path / "export").read_text()
    assert last.hash.hex() in str(run("verify", *source, "--json").document)
    shutil.copytree(stage.old / "chain", stage.path / "salvaged/chain")
    Salvage(stage.path / "salvaged/chain", blocks[0]).rebuild(map_bytes=1 << 20, reserve_bytes=0)
    assert bytes_of(blocks) == chain_of(stage.path / "salvaged")
    assert last.index == stage.adopt("--json").document["through"]
    assert bytes_of(blocks) == chain_of(stage.new)


@pytest.mark.parametrize("is_replica", [False, True])
def test_output_promises_no_vote_to_a_read_replica(stage, is_replica):
    stage.node.membership = Membership(genesis_of(stage.blocks[0]).members)
    with (stage.new / "node.toml").open("a") as config:
        config.write(f"read_replica = {json.dumps(is_replica)}\n")
    expected = "it can be promoted" if is_replica else "it votes"
    assert f"{expected} after its deferred verification" in stage.adopt().stdout


def flip(file, content):
    raw = file.read_bytes()
    assert content in raw
    file.write_bytes(raw.replace(content, bytes([content[0] ^ 1]) + content[1:]))


def torn_copy(stage):
    shutil.rmtree(stage.old / "chain")
    make_folder(stage.path / "earlier", stage.blocks[:5], committed=4, number=7)
    (stage.path / "earlier/chain").rename(stage.old / "chain")


def linked_chain(stage):
    (stage.old / "chain").symlink_to((stage.old / "chain").rename(stage.path / "live"))


def id_in(block):
    return transaction_id(block.transactions[0])


def other_branch(stage):
    """Return a chain that forks from the donor's chain, and is at least as long."""
    bank = Bank(genesis=stage.blocks[0])
    bank.trade()
    bank.seal()
    while len(bank.chain) < len(stage.blocks):
        pay(bank)
    return bank.chain


def index_of_other_branch(stage):
    shutil.rmtree(stage.old / "index")
    index_blocks(stage.old, other_branch(stage)[: len(stage.blocks)])


def donors_own_key(stage):
    key = load_identity(Path(shutil.copy(stage.old / "identity.key", stage.new)))
    (stage.new / "identity.key.unused").write_bytes(unused_text(key.public_key))
    (stage.new / "member.json").unlink()


def list_member(stage, *, is_learner):
    learners = frozenset([stage.member.public_key] * is_learner)
    stage.node.membership = Membership((stage.node.member, stage.member), learners)


REFUSALS = {
    "the cluster lacks the blocks": (9, lambda s: setattr(s.node, "blocks", other_branch(s))),
    "rebuilt: its block": (11, index_of_other_branch),
    "identity.key.unused is stale": (16, lambda s: list_member(s, is_learner=False)),
    "has already used the key": (16, donors_own_key),
    "never started": (16, lambda s: (s.new / "identity.key.unused").unlink()),
    "already has a chain": (16, lambda s: shutil.copytree(s.old / "chain", s.new / "chain")),
    "has no chain": (16, lambda s: shutil.rmtree(s.old / "chain")),
    "reported CORRUPT": (16, lambda s: save_alarm(s.old, AlarmCode.CORRUPT.alarm("two blocks"))),
    "as damaged": (16, lambda s: (s.old / "chain.suspect").touch()),
    "is linked": (16, linked_chain),
    "real copy": (16, lambda s: os.link(s.old / "index/data.mdb", s.path / "live")),
    "cluster": (9, lambda s: s.create_new(FakeNode().blocks[0])),
    "runs incarnation": (9, lambda s: setattr(s.node, "incarnation", bytes(32))),
    "1 transaction": (9, lambda s: setattr(s.node, "blocks", s.blocks[:-1])),
    "is not in the chain": (11, torn_copy),
    "block": (11, lambda s: flip(s.old / "chain/data.mdb", id_in(s.blocks[-9]))),
    "index of": (11, lambda s: flip(s.old / "index/data.mdb", id_in(s.blocks[-9]))),
    "old/chain": (11, lambda s: os.truncate(s.old / "chain/data.mdb", 20_000)),
    "old/index": (11, lambda s: os.truncate(s.old / "index/data.mdb", 20_000)),
    "identity.key": (3, lambda s: (s.old / "identity.key").unlink()),
    "no majority": (15, lambda s: setattr(s.node, "leader", None)),
}


@pytest.mark.parametrize("words", REFUSALS)
def test_refusal_changes_nothing(stage, words):
    code, prepare = REFUSALS[words]
    prepare(stage)
    before = stage.files()
    refused = stage.adopt("--timeout", 2 if words == "no majority" else 60)
    assert (code, True) == (refused.code, words in refused.stderr), refused.stderr
    assert before == stage.files()


def test_learner_that_was_added_before_its_first_start_can_adopt(stage):
    list_member(stage, is_learner=True)
    assert 0 == stage.adopt().code


@pytest.mark.parametrize("mount", ["old", pytest.param("old/index", marks=pytest.mark.thorough)])
def test_another_mount_of_the_same_file_system_is_refused(stage, mount):
    require_program("unshare")
    script = 'mount --bind "$0" "$0" && exec "$@"'
    mounted = "unshare", "--map-root-user", "--mount", "sh", "-c", script, stage.path / mount
    if subprocess.call([*mounted, "true"]):
        pytest.skip("needs user namespaces")
    before = stage.files()
    places = "--data-dir", stage.new, "--from", stage.old, "--node", stage.url
    adopt = sys.executable, "-m", "bitnexus.cluster.cli.app", "node", "adopt", *places
    refused = subprocess.run([*mounted, *adopt], capture_output=True, text=True, check=False)
    assert (16, True) == (refused.returncode, "different mounts" in refused.stderr)
    assert before == stage.files()


def test_old_block_that_the_donor_reported_as_damaged_is_checked(stage, monkeypatch):
    monkeypatch.setattr("bitnexus.cluster.offline.adoption.CHECKED_BLOCKS", 1)
    flip(stage.old / "chain/data.mdb", id_in(stage.blocks[-9]))
    save_damaged(stage.old, [stage.blocks[-9].index])
    assert ExitCode.CORRUPT == stage.adopt().code


def test_directory_of_a_running_node_is_refused(stage):
    with DirectoryLock(stage.old / "lock"):
        assert ExitCode.FOLDER_IN_USE == stage.adopt().code


def test_key_outside_the_snapshot_is_kept(stage):
    key = (stage.old / "identity.key").rename(stage.path / "live.key")
    with (stage.old / "node.toml").open("a") as file:
        file.write(f'identity_file = "{key}"\n')
    assert "live.key was kept" in stage.adopt().stderr
    assert key.exists()


def test_tail_is_never_saved_over_a_file_or_into_the_source(stage):
    stage.node.blocks = stage.blocks[:-1]
    before = stage.files()
    assert ExitCode.USAGE == stage.adopt("--save-tail", stage.old / "tail").code
    assert ExitCode.ALREADY_THERE == stage.adopt("--save-tail", stage.new / "node.toml").code
    assert ExitCode.FOLDER_UNWRITABLE == stage.adopt("--save-tail", stage.path / "no/tail").code
    assert before == stage.files()


def interrupt_at(patch, step):
    """Raise KeyboardInterrupt before the write with that number."""
    calls = count()

    def interrupting(write):
        def call(*arguments, **options):
            if next(calls) == step:
                raise KeyboardInterrupt
            return write(*arguments, **options)

        return call

    for owner, names in ((Path, "rename replace unlink"), (ChainStore, "save set_owner")):
        for name in names.split():
            patch.setattr(owner, name, interrupting(getattr(owner, name)))


@pytest.mark.parametrize(("lacking", "has_index"), [(1, True), (5, False)])
def test_adoption_resumes_after_an_interruption_at_any_step(stage, lacking, has_index):
    """The cluster lacks an uncommitted block, or even blocks that the donor has indexed."""
    blocks, kept = stage.blocks, stage.blocks[:-lacking]
    for step in count():
        stage.create(blocks)
        stage.node.blocks, tail = kept, stage.path / f"tail-{step}"
        with pytest.MonkeyPatch.context() as patch:
            interrupt_at(patch, step)
            code = stage.adopt("--save-tail", tail).code
        with suppress(LostChainError, IdentityError):
            open_chain(load_config(stage.old), blocks[0]).close()
            assert bytes_of(blocks) == chain_of(stage.old), "the donor starts only if it is whole"
        assert has_index == stage.adopt("--save-tail", tail, "--json").document["has_index"]
        assert (bytes_of(kept), has_index) == (chain_of(stage.new), (stage.new / "index").exists())
        assert range(1, len(kept)) == load_pending(stage.new, len(blocks))
        assert not (stage.old / "identity.key").exists()
        saved = [UUID(json.loads(line)["id"]).bytes for line in tail.read_text().splitlines()]
        assert list(map(id_in, blocks[-lacking:])) == saved
        if code == 0:
            break
    assert step > 7


def test_audit_finds_an_id_that_the_adopted_index_lacks(stage, monkeypatch):
    def with_wrong_id(blocks, records_of=store.records_of):
        records = records_of(blocks)
        records.id_records[0, -9] ^= 1
        return records

    with monkeypatch.context() as patch:
        patch.setattr(store, "records_of", with_wrong_id)
        stage.create(stage.blocks, unindexed=0)
    monkeypatch.setattr("bitnexus.cluster.offline.adoption.CHECKED_BLOCKS", 1)
    assert 0 == stage.adopt().code
    assert "missing or wrong" in stage.audit().index_damage


def test_audit_blames_the_chain_only_after_it_has_rebuilt_the_index(stage):
    stage.create(chain_with(false_decline)[0], unindexed=0)
    stage.adopt()
    assert "decision" in stage.audit().index_damage
    store.remove_index(stage.new / "index")
    index_blocks(stage.new, stage.blocks)
    assert "decision" in stage.audit().violation


def test_damaged_record_makes_the_index_unusable(stage):
    stage.adopt()
    (record,) = stage.new.glob("index/inherited-*")
    record.write_text(record.read_text()[::-1])
    with pytest.raises(IndexUnusableError):
        index_blocks(stage.new, stage.blocks)


@pytest.mark.parametrize("is_audited", [False, True])
def test_second_adoption_keeps_the_unaudited_donors(stage, is_audited):
    donors = stage.member.public_key, load_bootstrap(load_config(stage.old)).identity.public_key
    stage.adopt()
    open_chain(load_config(stage.new), stage.blocks[0]).close()
    if is_audited:
        save_pending(stage.new, range(0))
    stage.old, stage.new = stage.new, stage.path / "third"
    stage.create_new(stage.blocks[0])
    stage.adopt()
    index_blocks(stage.new, stage.blocks)
    found = load_inheritance(stage.new / "index", read_secret(stage.new)).donors
    assert (donors[:1] if is_audited else donors) == found


def test_copy_of_a_running_voter_votes_only_after_its_audit(stage, monkeypatch):
    donor_dir = shutil.copytree(stage.old, stage.path / "running")
    stage.adopt()
    may_audit, audit = asyncio.Event(), DeferredAudit.run

    async def delayed(*arguments):
        await may_audit.wait()
        await audit(*arguments)

    async def scenario():
        async with Node(load_config(donor_dir)) as donor, Node(load_config(stage.new)) as heir:
            await donor.read_barrier(timeout_s=60)
            admin, key = donor.administration, stage.member.public_key
            added = await admin.add(stage.member, timeout_s=60)
            await heir.wait_applied(added.index, timeout_s=60)
            while any(one.health.version is None for one in donor.status().members):
                await heir.read_barrier(timeout_s=60)
            with pytest.raises(ChangeError, match="new and node-1 have copies of one index"):
                await admin.promote("new", timeout_s=60)
            assert key in admin.membership.learners
            waiting = [one.member for one in donor.status().members if one.health.unaudited_index]
            assert [stage.member] == waiting
            may_audit.set()
            await heir.wait_applied(added.index + 1, timeout_s=120)
            assert key in admin.membership.voters

    monkeypatch.setattr(DeferredAudit, "run", delayed)
    asyncio.run(scenario())
