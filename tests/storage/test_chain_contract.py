"""The contract of chain stores: the one in LMDB and the one in memory pass the same tests."""

from contextlib import closing
from functools import reduce
from pathlib import Path

import pytest

from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.contract import Chain
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from tests.storage.builders import Author
from tests.storage.chain_folder import open_store
from tests.storage.society import Society


@pytest.fixture(params=["lmdb", "memory"])
def begin(request, path):
    """Begin a chain of either kind with a genesis block."""
    if request.param == "memory":
        return MemoryChain
    return lambda genesis: open_store(path, genesis=genesis)


@pytest.fixture
def chain(begin, author):
    """A chain that holds genesis."""
    with closing(begin(author.genesis)) as store:
        yield store


def append(chain, blocks):
    """Save blocks and nothing else."""
    chain.save(hard_state=None, truncate_from=None, blocks=blocks)


def fold(blocks):
    """Return the tip after all of the blocks, genesis first."""
    tip = tip_after(None, blocks[0])
    return reduce(tip_after, blocks[1:], tip)


def test_a_new_chain_holds_genesis_alone(chain, author):
    """It begins with the genesis block, in term 0, and with a member that has never voted."""
    assert author.genesis.hash == chain.cluster_id
    assert chain.last_index == 0
    assert author.genesis == chain.block(0)
    assert HardState() == chain.hard_state
    assert [(0, 0)] == chain.term_starts()
    assert fold([author.genesis]) == chain.tip(0)


def test_saved_blocks_are_read_back_as_they_were(chain, author):
    """Every part of every block, its header alone, and the tip after it are what was saved."""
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
    """A vote needs no block, and a save without a hard state leaves the last one."""
    vote = HardState(1, b"v" * 32, 0)
    chain.save(hard_state=vote, truncate_from=None, blocks=())
    assert vote == chain.hard_state

    append(chain, author.blocks(2))
    assert vote == chain.hard_state

    chain.save(hard_state=HardState(2, None, 3), truncate_from=None, blocks=author.blocks(1))
    assert HardState(2, None, 3) == chain.hard_state


def test_a_truncation_may_stand_alone(chain, author):
    """A save may cut off without appending, down to genesis, and cut off nothing at the end."""
    append(chain, author.blocks(5))
    chain.save(hard_state=None, truncate_from=6, blocks=())
    assert chain.last_index == 5
    chain.save(hard_state=None, truncate_from=1, blocks=())

    assert chain.last_index == 0
    assert [(0, 0)] == chain.term_starts()
    assert fold([author.genesis]) == chain.tip(0)


def test_blocks_are_read_within_limits_of_count_and_bytes(chain, author):
    """As many as fit, in order, and at least one where there is one."""
    blocks = [author.genesis, *author.blocks(6)]
    append(chain, blocks[1:])
    two_bytes = blocks[2].size_bytes + blocks[3].size_bytes

    assert blocks[2:5] == chain.blocks(2, max_blocks=3, max_bytes=1 << 20)
    assert blocks[2:4] == chain.blocks(2, max_blocks=9, max_bytes=two_bytes)
    assert blocks[2:3] == chain.blocks(2, max_blocks=9, max_bytes=two_bytes - 1)
    assert blocks[2:3] == chain.blocks(2, max_blocks=9, max_bytes=0)
    assert blocks[5:] == chain.blocks(5, max_blocks=9, max_bytes=1 << 20)
    assert [] == chain.blocks(7, max_blocks=9, max_bytes=1 << 20)
    assert [] == chain.blocks(-1, max_blocks=9, max_bytes=1 << 20)


@pytest.mark.parametrize("index", [-1, 3, 1 << 40])
def test_a_block_beyond_the_chain_is_not_found(chain, author, index):
    """The error is a LookupError, and says where the chain ends."""
    append(chain, author.blocks(2))
    for read in (chain.block, chain.header, chain.tip):
        with pytest.raises(BlockNotFoundError, match="the chain ends at 2"):
            read(index)
    assert issubclass(BlockNotFoundError, LookupError)


def test_proofs_end_with_the_chain(chain, author):
    """There is no proof over blocks that are not there; the empty history is in every other."""
    append(chain, author.blocks(2))

    assert () == chain.history_consistency(0, 3)
    with pytest.raises(BlockNotFoundError):
        chain.history_inclusion(0, 4)
    with pytest.raises(BlockNotFoundError):
        chain.history_consistency(0, 4)


@pytest.fixture
def society():
    """Members that change; the fixture `society_chain` holds their genesis."""
    return Society(3)


@pytest.fixture
def society_chain(begin, society):
    """A chain that holds the society's genesis."""
    with closing(begin(society.genesis)) as store:
        yield store


def test_blocks_that_change_the_members_are_listed(society_chain, society):
    """In their order, whichever save they came with; a user's transactions are none."""
    assert [] == society_chain.change_indexes()
    append(society_chain, [society.record(), society.change(ChangeKind.ADD, 4), society.record()])
    append(society_chain, [society.change(ChangeKind.PROMOTE, 4)])
    append(society_chain, [society.change(ChangeKind.REMOVE, 1), society.record()])
    assert [2, 4, 5] == society_chain.change_indexes()


def test_a_truncation_takes_changes_back(society_chain, society):
    """Those of the new branch take their place, and a cut alone leaves fewer."""
    blocks = [society.change(ChangeKind.ADD, 4), society.record()]
    append(society_chain, [*blocks, society.change(ChangeKind.PROMOTE, 4)])
    assert [1, 3] == society_chain.change_indexes()
    other = Society(3)
    branch = [other.record(term=2), other.record(term=2), other.change(ChangeKind.ADD, 5, term=2)]
    society_chain.save(hard_state=None, truncate_from=1, blocks=branch)
    assert [3] == society_chain.change_indexes()
    society_chain.save(hard_state=None, truncate_from=3, blocks=())
    assert [] == society_chain.change_indexes()


