"""The gate and `join` on real directories, with a stand-in for the ledger and the API server.

The rule: a key never starts from a volume that lacks any of its earlier runs.
"""

import asyncio
import json
import os
import random
import shutil
import uuid
from contextlib import suppress

import pytest

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes import founding, gate, joining
from bitnexus.cluster.kubernetes.messages import Claim, Join, MakeGenesis
from bitnexus.cluster.kubernetes.pod import Pod
from bitnexus.cluster.new.authority import Authority
from bitnexus.cluster.new.node import Introduction
from bitnexus.consensus.membership.members import Member, load_genesis
from bitnexus.node.config import load_config
from bitnexus.node.keys.identity import create_key, load_identity, mark_used
from bitnexus.node.recovery.bootstrap import Invitation
from bitnexus.node.system.files.folder_lock import DirectoryLock

NAME = "ledger-1"


class CrashError(BaseException):
    pass


class World:
    """One founding pod, and the ledger's members."""

    def __init__(self, base, monkeypatch):
        self.base, self.volume, self.node = base, base / "volume", base / "volume/node"
        self.claim, self.steps_left, self.runs, self.former = 0, -1, {}, set()
        self.hold = None
        env = {"POD_NAME": NAME, "POD_VOLUME_DIR": str(self.volume), "POD_API_DIR": ""}
        env["POD_NAMESPACE"] = "pay"
        monkeypatch.setattr(os, "environ", os.environ | env | {"POD_CONFIG_DIR": str(base)})
        monkeypatch.setattr(os, "fsync", self.step)
        monkeypatch.setattr(
            Pod, "_request_claim", lambda _: Claim(f"claim-{self.claim}", self.hold)
        )
        monkeypatch.setattr(joining, "_urls_with_leader_first", lambda _: ["unused"])
        monkeypatch.setattr(joining, "introduce", self.introduce)
        monkeypatch.setattr(joining, "call", lambda _, work, **__: asyncio.run(work(self)))
        self.set_values()
        self.new_claim(None)
        (base / "tls.crt").write_text(Authority.create("ca").certify("pods", "*.ledger.pay.svc"))
        own = founding.describe(Pod.load()).member
        text = founding.make_genesis(Pod.load(), MakeGenesis([own], None))
        (base / "genesis.json").write_text(text)
        self.genesis = load_genesis(text)
        other = Member("ledger-0", create_key(base / "key").public_key, "other:1", "other:2")
        self.members = {one.name: one for one in (other, *self.genesis.members)}

    def set_values(self, **changes):
        values = {"name": "ledger", "namespace": "pay", "replicas": 3, "claim_check": True}
        values |= {"hold": [], "settings": {}} | changes
        (self.base / "release.json").write_text(json.dumps(values))

    def step(self, *_):
        self.steps_left -= 1
        if self.steps_left == 0:
            raise CrashError

    def introduce(self, *_, **__):
        return Introduction(self.genesis, Invitation(bytes(32), 1, tuple(self.members.values())))

    async def remove_member(self, name):
        self.former.add(self.members.pop(name).public_key.hex())
        self.step()

    async def add_member(self, *, name, public_key, peer, http):
        assert name not in self.members
        assert public_key not in self.former
        self.members[name] = Member(name, bytes.fromhex(public_key), peer, http)
        self.step()

    def new_claim(self, snapshot):
        self.claim, self.hold = self.claim + 1, None
        self.new_pod(snapshot)

    def new_pod(self, snapshot):
        os.environ["POD_UID"] = str(uuid.uuid4())
        shutil.rmtree(self.volume, ignore_errors=True)
        self.volume.mkdir()
        if snapshot is not None:
            shutil.copytree(snapshot, self.volume, dirs_exist_ok=True)

    def join(self, *, adopts=False):
        request = Join(token="", replaces=True, adopts=adopts, save_tail=None)
        changed = joining.join(Pod.load(), request)
        self.hold = None
        return changed

    def start(self):
        """Run the node if the gate allows it. Otherwise return the gate's reason."""
        if (reason := gate.check()) is not None:
            return reason
        key, file = (
            load_identity(self.node / "identity.key").public_key,
            self.node / "chain/data.mdb",
        )
        saved = int(file.read_text()) if file.exists() else 0
        assert self.runs.get(key, 0) == saved, "an unsafe key has started"
        assert NAME in self.members, "an unsafe key has started"
        assert key == self.members[NAME].public_key, "an unsafe key has started"
        self.runs[key] = saved + 1
        file.parent.mkdir(exist_ok=True)
        file.write_text(str(saved + 1))
        mark_used(self.node / "identity.key")
        return None


@pytest.fixture
def world(tmp_path, monkeypatch):
    return World(tmp_path, monkeypatch)


def walk(world, seed):
    """Crash at random writes, take, restore and revert to snapshots, and lose the volume."""
    chance, snapshots = random.Random(seed), [None]
    for number in range(80):
        world.steps_left = chance.randrange(1, 30)
        with suppress(CrashError):
            chance.choice([world.start, world.join])()
        if chance.random() < 0.3:
            snapshots.append(shutil.copytree(world.volume, world.base / f"snapshot-{number}"))
        if chance.random() < 0.2:
            world.new_claim(chance.choice(snapshots))
        if chance.random() < 0.2:
            world.hold = "held"
            world.new_pod(chance.choice(snapshots[-3:]))
    world.steps_left = -1
    world.join()
    assert not world.join()
    assert world.start() is None


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(one, marks=pytest.mark.thorough) for one in range(8, 100))]
)
def test_no_outdated_key_starts_and_a_repeated_join_succeeds(world, seed):
    walk(world, seed)


