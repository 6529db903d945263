"""How a node determines its incarnation and checks its key before its chain is complete."""

import shutil
from random import Random

import pytest

from bitnexus.cluster.errors import ExitCode, exit_code_of
from bitnexus.consensus.membership.changes import Change, ChangeKind, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member, genesis_of
from bitnexus.node.keys.identity import Identity, create_identity, unused_file
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.recovery.bootstrap import Bootstrap, Invitation, open_chain
from bitnexus.storage.chain.store import ChainStore
from tests.node.real_nodes import cluster_folders
from tests.storage.builders import Author, make_genesis, make_key

NEW = Member("n2", bytes(make_key(8).verify_key), "127.0.0.1:7002", "127.0.0.1:8002")


class RecoveredChain:
    """A chain with an added member, followed by a forced recovery of the first member."""

    def __init__(self):
        self.author = Author()
        self.roster = Roster(self.author.genesis)
        self.added = self.change(ChangeKind.ADD, NEW)
        self.recovered = self.change(ChangeKind.RECOVER, genesis_of(self.author.genesis).members[0])

    def change(self, kind, member):
        """Seal a change."""
        raw = change_transaction(
            Change(kind, member), self.roster.latest, change_id=Random(kind).randbytes(16)
        )
        block = self.author.seal([raw])
        self.roster.append(block)
        return block


def invited_node(story, incarnation):
    """Return the bootstrap state of a node that was invited to `incarnation`."""
    genesis = genesis_of(story.author.genesis)
    invitation = Invitation(incarnation, 7, genesis.members)
    return Bootstrap(Identity.of(make_key(9)), genesis, invitation, None)


def test_an_invitation_applies_until_the_chain_reaches_its_incarnation():
    """Peers must still accept a node that restarts before it has caught up."""
    story = RecoveredChain()
    invited = invited_node(story, story.recovered.hash)
    blocks = [story.added, story.recovered]
    rosters = [Roster(story.author.genesis, blocks[:count]) for count in range(3)]
    seen = [invited.incarnation(roster.incarnations) for roster in rosters]
    assert [story.recovered.hash] * 3 == seen


def test_an_old_invitation_is_forgotten():
    """A recovered node belongs to the incarnation that its recovery starts."""
    story = RecoveredChain()
    invited = invited_node(story, story.author.genesis.hash)
    assert story.recovered.hash == invited.incarnation(story.roster.incarnations)


def test_a_key_whose_chain_is_gone_is_refused(tmp_path):
    """The node would have forgotten its votes. The message explains how to rejoin."""
    config = cluster_folders(tmp_path, 1)[0]
    open_chain(config, make_genesis()).close()
    shutil.rmtree(config.chain_dir)
    with pytest.raises(LostChainError, match="bitnexus member remove node1") as refused:
        open_chain(config, make_genesis())
    assert ExitCode.LOST_CHAIN == exit_code_of(refused.value)
    assert "bitnexus cluster add . --node HOST --name node1" in str(refused.value)
    assert "only voter, restore the ledger with `bitnexus cluster restore`" in str(refused.value)


def renew_key(config):
    """Replace the key with an unused key, as `node init` creates it."""
    config.identity_file.unlink()
    create_identity(config.identity_file)


def test_a_kept_key_put_over_an_unused_one_is_refused(tmp_path):
    """The unused marker applies only to the key that it names."""
    config = cluster_folders(tmp_path, 1)[0]
    open_chain(config, make_genesis()).close()
    kept = config.identity_file.read_bytes()
    shutil.rmtree(config.chain_dir)
    renew_key(config)
    config.identity_file.write_bytes(kept)
    for _ in range(2):
        with pytest.raises(
            LostChainError, match=r"identity\.key\.unused does not contain this key"
        ):
            open_chain(config, make_genesis())
    assert not config.chain_dir.exists()


def test_an_unused_marker_of_an_earlier_version_is_refused(tmp_path):
    """The old marker may belong to another key. An existing chain is still accepted."""
    config = cluster_folders(tmp_path, 1)[0]
    earlier = b"No node has run under this key yet. The first one to run removes this file.\n"
    unused_file(config.identity_file).write_bytes(earlier)
    with pytest.raises(LostChainError, match="older versions did not record it"):
        open_chain(config, make_genesis())
    renew_key(config)
    open_chain(config, make_genesis()).close()
    unused_file(config.identity_file).write_bytes(earlier)
    open_chain(config, make_genesis()).close()
    assert not unused_file(config.identity_file).exists()


def test_only_an_unused_key_can_adopt_another_members_chain(tmp_path):
    """The chain stores its owner's votes, and the node that adopts it becomes its owner."""
    first, second = cluster_folders(tmp_path, 2)
    for config in (first, second):
        open_chain(config, make_genesis()).close()
    shutil.rmtree(second.chain_dir)
    shutil.copytree(first.chain_dir, second.chain_dir)
    with pytest.raises(LostChainError, match="belongs to another member, and node2 has run"):
        open_chain(second, make_genesis())
    renew_key(second)
    for _ in range(2):
        open_chain(second, make_genesis()).close()
    shutil.rmtree(first.chain_dir)
    shutil.copytree(second.chain_dir, first.chain_dir)
    with pytest.raises(LostChainError, match="belongs to another member, and node1 has run"):
        open_chain(first, make_genesis())


def test_a_chain_of_an_earlier_version_gets_its_owner_at_the_next_start(tmp_path):
    """Older versions did not record a chain's owner."""
    first, second = cluster_folders(tmp_path, 2)
    for config in (first, second):
        open_chain(config, make_genesis()).close()
        shutil.rmtree(config.chain_dir)
    ChainStore.open(first.chain_dir, genesis=make_genesis(), reserve_bytes=0).close()
    open_chain(first, make_genesis()).close()
    shutil.copytree(first.chain_dir, second.chain_dir)
    with pytest.raises(LostChainError, match="belongs to another member"):
        open_chain(second, make_genesis())
