"""The chain store contract, tested against both the LMDB store and the in-memory store."""

from contextlib import closing
from functools import reduce
from pathlib import Path

import pytest
from msgspec.structs import replace

from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from tests.storage.builders import Author
from tests.storage.chain_folder import open_store
from tests.storage.membership_chain import MembershipChain


@pytest.fixture(params=["lmdb", "memory"])
def begin(request, path):
    """A function that creates either kind of store from a genesis block."""
    if request.param == "memory":
        return MemoryChain
    return lambda genesis: open_store(path, genesis=genesis)


@pytest.fixture
def chain(begin, author):
    with closing(begin(author.genesis)) as store:
        yield store


def append(chain, blocks):
    chain.save(hard_state=None, truncate_from=None, blocks=blocks)


def fold(blocks):
    """Return the tip after all of the blocks, genesis first."""
    tip = tip_after(None, blocks[0])
    return reduce(tip_after, blocks[1:], tip)


def test_a_new_chain_holds_genesis_alone(chain, author):
    assert author.genesis.hash == chain.cluster_id
    assert chain.last_index == 0
    assert author.genesis == chain.block(0)
    assert HardState() == chain.hard_state
    assert [(0, 0)] == chain.term_starts()
    assert fold([author.genesis]) == chain.tip(0)


def test_saved_blocks_are_read_back_as_they_were(chain, author):
    blocks = author.blocks(9)
    append(chain, blocks[:4])
    append(chain, blocks[4:])

    assert chain.last_index == 9
    assert blocks == [chain.block(index) for index in range(1, 10)]
    for block in blocks:
        stored = chain.header(block.index)
        assert (block.header, block.header_bytes) == (stored.header, stored.header_bytes)
        assert (block.hash, block.signature) == (stored.hash, stored.signature)
        assert fold([author.genesis, *blocks[: block.index]]) == chain.tip(block.index)


def test_a_block_without_transactions_is_a_block(chain, author):
    """A new leader's first block is empty (Raft §5.4.2), and stored like any other."""
    block = author.seal()
    append(chain, [block])

    assert block == chain.block(1)


def test_hard_state_is_saved_alone_or_with_blocks(chain, author):
    """A save without a hard state keeps the previous hard state."""
    vote = HardState(1, b"v" * 32, 0)
    chain.save(hard_state=vote, truncate_from=None, blocks=())
    assert vote == chain.hard_state

    append(chain, author.blocks(2))
    assert vote == chain.hard_state

    chain.save(hard_state=HardState(2, None, 3), truncate_from=None, blocks=author.blocks(1))
    assert HardState(2, None, 3) == chain.hard_state


def test_a_truncation_may_stand_alone(chain, author):
    """A save may truncate without appending, from anywhere between genesis and the end."""
    append(chain, author.blocks(5))
    chain.save(hard_state=None, truncate_from=6, blocks=())
    assert chain.last_index == 5
    chain.save(hard_state=None, truncate_from=1, blocks=())

    assert chain.last_index == 0
    assert [(0, 0)] == chain.term_starts()
    assert fold([author.genesis]) == chain.tip(0)


def test_blocks_are_read_within_limits_of_count_and_bytes(chain, author):
    """A read returns at least one block if there is one, even if it exceeds the byte limit."""
    blocks = [author.genesis, *author.blocks(6)]
    append(chain, blocks[1:])
    two_bytes = blocks[2].size_bytes + blocks[3].size_bytes

    assert blocks[2:5] == chain.blocks(2, max_blocks=3, max_bytes=1 << 20)
    assert blocks[2:4] == chain.blocks(2, max_blocks=9, max_bytes=two_bytes)
    assert blocks[2:3] == chain.blocks(2, max_blocks=9, max_bytes=two_bytes - 1)
    assert blocks[2:3] == chain.blocks(2, max_blocks=9, max_bytes=0)
    assert blocks[5:] == chain.blocks(5, max_blocks=9, max_bytes=1 << 20)
    assert blocks[2:5] == chain.blocks_for_audit(2, max_blocks=3, max_bytes=1 << 20)
    assert blocks[2:4] == chain.blocks_for_audit(2, max_blocks=9, max_bytes=two_bytes)
    assert [] == chain.blocks(7, max_blocks=9, max_bytes=1 << 20)
    assert [] == chain.blocks(-1, max_blocks=9, max_bytes=1 << 20)


@pytest.mark.parametrize("index", [-1, 3, 1 << 40])
def test_a_block_beyond_the_chain_is_not_found(chain, author, index):
    """The error is a LookupError and states where the chain ends."""
    append(chain, author.blocks(2))
    for read in (chain.block, chain.header, chain.tip):
        with pytest.raises(BlockNotFoundError, match="the chain ends at 2"):
            read(index)
    assert issubclass(BlockNotFoundError, LookupError)


