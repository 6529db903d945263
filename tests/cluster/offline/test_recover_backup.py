"""`node recover --unsafe --from-backup` recovers with a voter's key when no chain is left."""

import shutil
import signal
from contextlib import closing

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.membership.changes import Change, ChangeKind, recorded_change
from bitnexus.consensus.ready import HardState
from bitnexus.node.config import load_config
from bitnexus.node.keys.identity import is_unused, unused_file, unused_text
from bitnexus.node.peers.disk_ids import DISK_IDS_FILE, create_disk_id
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.recovery.bootstrap import open_chain
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import back_up, bytes_of, chain_of, interrupt, make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.membership_chain import MembershipChain

BLOCKS = 60


@pytest.fixture(scope="module")
def member_chain():
    """Three voters with their chain, and one learner."""
    member_chain = MembershipChain(3, records=BLOCKS - 1)
    member_chain.change(ChangeKind.ADD, 4)
    return member_chain


def lose_chain(base, member_chain, number=2):
    """Return the directory of member `number` without its chain, next to its backup `b`."""
    committed = member_chain.tip.index
    folder = make_folder(
        base / f"n{number}", member_chain.blocks, committed=committed, number=number
    )
    if not (base / "b").exists():
        assert 0 == back_up(folder, base / "b").code
    shutil.rmtree(folder / "chain")
    return folder


def recover(folder, *options):
    """Run the recovery with the backup next to the directory."""
    backup = folder.parent / "b"
    return run("node", "recover", "--data-dir", folder, "--from-backup", backup, *options)


def test_without_yes_nothing_is_changed(tmp_path, member_chain):
    """The command prints what would be lost and how to proceed."""
    folder = lose_chain(tmp_path, member_chain)
    before = sorted(entry.name for entry in folder.iterdir())
    result = recover(folder, "--unsafe")
    assert (0, "") == (result.code, result.stderr)
    said = " ".join(result.stdout.split())
    assert f"lost anything that any node recorded after block {BLOCKS}" in said
    assert f"--yes --data-dir {folder} --from-backup {tmp_path / 'b'}" in said
    assert sorted([*before, "lock"]) == sorted(entry.name for entry in folder.iterdir())


def test_key_continues_as_the_only_member_of_a_new_incarnation(tmp_path, member_chain):
    """The backup's blocks and the recovery block are created atomically."""
    folder = lose_chain(tmp_path, member_chain)
    document = recover(folder, "--unsafe", "--yes", "--json").document
    own = member_chain.members[2]
    assert (True, "n2", BLOCKS + 1, ["n1", "n3", "n4"]) == tuple(
        document[key] for key in ("done", "member", "index", "given_up")
    )
    with closing(ChainStore.open(folder / "chain", readonly=True)) as chain:
        block = chain.block(BLOCKS + 1)
        assert HardState(2, own.public_key, BLOCKS + 1) == chain.hard_state
    assert Change(ChangeKind.RECOVER, own) == recorded_change(block).change
    assert [*bytes_of(member_chain.blocks), block.encode()] == chain_of(folder)
    for _ in range(2):
        open_chain(load_config(folder), member_chain.genesis).close()
    assert 0 == run("verify", "--data-dir", folder).code
    assert ExitCode.ALREADY_THERE == recover(folder, "--unsafe", "--yes").code


@pytest.mark.parametrize(
    "number",
    [pytest.param(signal.SIGINT, marks=pytest.mark.thorough), signal.SIGTERM, signal.SIGKILL],
)
def test_an_interrupted_recovery_leaves_no_chain(tmp_path, member_chain, number):
    """Without the recovery block, the key could run although it has forgotten its votes."""
    folder = lose_chain(tmp_path, member_chain)
    arguments = ("--data-dir", folder, "--from-backup", tmp_path / "b", "--unsafe", "--yes")
    code = interrupt(number, "node", "recover", *arguments)
    assert code == (-number if number is signal.SIGKILL else 128 + number)
    assert not (folder / "chain").exists()
    with pytest.raises(LostChainError):
        open_chain(load_config(folder), member_chain.genesis)
    assert 0 == recover(folder, "--unsafe", "--yes").code
    assert bytes_of(member_chain.blocks) == chain_of(folder)[:-1]
    assert not (folder / "chain.partial").exists()


def test_recovery_spends_an_unused_key_and_forgets_the_disk_ids(tmp_path, member_chain):
    folder = lose_chain(tmp_path, member_chain)
    unused_file(folder / "identity.key").write_bytes(
        unused_text(member_chain.members[2].public_key)
    )
    create_disk_id(folder)
    assert 0 == recover(folder, "--unsafe", "--yes").code
    assert not is_unused(folder / "identity.key")
    assert not (folder / DISK_IDS_FILE).exists()


