"""Lookups in the in-memory window, and in window and store together during a flush."""

from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus.block import MAX_USER_ID_BYTES, transaction_id
from bitnexus.storage.index.outlines import Outline, outlines_of
from bitnexus.storage.index.recent import (
    Lookup,
    Place,
    RecentIndex,
    ids_of,
    user_of,
)
from tests.storage.builders import Author, make_transaction

USERS = ("alice", "bob", "böb")
chains_of_users = st.lists(st.lists(st.sampled_from(USERS), max_size=4), max_size=8)


@dataclass
class ListedRows:
    """A reference store: a list of rows that is sorted for each query."""

    rows: list[tuple[Place, bytes, str]] = field(default_factory=list)

    def add(self, block):
        for position, raw in enumerate(block.transactions):
            place = Place(block.index, position)
            self.rows.append((place, transaction_id(raw), user_of(raw).decode()))

    def places(self, ids):
        """Return the place of each id."""
        known = {row_id: place for place, row_id, _ in self.rows}
        return [known.get(wanted) for wanted in ids]

    def history(self, user_id, *, after, limit, newest_first, kind=None):
        """Return a page of a user's places."""
        assert kind is None
        places = [place for place, _, user in self.rows if user == user_id]
        places.sort(reverse=newest_first)
        if after is not None:
            places = [
                place for place in places if (place < after if newest_first else place > after)
            ]
        return places[:limit]


def seal_all(users):
    author = Author()
    return [author.seal_for(*names) for names in users]


@pytest.mark.parametrize(
    "user_id",
    ["a", "a" * 31, "a" * 32, "a" * 255, "a" * MAX_USER_ID_BYTES, "ü" * 16, "日" * 85],
)
def test_the_user_is_read_from_its_offset(user_id):
    """The lengths of the user ids cover each msgpack size prefix."""
    raw = make_transaction(Random(1), user_id=user_id)

    assert user_id == user_of(raw).decode()
    outline = Outline(transaction_id(raw), user_id, "deposit")
    assert [outline, outline] == outlines_of([raw, raw])


def test_ids_are_those_of_the_transactions():
    block = Author().seal_for("alice", "bob")

    assert [transaction_id(raw) for raw in block.transactions] == ids_of(block)


def test_empty_window_finds_nothing():
    recent = RecentIndex()

    assert (recent.first_index, recent.last_index, recent.transactions) == (None, None, 0)
    assert [None] == recent.places([b"i" * 16])
    assert b"i" * 16 not in recent
    assert [] == recent.history("alice", after=None, limit=10, newest_first=True)


def test_window_finds_blocks_until_they_are_dropped():
    blocks = seal_all([["alice", "bob"], [], ["alice"]])
    recent = RecentIndex()
    for block in blocks:
        recent.add(block)
    ids = [transaction_id(raw) for block in blocks for raw in block.transactions]

    assert (recent.first_index, recent.last_index, recent.transactions) == (1, 3, 3)
    assert [Place(1, 0), Place(1, 1), Place(3, 0)] == recent.places(ids)
    assert Place(3, 0) == recent.place(ids[2])
    assert ids[0] in recent

    recent.drop_through(1)
    assert (recent.first_index, recent.last_index, recent.transactions) == (2, 3, 1)
    assert [None, None, Place(3, 0)] == recent.places(ids)
    assert [] == recent.history("bob", after=None, limit=10, newest_first=True)

    recent.drop_through(7)
    assert (recent.first_index, recent.last_index, recent.transactions) == (None, None, 0)


def test_a_window_is_dropped_in_slices():
    """Dropping is split so that it does not stall the loop, and remaining blocks are found."""
    blocks = seal_all([["alice", "bob"]] * 4)
    recent = RecentIndex(dropped_at_once=3)
    for block in blocks:
        recent.add(block)
    assert not recent.drop_through(3)
    assert (recent.first_index, recent.transactions) == (3, 4)
    assert recent.drop_through(3)
    assert (recent.first_index, recent.transactions) == (4, 2)


@pytest.mark.parametrize("newest_first", [True, False])
def test_history_is_complete_between_two_slices(*, newest_first):
    """The store already has every block, and memory still serves its remaining blocks."""
    recent, store = RecentIndex(dropped_at_once=3), ListedRows()
    for block in seal_all([["alice", "bob", "alice"]] * 6):
        recent.add(block)
        store.add(block)
    lookup = Lookup(store, recent)

    def history():
        return lookup.history("alice", after=None, limit=99, newest_first=newest_first)

    whole = history()
    assert 12 == len(whole)
    is_dropped = False
    while not is_dropped:
        is_dropped = recent.drop_through(6)
        assert whole == history()