def test_proofs_end_with_the_chain(chain, author):
    """The empty history is consistent with every other history."""
    append(chain, author.blocks(2))

    assert () == chain.history_consistency(0, 3)
    with pytest.raises(BlockNotFoundError):
        chain.history_inclusion(0, 4)
    with pytest.raises(BlockNotFoundError):
        chain.history_consistency(0, 4)


@pytest.fixture
def members():
    return MembershipChain(3)


@pytest.fixture
def members_chain(begin, members):
    with closing(begin(members.genesis)) as store:
        yield store


def test_blocks_that_change_the_members_are_listed(members_chain, members):
    assert [] == members_chain.change_indexes()
    append(members_chain, [members.record(), members.change(ChangeKind.ADD, 4), members.record()])
    append(members_chain, [members.change(ChangeKind.PROMOTE, 4)])
    append(members_chain, [members.change(ChangeKind.REMOVE, 1), members.record()])
    assert [2, 4, 5] == members_chain.change_indexes()


def test_truncation_removes_changes_from_the_list(members_chain, members):
    blocks = [members.change(ChangeKind.ADD, 4), members.record()]
    append(members_chain, [*blocks, members.change(ChangeKind.PROMOTE, 4)])
    assert [1, 3] == members_chain.change_indexes()
    other = MembershipChain(3)
    branch = [other.record(term=2), other.record(term=2), other.change(ChangeKind.ADD, 5, term=2)]
    members_chain.save(hard_state=None, truncate_from=1, blocks=branch)
    assert [3] == members_chain.change_indexes()
    members_chain.save(hard_state=None, truncate_from=3, blocks=())
    assert [] == members_chain.change_indexes()


def test_a_save_with_a_gap_is_refused(chain, author):
    blocks = author.blocks(3)
    with pytest.raises(AssertionError, match="contiguous"):
        append(chain, blocks[1:])
    append(chain, blocks[:2])
    with pytest.raises(AssertionError, match="contiguous"):
        append(chain, blocks[1:])
    with pytest.raises(AssertionError, match="contiguous"):
        chain.save(hard_state=None, truncate_from=1, blocks=blocks[1:])
    with pytest.raises(AssertionError, match="must start within the chain"):
        chain.save(hard_state=None, truncate_from=4, blocks=())

    assert chain.last_index == 2


def test_a_block_of_another_branch_is_refused(chain, author):
    """A block's previous hash must be the hash of the block before it."""
    append(chain, author.blocks(2))
    branch = Author(seed=8, genesis=author.genesis).blocks(3)
    with pytest.raises(AssertionError, match="must link to its parent"):
        append(chain, branch[2:])
    with pytest.raises(AssertionError, match="must link to its parent"):
        chain.save(hard_state=None, truncate_from=2, blocks=branch[1:])


def test_terms_never_fall_along_the_chain(chain, author):
    append(chain, author.blocks(1, term=3))
    author.tip = replace(author.tip, term=0)  # the sealer itself would refuse
    with pytest.raises(AssertionError, match="terms never decrease"):
        append(chain, author.blocks(1, term=2))


@pytest.mark.parametrize("truncate_from", [0, 1, 2])
def test_committed_blocks_are_never_truncated(chain, author, truncate_from):
    """Neither genesis nor a block within the saved commit index can be truncated."""
    chain.save(hard_state=HardState(1, None, 2), truncate_from=None, blocks=author.blocks(3))
    with pytest.raises(AssertionError, match="never truncated"):
        chain.save(hard_state=None, truncate_from=truncate_from, blocks=())

    assert chain.last_index == 3


@pytest.mark.parametrize(
    ("hard_state", "rule"),
    [
        (HardState(1, None, 0), "term never decreases"),
        (HardState(2, b"b" * 32, 0), "votes once"),
        (HardState(2, None, 0), "votes once"),
        (HardState(2, b"a" * 32, 1), "committed blocks must be saved"),
    ],
)
def test_a_hard_state_that_breaks_a_rule_is_refused(chain, hard_state, rule):
    """The term never decreases, a vote is never revoked, and only saved blocks are committed."""
    held = HardState(2, b"a" * 32, 0)
    chain.save(hard_state=held, truncate_from=None, blocks=())
    with pytest.raises(AssertionError, match=rule):
        chain.save(hard_state=hard_state, truncate_from=None, blocks=())

    assert held == chain.hard_state


def test_repair_accepts_only_the_original_block(chain, author):
    """Only the block that was saved at an index is accepted, and none beyond the end."""
    blocks = author.blocks(5)
    append(chain, blocks)
    other = Author(seed=8, genesis=author.genesis).blocks(6)

    assert [True] * 5 == [chain.repair(block) for block in blocks]
    assert [False] * 6 == [chain.repair(block) for block in other]
    assert blocks == chain.blocks(1, max_blocks=9, max_bytes=1 << 20)
    assert fold([author.genesis, *blocks]) == chain.tip(5)


