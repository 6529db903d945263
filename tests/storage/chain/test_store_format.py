"""The store's format version follows the chain's last format switch, on every write path."""

from contextlib import closing
from hashlib import sha256

import msgspec
import pytest

from bitnexus.cluster.offline.chain_builder import ChainBuilder, ChainEnd
from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import Change, ChangeKind, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.storage.chain.last_write import check_pages
from bitnexus.storage.chain.rows import LAYOUT
from bitnexus.storage.chain.salvage import Salvage
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY
from bitnexus.storage.errors import FormatVersionError
from tests.storage.builders import RESERVE_BYTES
from tests.storage.chain_folder import MIB, append, edit, open_store, rows_of


def format_of(path):
    return dict(rows_of(path)[b"meta"])[b"format"]


def save(path, author, *blocks, truncate_from=None):
    with closing(open_store(path, genesis=author.genesis)) as store:
        store.save(hard_state=None, truncate_from=truncate_from, blocks=blocks)


def move(author):
    """Seal a membership change, which the store lists together with the switches."""
    members = Roster(author.genesis).latest
    old = members.members[0]
    change = Change(ChangeKind.MOVE, type(old)(old.name, old.public_key, old.peer, "moved:1"))
    return author.seal([change_transaction(change, members, change_id=bytes(16))])


def test_only_the_switch_raises_the_version(path, author):
    save(path, author, *author.blocks(2), author.seal(), move(author))
    assert b"chain/1" == format_of(path)

    save(path, author, author.seal(version=2), *author.blocks(1))
    assert b"chain/2" == format_of(path)
    with closing(open_store(path, readonly=True)) as store:
        assert [4, 5] == store.change_indexes()


def test_truncating_the_switch_lowers_the_version(path, author):
    save(path, author, move(author))
    before = author.tip
    save(path, author, author.seal(version=2))
    author.back_to(before)

    save(path, author, author.seal(term=2), truncate_from=2)
    assert b"chain/1" == format_of(path)


def test_truncating_a_later_change_keeps_the_version(path, author):
    save(path, author, author.seal(version=2))
    before = author.tip
    save(path, author, move(author))
    author.back_to(before)

    save(path, author, author.seal(term=2), truncate_from=2)
    assert b"chain/2" == format_of(path)


def test_truncating_the_second_switch_restores_the_first_format(path, author):
    save(path, author, author.seal(version=2))
    before = author.tip
    save(path, author, author.seal(version=3))
    assert b"chain/3" == format_of(path)
    author.back_to(before)

    save(path, author, author.seal(term=2), truncate_from=2)
    assert b"chain/2" == format_of(path)


def test_a_switch_can_replace_a_switch(path, author):
    save(path, author, author.seal(version=2))
    author.back_to(tip_after(None, author.genesis))

    save(path, author, author.seal(term=2), author.seal(term=2, version=2), truncate_from=1)
    assert b"chain/2" == format_of(path)


@pytest.mark.parametrize("version", [1, 2, 3])
def test_a_salvaged_store_has_the_format_of_its_chain(path, author, version):
    with closing(open_store(path, genesis=author.genesis)) as store:
        append(store, author.seal(version=version), *author.blocks(2))

    Salvage(path, author.genesis).rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    assert b"chain/%d" % version == format_of(path)


@pytest.mark.parametrize("version", [1, 2, 3])
def test_a_restored_store_has_the_format_of_its_chain(path, author, version):
    blocks = [author.genesis, author.seal(version=version), *author.blocks(2)]
    with closing(ChainBuilder(path, ChainEnd(blocks[0].hash, 3, blocks[3].hash))) as builder:
        for block in blocks:
            builder.add(block)
        builder.finish()

    assert b"chain/%d" % version == format_of(path)


def test_newer_chain_is_refused_before_its_rows_are_checked(path, author):
    """Pages are checked first, and a newer write marker may have more fields."""

    def lengthen(raw):
        value = msgspec.msgpack.encode([*msgspec.msgpack.decode(raw[32:]), "new"])
        return sha256(value).digest() + value

    save(path, author, *author.blocks(1))
    edit(path, "meta", WRITE_MARKER_KEY, lengthen)
    edit(path, "meta", b"format", lambda _: f"chain/{LAYOUT.newest_version + 1}".encode())
    with pytest.raises(FormatVersionError, match="a newer release wrote it"):
        check_pages(path, everything=False)
