"""`node recover --unsafe`: its output, its single save, and its refusals."""

import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.membership.changes import Change, ChangeKind, recorded_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.ready import HardState
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.recovery.bootstrap import JOIN_FILE, Invitation, dump_invitation
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.chain_folder import edit, flip, key_of
from tests.storage.membership_chain import MembershipChain


class Survivor(NamedTuple):
    """The data directory of one stopped member."""

    folder: Path
    member_chain: MembershipChain

    def open(self):
        """Open the member's chain."""
        return closing(ChainStore.open(self.folder / "chain", reserve_bytes=0))

    def recover(self, *options):
        return run("node", "recover", "--data-dir", self.folder, *options)


def settle(base, member_chain, number, *, committed):
    """Create the data directory of member `number` with all blocks."""
    term = member_chain.tip.term + 2
    folder = base / f"n{number}"
    make_folder(folder, member_chain.blocks, committed=committed, number=number, term=term)
    return Survivor(folder, member_chain)


@pytest.fixture
def survivor(tmp_path):
    """Member 2 of three, with four blocks, of which two are known to be committed."""
    member_chain = MembershipChain(3, records=4)
    return settle(tmp_path, member_chain, 2, committed=2)


@pytest.mark.parametrize("page", [0, 1])
def test_a_store_that_shows_an_older_write_is_refused(survivor, page):
    """A flipped transaction id selects the previous write, which may lack a committed block."""
    file = survivor.folder / "chain" / "data.mdb"
    content = bytearray(file.read_bytes())
    content[page * 4096 + 144] ^= 2
    file.write_bytes(content)
    result = survivor.recover("--unsafe", "--yes")
    assert result.code == ExitCode.CORRUPT
    assert "Start the node, which rebuilds the store" in " ".join(result.stderr.split())
    assert file.read_bytes() == content


def test_without_yes_nothing_is_changed(survivor):
    """The command prints the state, the possible loss, the dropped members and how to proceed."""
    result = survivor.recover("--unsafe")
    assert (0, "") == (result.code, result.stderr)
    said = " ".join(result.stdout.split())
    for words in (
        "n2 becomes the only member, without the consent of n1, n3.",
        "last block of term 1, block 4",
        survivor.member_chain.tip.hash.hex(),
        "whose last block has the highest term, and break a tie by the longest chain",
        "committed through block 2, according to n2",
        "force-committed blocks 3 to 4",
        "lost anything that n1, n3 recorded after block 4",
        "removed n1, n3: their keys and data directories can never rejoin",
        "Add new nodes with `bitnexus cluster add`, or, without a cluster directory, `bitnexus",
        "new incarnation starts at block 5",
        f"bitnexus node recover --unsafe --yes --data-dir {survivor.folder}",
    ):
        assert words in said
    with survivor.open() as chain:
        own = survivor.member_chain.members[2].public_key
        assert (4, HardState(3, own, 2)) == (chain.last_index, chain.hard_state)


def test_output_lists_the_incarnations_of_the_chain(tmp_path):
    """A dropped member has a shorter list, whereas its terms would not reveal that."""
    member_chain = MembershipChain(3)
    member_chain.record()
    old = settle(tmp_path, member_chain, 2, committed=1)
    recovered = member_chain.change(ChangeKind.RECOVER, 1, term=4)
    member_chain.change(ChangeKind.ADD, 4, term=5)
    member_chain.change(ChangeKind.PROMOTE, 4, term=5)
    new = settle(tmp_path, member_chain, 1, committed=4)
    first = {"index": 0, "hash": member_chain.genesis.hash.hex()}
    second = {"index": 2, "hash": recovered.hash.hex()}
    assert [first] == old.recover("--unsafe", "--json").document["incarnations"]
    assert [first, second] == new.recover("--unsafe", "--json").document["incarnations"]
    said = " ".join(new.recover("--unsafe").stdout.split())
    for words in (
        f"incarnations block 0, {first['hash']} block 2, {second['hash']} last block",
        "all surviving nodes that list the newest incarnation",
    ):
        assert words in said