def test_expected_hash_is_known_for_every_stored_block(chain, author):
    blocks = [author.genesis, *author.blocks(4)]
    append(chain, blocks[1:])
    assert [block.hash for block in blocks] == [chain.expected_hash(index) for index in range(5)]
    assert chain.expected_hash(5) is None


def test_quarantined_block_is_not_served_until_repaired(chain, author):
    """Its hash and the neighbouring blocks are still served."""
    blocks = author.blocks(5)
    append(chain, blocks)
    chain.quarantine(3)

    with pytest.raises(DamagedBlockError, match="quarantined"):
        chain.block(3)
    with pytest.raises(DamagedBlockError, match="quarantined") as caught:
        chain.blocks(1, max_blocks=9, max_bytes=1 << 20)
    assert caught.value.index == 3
    assert blocks[3:] == chain.blocks(4, max_blocks=9, max_bytes=1 << 20)
    assert blocks[2].hash == chain.expected_hash(3)
    assert blocks[2] == chain.stored_block(3), "what the disk has may be looked at"

    assert chain.repair(blocks[2])
    assert blocks == chain.blocks(1, max_blocks=9, max_bytes=1 << 20)


def test_a_truncation_ends_a_quarantine(chain, author):
    first = author.seal_for("alice")
    start = author.tip
    append(chain, [first, author.seal_for("bob")])
    chain.quarantine(2)
    author.back_to(start)
    second = author.seal_for("carol", term=2)
    chain.save(hard_state=None, truncate_from=2, blocks=[second])
    assert second == chain.block(2)


def test_members_get_the_blocks_that_others_read(chain, author):
    append(chain, author.blocks(5))
    expected = chain.blocks(2, max_blocks=3, max_bytes=1 << 20)
    assert expected == chain.blocks_for_members(2, max_blocks=3, max_bytes=1 << 20)
    chain.quarantine(3)
    with pytest.raises(DamagedBlockError):
        chain.blocks_for_members(2, max_blocks=3, max_bytes=1 << 20)


CONTRACT = frozenset(name for name in vars(Chain) if not name.startswith("_"))


def test_the_suite_covers_the_whole_contract():
    """This test fails if a method is added to the contract without a test in this file."""
    source = Path(__file__).read_text(encoding="utf-8")
    assert [] == sorted(name for name in CONTRACT if f"chain.{name}" not in source)


@pytest.mark.parametrize("kind", [ChainStore, MemoryChain])
def test_both_stores_implement_the_whole_contract(kind, author):
    """This includes methods that no caller uses on one of the stores yet."""
    has = {*vars(kind), *vars(MemoryChain(author.genesis)), "cluster_id"}
    assert [] == sorted(CONTRACT - has)


def test_empty_save_changes_nothing(chain, author):
    """The Raft core may request an empty save."""
    append(chain, author.blocks(2))
    before = snapshot(chain)
    chain.save(hard_state=None, truncate_from=None, blocks=())
    assert before == snapshot(chain)


def test_a_refused_save_changes_nothing(chain, author):
    append(chain, author.blocks(3))
    before = snapshot(chain)
    later = author.blocks(2)
    wrong = Author(seed=9, genesis=author.genesis).blocks(5)[-1]
    for truncate_from, blocks in ((None, [*later, wrong]), (2, later), (2, [wrong])):
        with pytest.raises(AssertionError):
            chain.save(hard_state=HardState(9), truncate_from=truncate_from, blocks=blocks)
        assert before == snapshot(chain)
    with pytest.raises(AssertionError):
        chain.save(hard_state=HardState(9, None, 6), truncate_from=None, blocks=later)
    assert before == snapshot(chain)
    append(chain, later)
    assert chain.last_index == 5


@pytest.mark.parametrize(("index", "size"), [(-1, 2), (2, 2), (0, 0)])
def test_inclusion_proof_outside_the_tree_is_refused(chain, author, index, size):
    """Such a request is a programming error."""
    append(chain, author.blocks(2))
    with pytest.raises(AssertionError):
        chain.history_inclusion(index, size)


@pytest.mark.parametrize(("old_size", "new_size"), [(-1, 2), (3, 2)])
def test_consistency_proof_to_a_smaller_size_is_refused(chain, author, old_size, new_size):
    """Such a request is a programming error."""
    append(chain, author.blocks(2))
    with pytest.raises(AssertionError):
        chain.history_consistency(old_size, new_size)


def test_closing_twice_is_harmless(chain):
    """Shutdown may close a store that a failed start has already closed."""
    chain.close()
    chain.close()


def snapshot(chain):
    blocks = chain.blocks(0, max_blocks=1_000, max_bytes=1 << 30)
    return chain.hard_state, chain.term_starts(), chain.tip(chain.last_index), blocks