def test_manually_copied_restored_chain_also_needs_a_recovery(tmp_path, member_chain):
    """The store records that it was restored, with or without the option."""
    folder = lose_chain(tmp_path, member_chain)
    shutil.copytree(tmp_path / "b" / "chain", folder / "chain")
    assert 0 == run("node", "recover", "--unsafe", "--yes", "--data-dir", folder).code
    open_chain(load_config(folder), member_chain.genesis).close()


def test_chain_of_another_member_is_recovered_like_a_restored_chain(tmp_path, member_chain):
    """It is the only chain left, and the node that lost its own chain then runs on it."""
    folder = lose_chain(tmp_path, member_chain, 2)
    other = make_folder(tmp_path / "n3", member_chain.blocks, committed=0, number=3)
    open_chain(load_config(other), member_chain.genesis).close()
    shutil.copytree(other / "chain", folder / "chain")
    with pytest.raises(LostChainError):
        open_chain(load_config(folder), member_chain.genesis)
    assert 0 == run("node", "recover", "--unsafe", "--yes", "--data-dir", folder).code
    open_chain(load_config(folder), member_chain.genesis).close()


def test_the_only_voter_begins_a_new_incarnation_too(tmp_path):
    """A learner may hold blocks that the voter recorded after the backup."""
    member_chain = MembershipChain(1)
    member_chain.record()
    folder = lose_chain(tmp_path, member_chain, 1)
    result = recover(folder, "--unsafe", "--yes")
    assert (0, True) == (result.code, "without the consent of any other node" in result.stdout)
    assert bytes_of(member_chain.blocks) == chain_of(folder)[:-1]


@pytest.mark.parametrize(("number", "words"), [(4, "is a learner"), (7, "is not a member")])
def test_a_key_that_does_not_vote_is_refused(tmp_path, member_chain, number, words):
    """Otherwise any key could extend a chain."""
    folder = lose_chain(tmp_path, member_chain, number)
    for options in (("--unsafe",), ("--unsafe", "--yes")):
        result = recover(folder, *options)
        assert (ExitCode.REFUSED, True) == (result.code, words in result.error)
    assert not (folder / "chain").exists()


@pytest.mark.parametrize("number", [2, 3])
def test_recovery_from_backup_is_refused_while_a_member_answers(tmp_path, number):
    """This includes the member itself, which then has not lost its chain."""
    there = FakeNode()
    with serving(there) as (url,):
        member_chain = MembershipChain(3, http_of_3=url.removeprefix("http://"))
        member_chain.record()
        there.cluster_id = member_chain.genesis.hash
        folder = lose_chain(tmp_path, member_chain, number)
        refused = recover(folder, "--unsafe", "--yes")
        assert (ExitCode.REFUSED, True) == (refused.code, "still respond: n3." in refused.error)
        assert not (folder / "chain").exists()
        assert ["n3"] == recover(folder, "--unsafe", "--json").document["answering"]
        assert 0 == recover(folder, "--unsafe", "--yes", "--although-they-answer").code


@pytest.mark.parametrize("copy", ['backup_repository = "{}/copy"', 'postgres_dsn = "host={}"'])
def test_recovery_with_a_copy_needs_confirmation_while_a_member_answers(tmp_path, copy):
    confirmed = ("--unsafe", "--yes", "--ignore-postgres", "--ignore-repository")
    there = FakeNode()
    with serving(there) as (url,):
        member_chain = MembershipChain(3, http_of_3=url.removeprefix("http://"))
        member_chain.record()
        there.cluster_id = member_chain.genesis.hash
        folder = lose_chain(tmp_path, member_chain)
        with (folder / "node.toml").open("a") as file:
            file.write(copy.format(tmp_path))
        refused = recover(folder, *confirmed, "--although-they-answer")
        error = refused.stderr.splitlines()[-1]
        assert (ExitCode.REFUSED, True) == (refused.code, "--replace-production" in error)
        assert not (folder / "chain").exists()
        assert 0 == recover(folder, *confirmed, "--replace-production").code


def test_a_backup_of_another_cluster_is_refused(tmp_path, member_chain):
    """The directory's own genesis identifies the expected cluster."""
    folder = lose_chain(tmp_path, member_chain)
    (tmp_path / "elsewhere").mkdir()
    other = lose_chain(tmp_path / "elsewhere", MembershipChain(2))
    (folder / "genesis.json").write_bytes((other / "genesis.json").read_bytes())
    assert ExitCode.OTHER_CLUSTER == recover(folder, "--unsafe").code