def test_with_yes_one_save_makes_the_node_the_only_member_and_leader(survivor):
    """The block is sealed in the next term with the node's own vote, and is committed."""
    document = survivor.recover("--unsafe", "--yes", "--json").document
    own = survivor.member_chain.members[2]
    with survivor.open() as chain:
        block = chain.block(5)
        assert HardState(4, own.public_key, 5) == chain.hard_state
        assert (4, own.public_key) == (block.term, block.header.sealer)
        assert Change(ChangeKind.RECOVER, own) == recorded_change(block).change
        roster = Roster(chain.block(0), map(chain.block, chain.change_indexes()))
    assert (frozenset({own.public_key}), block.hash) == (roster.latest.voters, roster.incarnation)
    assert {
        "done": True,
        "member": "n2",
        "last_term": 1,
        "last_index": 4,
        "last_hash": survivor.member_chain.tip.hash.hex(),
        "commit_index": 2,
        "incarnations": [{"index": 0, "hash": survivor.member_chain.genesis.hash.hex()}],
        "given_up": ["n1", "n3"],
        "answering": [],
        "new_term": 4,
        "index": 5,
        "incarnation": block.hash.hex(),
        "postgres_blocks": None,
        "postgres_transactions": None,
        "repository_blocks": None,
        "repository_transactions": None,
        "repository_error": None,
        "discarded": [],
        "refusal": None,
        "last_timestamp": "2025-06-15T15:06:40.000004Z",
        "valid_tokens": [],
        "blocked_tokens": [],
    } == document


def test_verify_accepts_the_chain_and_shows_the_recovery(survivor):
    """The output names the block, the member and the time."""
    survivor.recover("--unsafe", "--yes")
    result = run("verify", "--data-dir", survivor.folder)
    assert (0, "") == (result.code, result.stderr)
    with survivor.open() as chain:
        when = time_text(chain.block(5).timestamp_us)
    (shown,) = (line for line in result.stdout.splitlines() if line.startswith("BREAK"))
    assert shown.startswith(f"BREAK AT BLOCK 5 of {survivor.folder / 'chain'}: at {when} n2 forced")
    assert "members: n2; changed in block 5 (recover n2) of" in result.stdout
    (chain_verdict, _) = run("verify", "--data-dir", survivor.folder, "--json").document["verdicts"]
    assert [(5, "recover", "n2", ["n2"])] == [
        (one["index"], one["kind"], one["member"], one["members"])
        for one in chain_verdict["changes"]
    ]


@pytest.mark.parametrize("is_ours", [True, False])
def test_recovery_is_refused_while_a_member_answers(tmp_path, *, is_ours):
    """A flag overrides the refusal, and a node of another cluster at the address does not count."""
    there = FakeNode()
    with serving(there) as (url,):
        member_chain = MembershipChain(3, http_of_3=url.removeprefix("http://"))
        member_chain.record()
        survivor = settle(tmp_path, member_chain, 2, committed=1)
        there.cluster_id = member_chain.genesis.hash if is_ours else there.cluster_id
        assert ["n3"] * is_ours == survivor.recover("--unsafe", "--json").document["answering"]
        done = survivor.recover("--unsafe", "--yes")
        if is_ours:
            assert ExitCode.REFUSED == done.code
            assert "still respond: n3." in done.error
            done = survivor.recover("--unsafe", "--yes", "--although-they-answer")
            assert "RESPONDING      n3" in done.stdout
        assert ExitCode.OK == done.code
    with survivor.open() as chain:
        assert chain.last_index == 2


@pytest.mark.parametrize("is_told", [True, False])
def test_moved_member_is_probed_at_its_old_address(tmp_path, *, is_told):
    """It is also probed at an address from `node rejoin` that the chain does not have yet."""
    there = FakeNode()
    with serving(there) as (url,):
        address = url.removeprefix("http://")
        member_chain = MembershipChain(3) if is_told else MembershipChain(3, http_of_3=address)
        there.cluster_id = member_chain.genesis.hash
        third = member_chain.members[3]
        member_chain.members[3] = msgspec.structs.replace(third, http="127.0.0.1:1")
        member_chain.change(ChangeKind.MOVE, 3)
        survivor = settle(tmp_path, member_chain, 2, committed=1)
        if is_told:
            seed = msgspec.structs.replace(third, http=address)
            invitation = Invitation(member_chain.genesis.hash, 9, (seed,))
            (survivor.folder / JOIN_FILE).write_text(dump_invitation(invitation))
        refused = survivor.recover("--unsafe", "--yes")
    assert (ExitCode.REFUSED, True) == (refused.code, "still respond: n3." in refused.error)


