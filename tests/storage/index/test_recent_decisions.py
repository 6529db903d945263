"""The in-memory index lists blocks with and without decisions in one order."""

from dataclasses import replace
from random import Random

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.storage.index.recent import Place, RecentIndex
from bitnexus.storage.index.subjects import kind_tag, listings_of
from tests.consensus.accounts.memory_books import PARENT, SEALER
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
