"""What a node knows of its cluster before its chain can tell: which incarnation it belongs to."""

import shutil
from random import Random

import pytest

from bitnexus.consensus.membership.changes import Change, ChangeKind, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member, genesis_of
from bitnexus.node.bootstrap import Bootstrap, Invitation, open_chain
from bitnexus.node.cli.errors import ExitCode
from bitnexus.node.cli.run import exit_code_of
from bitnexus.node.identity import Identity, create_identity, unused_file
from bitnexus.node.outcomes import LostChainError
from bitnexus.storage.chain.store import ChainStore
from tests.node.real_nodes import cluster_folders
from tests.storage.builders import Author, make_genesis, make_key

NEW = Member("n2", bytes(make_key(8).verify_key), "127.0.0.1:7002", "127.0.0.1:8002")


class Story:
    """A chain to which a member was added, and in which the first one then went on alone."""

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


def standing(story, incarnation):
    """A node that was invited to an incarnation."""
    genesis = genesis_of(story.author.genesis)
    invitation = Invitation(incarnation, 7, genesis.members)
    return Bootstrap(Identity.of(make_key(9)), genesis, invitation, None)


def test_an_invitation_counts_until_the_chain_has_come_to_its_incarnation():
    """A node that restarts half-way must still be understood by those that it fetches from."""
    story = Story()
    invited = standing(story, story.recovered.hash)
    blocks = [story.added, story.recovered]
    rosters = [Roster(story.author.genesis, blocks[:count]) for count in range(3)]
    seen = [invited.incarnation(roster.incarnations) for roster in rosters]
    assert [story.recovered.hash] * 3 == seen


def test_an_old_invitation_is_forgotten():
    """A node that goes on alone belongs to the incarnation that it begins."""
    story = Story()
    invited = standing(story, story.author.genesis.hash)
    assert story.recovered.hash == invited.incarnation(story.roster.incarnations)


def test_a_key_whose_chain_is_gone_is_refused(tmp_path):
    """It would have forgotten its votes; the message says how to come back."""
    config = cluster_folders(tmp_path, 1)[0]
    open_chain(config, make_genesis()).close()
    shutil.rmtree(config.chain_dir)
    with pytest.raises(LostChainError, match="bitnexus member remove node1") as refused:
        open_chain(config, make_genesis())
    assert ExitCode.LOST_CHAIN == exit_code_of(refused.value)


def renew_key(config):
    """Give the folder a key that no node has run under, as `node init` makes it."""
    config.identity_file.unlink()
    create_identity(config.identity_file)


def test_a_kept_key_put_over_an_unused_one_is_refused(tmp_path):
    """What says that a key is unused says it of that key alone."""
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


def test_a_key_of_which_an_earlier_version_said_that_it_is_unused_is_refused(tmp_path):
    """That may have been said of another key; a chain that is there is taken all the same."""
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


def test_another_members_chain_is_taken_up_under_an_unused_key_alone(tmp_path):
    """It remembers the votes of its own member; from then on those of the one that took it up."""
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


def test_a_chain_of_an_earlier_version_is_its_nodes_own_from_the_next_start_on(tmp_path):
    """It says of nobody that it is theirs."""
    first, second = cluster_folders(tmp_path, 2)
    for config in (first, second):
        open_chain(config, make_genesis()).close()
        shutil.rmtree(config.chain_dir)
    ChainStore.open(first.chain_dir, genesis=make_genesis(), reserve_bytes=0).close()
    open_chain(first, make_genesis()).close()
    shutil.copytree(first.chain_dir, second.chain_dir)
    with pytest.raises(LostChainError, match="belongs to another member"):
        open_chain(second, make_genesis())