def test_a_save_with_a_gap_is_refused(chain, author):
    """Neither a missing block nor one that is there already can be appended."""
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
    """A block names its parent by hash, and that must be the block before it."""
    append(chain, author.blocks(2))
    branch = Author(seed=8, genesis=author.genesis).blocks(3)
    with pytest.raises(AssertionError, match="must link to its parent"):
        append(chain, branch[2:])
    with pytest.raises(AssertionError, match="must link to its parent"):
        chain.save(hard_state=None, truncate_from=2, blocks=branch[1:])


def test_terms_never_fall_along_the_chain(chain, author):
    """A block of an older term than its parent's is refused."""
    append(chain, author.blocks(1, term=3))
    object.__setattr__(author.tip, "term", 0)  # the sealer itself would refuse
    with pytest.raises(AssertionError, match="terms never decrease"):
        append(chain, author.blocks(1, term=2))


@pytest.mark.parametrize("truncate_from", [0, 1, 2])
def test_committed_blocks_are_never_truncated(chain, author, truncate_from):
    """Neither genesis nor what the saved commit index covers can be cut off."""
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
    """A term does not fall, a vote is not taken back, and only saved blocks are committed."""
    held = HardState(2, b"a" * 32, 0)
    chain.save(hard_state=held, truncate_from=None, blocks=())
    with pytest.raises(AssertionError, match=rule):
        chain.save(hard_state=hard_state, truncate_from=None, blocks=())

    assert held == chain.hard_state


def test_a_block_can_be_put_back_in_its_place(chain, author):
    """The very block that was saved there, and no other one; what is beyond the end is none."""
    blocks = author.blocks(5)
    append(chain, blocks)
    other = Author(seed=8, genesis=author.genesis).blocks(6)

    assert [True] * 5 == [chain.repair(block) for block in blocks]
    assert [False] * 6 == [chain.repair(block) for block in other]
    assert blocks == chain.blocks(1, max_blocks=9, max_bytes=1 << 20)
    assert fold([author.genesis, *blocks]) == chain.tip(5)


def test_the_hash_that_belongs_to_an_index_is_known(chain, author):
    """Of every block that there is, and of no other."""
    blocks = [author.genesis, *author.blocks(4)]
    append(chain, blocks[1:])
    assert [block.hash for block in blocks] == [chain.expected_hash(index) for index in range(5)]
    assert chain.expected_hash(5) is None


def test_a_quarantined_block_is_given_to_nobody(chain, author):
    """Until it is repaired; the blocks beside it, and its hash, are."""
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
    """What comes in the place of a damaged block that was cut off is another block."""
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
    """A method that is added to the contract is tried here, on both stores, or this is red."""
    source = Path(__file__).read_text(encoding="utf-8")
    assert [] == sorted(name for name in CONTRACT if f"chain.{name}" not in source)


@pytest.mark.parametrize("kind", [ChainStore, MemoryChain])
def test_both_stores_implement_the_whole_contract(kind, author):
    """Also what no program asks of one of them yet."""
    has = {*vars(kind), *vars(MemoryChain(author.genesis)), "cluster_id"}
    assert [] == sorted(CONTRACT - has)


def test_a_save_of_nothing_changes_nothing(chain, author):
    """As the core may ask for one."""
    append(chain, author.blocks(2))
    before = look(chain)
    chain.save(hard_state=None, truncate_from=None, blocks=())
    assert before == look(chain)


def test_a_refused_save_changes_nothing(chain, author):
    """Neither its state nor the blocks before the wrong one, nor the cut before them."""
    append(chain, author.blocks(3))
    before = look(chain)
    later = author.blocks(2)
    wrong = Author(seed=9, genesis=author.genesis).blocks(5)[-1]
    for truncate_from, blocks in ((None, [*later, wrong]), (2, later), (2, [wrong])):
        with pytest.raises(AssertionError):
            chain.save(hard_state=HardState(9), truncate_from=truncate_from, blocks=blocks)
        assert before == look(chain)
    with pytest.raises(AssertionError):
        chain.save(hard_state=HardState(9, None, 6), truncate_from=None, blocks=later)
    assert before == look(chain)
    append(chain, later)
    assert chain.last_index == 5


@pytest.mark.parametrize(("index", "size"), [(-1, 2), (2, 2), (0, 0)])
def test_a_proof_of_what_is_not_within_is_refused(chain, author, index, size):
    """Asking for it is a fault of the program."""
    append(chain, author.blocks(2))
    with pytest.raises(AssertionError):
        chain.history_inclusion(index, size)


@pytest.mark.parametrize(("old_size", "new_size"), [(-1, 2), (3, 2)])
def test_a_history_does_not_shrink(chain, author, old_size, new_size):
    """Asking for a proof of that is a fault of the program."""
    append(chain, author.blocks(2))
    with pytest.raises(AssertionError):
        chain.history_consistency(old_size, new_size)


def test_closing_twice_is_harmless(chain):
    """A stop may come upon what a failed start has closed."""
    chain.close()
    chain.close()


def look(chain):
    """All that can be seen of a chain."""
    blocks = chain.blocks(0, max_blocks=1_000, max_bytes=1 << 30)
    return chain.hard_state, chain.term_starts(), chain.tip(chain.last_index), blocks
