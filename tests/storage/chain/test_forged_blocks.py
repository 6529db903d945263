"""A forged but self-consistent block is never served, is reported, and is repaired by hash."""

from contextlib import closing

import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.proven import HeaderProofs
from bitnexus.storage.chain.rows import NODE, overwrite_block
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError
from tests.storage.chain_folder import MIB, drop, edit, flip, open_store
from tests.storage.forger import forge, forge_signature, put_forged

COUNT = 45
"""Blocks after genesis: trees of 32, 8, 4 and 2 blocks."""


@pytest.fixture
def blocks(path, author):
    sealed = author.blocks(COUNT)
    with closing(open_store(path, genesis=author.genesis)) as store:
        store.save(hard_state=HardState(1, None, COUNT), truncate_from=None, blocks=sealed)
    return [author.genesis, *sealed]


@pytest.fixture(params=[False, True], ids=["node", "reader"])
def chain(request, path):
    """A function that opens the chain for writing, like its node, or read-only."""
    return lambda: open_store(path, readonly=request.param)


def open_reader_copy(path):
    """Return a read-only view of the store, and a function that shows it the latest write.

    LMDB opens a file only once per process, so the view is of a copy that is overwritten in place.
    """
    file, copied = path / "data.mdb", path.with_name("beside") / "data.mdb"
    copied.parent.mkdir()
    copied.write_bytes(file.read_bytes())

    def show():
        with copied.open("r+b") as stream:
            stream.write(file.read_bytes())

    return ChainStore.open(copied.parent, readonly=True, locked=False), show


def repair_all(store, damaged, blocks):
    """Repair damaged blocks by their expected hashes, as a node does. Return their indexes."""
    repaired = []
    while True:
        try:
            store.blocks(damaged, max_blocks=len(blocks), max_bytes=MIB)
        except DamagedBlockError as error:
            index = error.index
        else:
            return repaired
        while store.expected_hash(index) is None:
            index += 1
        assert blocks[index].hash == store.expected_hash(index)
        assert store.repair(blocks[index])
        repaired.append(index)


@pytest.mark.parametrize("index", [1, 2, 30, 31, 32, 43, COUNT - 1])
@pytest.mark.parametrize("with_tree", [False, True])
def test_forged_block_is_damaged_and_others_are_read(path, blocks, chain, index, *, with_tree):
    put_forged(path, [index], with_tree=with_tree)
    with closing(chain()) as store:
        for block in blocks:
            if block.index != index:
                assert block == store.block(block.index)
                assert block.hash == store.header(block.index).hash
        with pytest.raises(DamagedBlockError) as caught:
            store.block(index)
        assert index == caught.value.index
        with pytest.raises(DamagedBlockError) as caught:
            store.blocks(0, max_blocks=COUNT + 1, max_bytes=MIB)
        assert index == caught.value.index
        for read in (store.stored_block, store.header):
            with pytest.raises(DamagedBlockError) as caught:
                read(index)
            assert index == caught.value.index
        assert blocks[index].hash == store.expected_hash(index)


@pytest.mark.parametrize("run", [[20, 21], [21, 22], [1, 2, 3, 4, 5], [40, 41, 42, 43, 44]])
@pytest.mark.parametrize("with_tree", [False, True])
def test_neighbouring_forged_blocks_are_repaired_one_after_the_other(
    path, blocks, run, *, with_tree
):
    put_forged(path, run, with_tree=with_tree)
    with closing(open_store(path)) as store:
        for index in run:
            with pytest.raises(DamagedBlockError):
                store.block(index)
        assert run == sorted(repair_all(store, run[0], blocks))
        assert blocks == store.blocks(0, max_blocks=COUNT + 1, max_bytes=MIB)


def test_expected_hash_never_comes_from_a_forged_header(path, blocks):
    put_forged(path, [20, 21])
    with closing(open_store(path)) as store:
        assert store.expected_hash(20) is None
        assert blocks[21].hash == store.expected_hash(21)


@pytest.mark.parametrize("level", [1, 2, 3, 4])
@pytest.mark.parametrize("change", [flip(3), drop])
def test_damaged_node_of_the_tree_harms_no_block(path, blocks, chain, level, change):
    for position in range(2):
        edit(path, "history", NODE.pack(level, position), change)
    with closing(chain()) as store:
        for block in blocks:
            assert block == store.block(block.index)
            assert block.hash == store.expected_hash(block.index)


def test_links_are_followed_in_slices(path, blocks, monkeypatch):
    """Without tree nodes the links are followed, and the verified range is remembered."""
    monkeypatch.setattr("bitnexus.storage.chain.proven.SLICE_HEADERS", 4)
    for position in range(16):
        edit(path, "history", NODE.pack(1, position), drop)
    with closing(open_store(path)) as store:
        assert blocks[3] == store.block(3)
        followed = []
        follow = HeaderProofs._follow

        def note(self, *arguments, **named):
            followed.append(arguments)
            return follow(self, *arguments, **named)

        monkeypatch.setattr(HeaderProofs, "_follow", note)
        assert blocks[2] == store.block(2)
        assert len(followed) <= 1


def test_forged_signature_is_found(path, blocks):
    forge_signature(path, 7)
    with closing(open_store(path)) as store:
        with pytest.raises(DamagedBlockError, match="not signed"):
            store.block(7)
        assert store.repair(blocks[7])
        assert blocks[7] == store.block(7)


@pytest.mark.parametrize("readonly", [False, True])
def test_forged_newest_block_is_not_trusted(path, blocks, *, readonly):
    put_forged(path, [COUNT])
    with pytest.raises(DamagedBlockError, match="not signed") as caught:
        open_store(path, readonly=readonly)
    assert blocks[-1].index == caught.value.index


def test_forged_block_makes_no_proof(path, blocks):
    put_forged(path, [20])
    with closing(open_store(path)) as store:
        with pytest.raises(DamagedBlockError):
            store.tip(20)
        with pytest.raises((DamagedBlockError, DamagedStoreError)):
            store.history_inclusion(20, 30)
        with pytest.raises(DamagedBlockError):
            store.history_consistency(21, 30)
    assert blocks


def test_reader_follows_what_a_node_appends_and_cuts_off(path, author):
    start = author.tip
    with closing(open_store(path, genesis=author.genesis)) as store:
        reader, show = open_reader_copy(path)
        with closing(reader):
            for length in (3, 1, 5, 2):
                author.back_to(start)
                sealed = author.blocks(length)
                cut = 1 if store.last_index else None
                store.save(hard_state=None, truncate_from=cut, blocks=sealed)
                show()
                for block in sealed:
                    assert block.hash == reader.header(block.index).hash
                    assert block == reader.block(block.index)
                    assert block.hash == reader.expected_hash(block.index)
                    assert block == store.stored_block(block.index)


def test_reader_trusts_no_appended_block_without_a_signature(path, author):
    with closing(open_store(path, genesis=author.genesis)) as store:
        reader, show = open_reader_copy(path)
        with closing(reader):
            sealed = author.blocks(4)
            store.save(hard_state=None, truncate_from=None, blocks=sealed)
            store._environment.write(
                lambda txn: overwrite_block(txn, store._databases, forge(sealed[-1])),
                needed_bytes=0,
                may_use_reserve=True,
            )
            show()
            assert sealed[:3] == reader.blocks(1, max_blocks=3, max_bytes=MIB)
            with pytest.raises(DamagedBlockError) as caught:
                reader.block(4)
            assert 4 == caught.value.index