def test_mistyped_host_does_not_prevent_a_recovery(tmp_path):
    """The host stays in the chain permanently, and is not a valid name for the resolver."""
    member_chain = MembershipChain(3, http_of_3="10.0.0..5:8003")
    survivor = settle(tmp_path, member_chain, 2, committed=0)
    assert ExitCode.OK == survivor.recover("--unsafe", "--yes").code


def test_member_unknown_to_the_chain_is_probed_too(tmp_path):
    """Only `node rejoin` recorded that member, and it may be part of a majority."""
    there = FakeNode()
    with serving(there) as (url,):
        member_chain = MembershipChain(3)
        there.cluster_id = member_chain.genesis.hash
        survivor = settle(tmp_path, member_chain, 2, committed=0)
        fourth = msgspec.structs.replace(member_chain.members[4], http=url.removeprefix("http://"))
        invitation = Invitation(member_chain.genesis.hash, 9, (member_chain.members[2], fourth))
        (survivor.folder / JOIN_FILE).write_text(dump_invitation(invitation))
        refused = survivor.recover("--unsafe", "--yes")
    assert (ExitCode.REFUSED, True) == (refused.code, "still respond: n4." in refused.stderr)


def test_second_recovery_is_refused(survivor):
    """The node is now a majority on its own."""
    survivor.recover("--unsafe", "--yes")
    result = survivor.recover("--unsafe", "--yes")
    assert (ExitCode.REFUSED, "n2 is already the only voter; start it normally") == (
        result.code,
        result.error,
    )


def test_recovery_requires_the_unsafe_flag(survivor):
    """The usage error points to the documentation."""
    result = survivor.recover("--yes")
    assert ExitCode.USAGE == result.code
    assert "may lose committed transactions" in result.error


@pytest.mark.parametrize("options", [("--unsafe",), ("--unsafe", "--yes")])
def test_a_running_node_is_refused(survivor, options):
    """The plan would be outdated immediately, and the recovery would corrupt the node."""
    with DirectoryLock(survivor.folder / "lock"):
        result = survivor.recover(*options)
    assert ExitCode.FOLDER_IN_USE == result.code
    assert f"in use by process {os.getpid()}" in result.error


def test_a_damaged_chain_is_refused(survivor):
    """No peer is left to repair the chain from."""
    edit(survivor.folder / "chain", "bodies", key_of(2), flip(20))
    result = survivor.recover("--unsafe", "--yes")
    assert ExitCode.CORRUPT == result.code
    assert "the chain failed verification: block 2: " in result.error
    with survivor.open() as chain:
        assert 4 == chain.last_index


def test_recovery_of_a_non_member_is_refused(tmp_path):
    """Membership follows the node's own chain, including its uncommitted blocks."""
    member_chain = MembershipChain(3)
    member_chain.change(ChangeKind.REMOVE, 2)
    result = settle(tmp_path, member_chain, 2, committed=0).recover("--unsafe", "--yes")
    assert ExitCode.REFUSED == result.code
    assert "is not a member of the cluster" in result.error
    assert "Recover a current member instead" in result.error


def test_a_learner_is_refused(tmp_path):
    """A learner was in no majority, so a majority may have blocks that it lacks."""
    member_chain = MembershipChain(3)
    member_chain.change(ChangeKind.ADD, 4)
    result = settle(tmp_path, member_chain, 4, committed=1).recover("--unsafe", "--yes")
    assert (ExitCode.REFUSED, True) == (result.code, "n4 is a learner" in result.error)
    assert "until its deferred verification ends" in result.error
    assert "add `read_replica = true`" in result.error


def test_a_node_without_a_chain_is_refused(survivor):
    """No chain is created."""
    shutil.rmtree(survivor.folder / "chain")
    result = survivor.recover("--unsafe", "--yes")
    assert (ExitCode.CONFIG, True) == (result.code, "contains no chain" in result.error)
    assert "Pass the data directory in which the node ran" in result.error
    assert not (survivor.folder / "chain").exists()
