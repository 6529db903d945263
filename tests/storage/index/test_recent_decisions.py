"""The in-memory index lists blocks with and without decisions in one order."""

from dataclasses import replace
from random import Random

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.protocol.input.operations import open_operation
from bitnexus.storage.index.recent import Place, RecentIndex
from bitnexus.storage.index.subjects import kind_tag, listings_of
from tests.consensus.accounts.memory_books import PARENT, SEALER, MemoryBooks, pay
from tests.consensus.accounts.random_books import NAMES, decided, make_books, make_requests


def make_body(random):
    records = [
        encode_transaction(transaction_id=random.randbytes(16), user_id=name, kind="k", payload=1)
        for name in random.choices(NAMES[:3], k=random.randrange(5))
    ]
    requests = make_requests(random)[: random.choice([0, 30])]
    return decided(records + requests, make_books(random))[0]


@pytest.mark.parametrize("seed", range(3))
def test_every_page_equals_a_scan_of_the_window(seed):
    random, recent, rows = Random(seed), RecentIndex(), []
    for index in range(1, 10):
        body = make_body(random)
        recent.add(replace(SEALER.seal(PARENT, term=1, transactions=body, wall_us=0), index=index))
        listings = listings_of(body)
        listed = zip(listings.positions, listings.subjects, listings.tags, strict=True)
        rows += [(Place(index, at), subject, tag) for at, subject, tag in listed if index > 3]
    recent.users("", after="", limit=1)
    assert recent.drop_through(3)
    for _ in range(2_000):
        subject, limit = random.choice(rows)[1], random.choice([0, 1, 2, 5])
        after, is_down = random.choice([None, *(row[0] for row in rows)]), random.random() < 0.5
        kind = random.choice([None, None, "transfer"])
        places = [
            at for at, one, tag in rows if one == subject and (not kind or tag == kind_tag(kind))
        ]
        places = [at for at in places if after is None or (at < after if is_down else at > after)]
        page = recent.history(subject, after=after, limit=limit, newest_first=is_down, kind=kind)
        assert sorted(places, reverse=is_down)[:limit] == page
    accounts = sorted({subject for _, subject, _ in rows if subject.startswith("\udcff")})
    assert accounts == recent.users("\udcff", after="", limit=99)


@pytest.mark.parametrize(("hold_s", "limit"), [(None, 14_000), (60, 5_000)])
def test_a_query_decodes_a_bounded_number_of_transfers(monkeypatch, hold_s, limit):
    """Each limit takes about 35 ms."""
    books = MemoryBooks()
    books.follow(books.decide(*(open_operation(name, currency="EUR", floor=None) for name in "ab")))
    block = books.follow(books.decide(*(pay("a", "b", hold_s=hold_s) for _ in range(500))))
    random, recent, decoded = Random(1), RecentIndex(), []
    monkeypatch.setattr(
        "bitnexus.storage.index.recent.listings_of",
        lambda raws: decoded.extend(raws) or listings_of([]),
    )
    for index in range(1, 50):
        recent.add(replace(block, index=index), [random.randbytes(16) for _ in range(500)])
    decoded.clear()
    recent.users("", after="", limit=1)
    assert limit / 2 < len(decoded) <= limit