def test_walk_fails_without_the_claim_check(world):
    world.set_values(claim_check=False)
    with pytest.raises(AssertionError, match="an unsafe key"):
        walk(world, 0)


def test_walk_fails_if_the_gate_ignores_the_hold(world, monkeypatch):
    monkeypatch.setattr(Pod, "is_held", False)
    with pytest.raises(AssertionError, match="an unsafe key"):
        walk(world, 1)


@pytest.mark.parametrize("earlier_hold", [None, "earlier"])
def test_trust_refuses_a_volume_that_was_reverted_during_its_hold(world, earlier_hold):
    def hold(value, snapshot):
        world.hold = value
        world.new_pod(snapshot)
        assert value == gate.confirm_hold(Pod.load())

    def copy(name):
        return shutil.copytree(world.volume, world.base / name)

    world.start()
    hold(earlier_hold, copy("first"))
    old, world.hold = copy("old"), None
    assert world.start() is None
    hold("held", copy("current"))
    gate.trust(Pod.load(), "claim-1", "held")
    world.new_pod(old)
    with pytest.raises(CommandError, match="no record of its hold"):
        gate.trust(Pod.load(), "claim-1", "held")


def test_waiting_pod_follows_its_claim_but_a_started_pod_needs_no_api_server(world, monkeypatch):
    world.hold = "held"
    assert ["the claim has a hold"] * 2 == [world.start()[:20] for _ in range(2)]
    world.hold = None
    assert world.start() is None
    monkeypatch.delattr(Pod, "_request_claim")
    assert world.start() is None


def test_refused_adoption_removes_no_member_and_trust_cancels_the_join(world, monkeypatch):
    def refuse(*_, **__):
        raise CommandError("the cluster lacks the blocks", ExitCode.OTHER_CLUSTER)

    monkeypatch.setattr(joining, "adopt", refuse)
    world.start()
    world.new_claim(shutil.copytree(world.volume, world.base / "moved"))
    with pytest.raises(CommandError, match="lacks the blocks"):
        world.join(adopts=True)
    assert "a join has not finished" in world.start()
    assert [True, False] == [gate.trust(Pod.load(), "claim-2") for _ in range(2)]
    assert world.start() is None


def test_held_pod_gets_one_new_key_and_keeps_its_chain(world):
    world.start()
    world.set_values(hold=[NAME])
    assert [True, False] == [world.join(), world.join()]
    assert "`hold` lists ledger-1" in world.start()
    (retired,) = world.volume.glob("retired-*")
    assert (True, False) == ((retired / "chain").exists(), (retired / "identity.key").exists())


def test_held_pod_never_keeps_a_key_from_a_snapshot_of_a_join(world, monkeypatch):
    snapshots = []

    def take_snapshot(_):
        snapshots.append(shutil.copytree(world.volume, world.base / f"snapshot-{len(snapshots)}"))

    world.start()
    world.new_claim(shutil.copytree(world.volume, world.base / "restored"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", take_snapshot)
        world.join()
    assert world.start() is None
    members, former = world.members, world.former
    assert snapshots
    for snapshot in snapshots:
        world.members, world.former = dict(members), set(former)
        world.set_values(hold=[NAME])
        world.new_pod(snapshot)
        changes = [world.join(), world.join()]
        world.set_values()
        assert (None, [True, False]) == (world.start(), changes)


def test_copy_in_another_namespace_neither_starts_nor_replaces_a_member(world):
    world.set_values(claim_check=False)
    world.start()
    os.environ["POD_NAMESPACE"], members = "drill", dict(world.members)
    assert "copied from the namespace pay" in str(world.start())
    world.new_claim(None)
    with pytest.raises(CommandError, match="copied from the namespace pay"):
        world.join()
    assert members == world.members


def test_init_refuses_the_certificate_of_another_release(world):
    world.set_values(name="books")
    with pytest.raises(CommandError, match=r"for \*.ledger.pay.svc.* need \*.books.pay.svc"):
        founding.make_genesis(Pod.load(), MakeGenesis([], None))


def test_printed_commands_name_the_release(world):
    world.set_values(name="books")
    (world.base / "genesis.json").rename(world.base / "later.json")
    assert "`bitnexus kubernetes init --release books`" in world.start()
    (world.base / "later.json").rename(world.base / "genesis.json")
    world.new_claim(None)
    assert f"`bitnexus kubernetes join {NAME} --release books`" in world.start()


def test_adoption_of_an_empty_volume_starts_no_join(world):
    world.new_claim(None)
    with pytest.raises(CommandError, match="omit --adopt"):
        world.join(adopts=True)
    assert "the volume is empty" in world.start()


def test_gate_waits_for_a_running_recovery(world):
    with DirectoryLock(world.node / "lock"):
        assert "is in use" in world.start()
    assert world.start() is None


def test_setting_of_the_plain_manifest_is_not_dropped_silently(world):
    (world.node / "node.toml").write_text("audit_all_writes = true\n")
    assert "sets audit_all_writes" in world.start()
    world.set_values(settings={"audit_all_writes": True})
    assert world.start() is None
    assert load_config(world.node).audit_all_writes