def test_a_window_has_no_gaps():
    blocks = seal_all([["alice"], ["alice"], ["alice"]])
    recent = RecentIndex()
    recent.add(blocks[0])
    for wrong in (blocks[0], blocks[2]):
        with pytest.raises(AssertionError, match="no gaps"):
            recent.add(wrong)


def test_duplicate_id_is_reported_with_both_places():
    """The duplicate may be in the same or another block, and lookups return its first place."""
    author = Author()
    raw, other, fresh = (make_transaction(author.random) for _ in range(3))
    recent = RecentIndex()
    recent.add(author.seal([other, raw]))
    for transactions, first, second in (
        ([raw], Place(1, 1), Place(2, 0)),
        ([fresh, raw, fresh], Place(1, 1), Place(3, 1)),
        ([other, fresh], Place(1, 0), Place(4, 0)),
    ):
        block = author.seal(transactions)
        assert ids_of(block) == recent.add(block)
        assert (first, second) == (recent.duplicate.first, recent.duplicate.second)
    wanted = [transaction_id(one) for one in (raw, other, fresh)]
    assert [Place(1, 1), Place(1, 0), Place(3, 0)] == recent.places(wanted)
    assert 8 == len(recent.history("alice", after=None, limit=9, newest_first=True))
    for index, left in ((1, 1), (2, 1), (3, 0), (4, 0)):
        recent.drop_through(index)
        assert left == recent.transactions


@given(users=chains_of_users, data=st.data())
def test_window_agrees_with_a_list(users, data):
    """The test varies the direction, cursor, limit and number of dropped blocks."""
    blocks = seal_all(users)
    recent, rows = RecentIndex(), ListedRows()
    dropped = data.draw(st.integers(0, len(blocks)))
    for block in blocks:
        recent.add(block)
    recent.drop_through(dropped)
    for block in blocks[dropped:]:
        rows.add(block)

    assert_same_answers(recent, rows, blocks, data)


@given(users=chains_of_users, data=st.data())
def test_look_ups_during_a_flush_miss_nothing_and_repeat_nothing(users, data):
    """The store may be any distance ahead of the blocks dropped from the window."""
    blocks = seal_all(users)
    recent, flushed, rows = RecentIndex(), ListedRows(), ListedRows()
    dropped = data.draw(st.integers(0, len(blocks)))
    flushed_through = data.draw(st.integers(dropped, len(blocks)))
    for block in blocks:
        recent.add(block)
        rows.add(block)
    recent.drop_through(dropped)
    for block in blocks[:flushed_through]:
        flushed.add(block)

    assert_same_answers(Lookup(flushed, recent), rows, blocks, data)


def assert_same_answers(asked, rows, blocks, data):
    ids = [transaction_id(raw) for block in blocks for raw in block.transactions]
    ids.append(b"unknown-id-16byt")
    assert rows.places(ids) == asked.places(ids)
    places = [Place(index, position) for index in range(len(blocks) + 2) for position in range(4)]
    after = data.draw(st.none() | st.sampled_from(places))
    limit = data.draw(st.integers(0, 9))
    for user_id in (*USERS, "nobody"):
        for newest_first in (False, True):
            assert rows.history(
                user_id, after=after, limit=limit, newest_first=newest_first
            ) == asked.history(user_id, after=after, limit=limit, newest_first=newest_first)


def test_pages_follow_each_other_while_blocks_move_to_the_store():
    """A reader sees each row once, even if a flush ends between two pages."""
    blocks = seal_all([["alice", "bob", "alice"]] * 6)
    for newest_first in (False, True):
        recent, flushed, rows = RecentIndex(), ListedRows(), ListedRows()
        for block in blocks:
            recent.add(block)
            rows.add(block)
        lookup = Lookup(flushed, recent)
        seen = []
        after = None
        for block in blocks:
            page = lookup.history("alice", after=after, limit=2, newest_first=newest_first)
            seen += page
            after = page[-1]
            flushed.add(block)
            if block.index % 2 == 0:
                recent.drop_through(block.index)
        assert seen == rows.history("alice", after=None, limit=99, newest_first=newest_first)


def test_prefetched_ids_need_no_read_until_a_block_is_added(monkeypatch):
    store, recent = ListedRows(), RecentIndex()
    lookup, (old, new) = Lookup(store, recent), Author().blocks(2)
    store.add(old)
    lookup.prefetch([old, new])
    assert [Place(1, 0)] == lookup.places(ids_of(old))
    with monkeypatch.context() as patch:
        patch.setattr(store, "places", None)
        assert [None] == lookup.places(ids_of(new))
    recent.add(new)
    store.add(new)
    recent.drop_through(new.index)
    assert [Place(2, 0)] == lookup.places(ids_of(new))
