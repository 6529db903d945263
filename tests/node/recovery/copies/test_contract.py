"""One search gives the same result for both copies, and a gap in a copy hides no difference."""

import shutil
from contextlib import aclosing, asynccontextmanager, closing
from itertools import product

import psycopg
import pytest

from bitnexus.node.recovery.copies.compare import compare, proof_of, search
from bitnexus.node.recovery.copies.copy import (
    Ahead,
    Contained,
    Empty,
    Forked,
    GapError,
    Point,
    Span,
    Unreadable,
)
from bitnexus.node.recovery.copies.postgres import PostgresCopy
from bitnexus.node.recovery.copies.repository import RepositoryCopy
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from bitnexus.node.recovery.repository.writer import append_blocks
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import make_folder
from tests.storage.membership_chain import MembershipChain
from tests.storage.postgres.copies import copy_blocks

pytestmark = pytest.mark.asyncio
END = 8
STORED = MembershipChain(3, records=END).blocks
GAPS = {"none": (), "start": (0, 1, 2), "middle": (4, 5), "end": (7, 8)}


class InRepository:
    knows_a_lost_end = False

    def __init__(self, directory):
        self.directory = directory

    async def fill(self, blocks):
        repository = open_repository(str(self.directory))
        node = make_folder(self.directory.with_name("writer"), blocks, committed=0)
        with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
            list(append_blocks(repository, chain, after=None, through=0))
        shutil.rmtree(node)
        for block in blocks[1:]:
            repository.add([block])

    def lose(self, index):
        (self.directory / segment_name(index)).write_bytes(b"damaged")

    @asynccontextmanager
    async def open(self, cluster_id=STORED[0].hash):
        yield RepositoryCopy(open_repository(str(self.directory)), cluster_id)


class InPostgres:
    knows_a_lost_end = True

    def __init__(self, dsn):
        self.dsn = dsn

    async def fill(self, blocks):
        await copy_blocks(self.dsn, blocks)

    def lose(self, index):
        with psycopg.connect(self.dsn) as connection:
            connection.execute("DELETE FROM bitnexus.blocks WHERE index = %s", (index,))

    def open(self, cluster_id=STORED[0].hash):
        return aclosing(PostgresCopy(self.dsn, cluster_id))


@pytest.fixture(params=["repository", pytest.param("postgres", marks=pytest.mark.postgres)])
def place(request, tmp_path):
    if request.param == "postgres":
        return InPostgres(request.getfixturevalue("database"))
    return InRepository(tmp_path / "repository")


def chain_with(*, shared, last):
    """Return the blocks 0 to `last`, which equal the stored blocks up to `shared`."""
    chain = MembershipChain(3, records=shared)
    while chain.tip.index < last:
        chain.record(term=2)
    return chain.blocks


@pytest.mark.parametrize("gap", GAPS)
async def test_search_finds_the_first_readable_difference(place, gap):
    await place.fill(STORED)
    for index in GAPS[gap]:
        place.lose(index)
    has_end = END not in GAPS[gap] or place.knows_a_lost_end
    end = Point(END, STORED[END].hash if has_end else b"")
    known = [index for index in range(END) if index not in GAPS[gap]] + ([END] if has_end else [])
    async with place.open() as stored:
        for shared, last in product(range(END + 1), range(END + 3)):
            if shared > last:
                continue
            hashes = [block.hash for block in chain_with(shared=shared, last=last)]
            found = await search(stored, last, hashes.__getitem__)
            if different := [index for index in known if shared < index <= last]:
                assert Forked(different[0], end) == found, (shared, last)
            elif last < END:
                assert Ahead(last + 1, end) == found, (shared, last)
            elif has_end:
                assert Contained(end) == found, (shared, last)
            else:
                assert isinstance(found, Unreadable), (shared, last)


@pytest.mark.parametrize("gap", GAPS)
async def test_blocks_stop_at_a_gap_and_a_span_skips_it(place, gap):
    await place.fill(STORED)
    for index in GAPS[gap]:
        place.lose(index)
    async with place.open() as stored:
        for first, last in [(1, 3), (3, 3), (3, 6), (6, END), (END, END + 1)]:
            indexes = range(first, last + 1)
            lost = next((index for index in indexes if index in {*GAPS[gap], END + 1}), None)
            if lost is None:
                read = [block async for block in stored.blocks(first, last)]
                assert STORED[first : last + 1] == read
            else:
                with pytest.raises(GapError, match=f"block {lost}: "):
                    [block async for block in stored.blocks(first, last)]
        count = len(set(range(2, END + 1)).difference(GAPS[gap]))
        assert Span(count, count) == await stored.span_from(2)


async def test_compare_proves_a_branch_and_reports_an_unusable_copy(place, tmp_path):
    node = make_folder(tmp_path / "node", STORED[:4], committed=3)
    end = Point(END, STORED[END].hash)
    with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
        async with place.open() as stored:
            assert Empty() == await compare(stored, chain)
        await place.fill(STORED)
        async with place.open() as stored:
            proven = Ahead(4, end, proof_of(STORED[4]), last_term=STORED[END].term)
            assert proven == await compare(stored, chain)
        async with place.open(cluster_id=bytes(32)) as stored:
            assert "belongs to cluster" in (await compare(stored, chain)).reason
        place.lose(4)
        async with place.open() as stored:
            assert Ahead(4, end, proof=None) == await compare(stored, chain)
