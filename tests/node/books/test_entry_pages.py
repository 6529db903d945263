"""A page of entries is the same with and without the C library, and usual entries use it."""

import asyncio
import tracemalloc
from collections import defaultdict
from random import Random
from types import SimpleNamespace

import pytest
from msgspec import structs

from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import Draw
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.compiled import LIBRARY
from bitnexus.consensus.decisions import decode_stored
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.books import account_reads, compiled_views, read_budget
from bitnexus.node.books.account_reads import AccountReader, EntryQuery
from bitnexus.node.books.queries import QueryService
from bitnexus.node.protocol.input.operations import (
    follow_up_operation,
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.storage.errors import DamagedBlockError, IndexMismatchError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import ACCOUNT, subjects_of
from tests.consensus.accounts.memory_books import MemoryBooks, pay
from tests.consensus.accounts.payment_tables import START, check_table, run
from tests.consensus.accounts.random_books import (
    NAMES,
    SEEDS,
    make_books,
    make_follow_up,
    make_transfer,
)

pytestmark = pytest.mark.skipif(LIBRARY is None, reason="no C compiler, so there is no fast path")

BLOCK_ROWS = 3
SCOPES = [None, (), ("c",)]


class History:
    """Serves decisions from blocks in memory, through an index that a test can falsify."""

    def __init__(self, decisions):
        self.subjects, self.ids, self.blocks = defaultdict(list), {}, {}
        for number, raw in enumerate(decisions):
            place = Place(*divmod(BLOCK_ROWS + number, BLOCK_ROWS))
            time_us = place.index * 98_765_432_100
            block = SimpleNamespace(transactions=[], hash=bytes(32), timestamp_us=time_us)
            self.blocks.setdefault(place.index, block).transactions.append(raw)
            self.ids[raw[3:19]] = place
            for subject in subjects_of(decode_decision(raw)):
                self.subjects[subject].append(place)
        self.last_index = max(self.blocks)
        queries = QueryService(self, self, self, recent=self.cached_block, on_fault=lambda _: None)
        self.reader = AccountReader(queries, cached={}.get, applied_index=lambda: self.last_index)

    def history(self, subject, *, after, limit, newest_first):
        places = sorted(self.subjects[subject], reverse=newest_first)
        return [one for one in places if (one < after if newest_first else one > after)][:limit]

    def places(self, ids):
        return list(map(self.ids.get, ids))

    def cached_block(self, index):
        return self.blocks.get(index)

    def row_offsets(self, _indexes):
        return {}

    def stored_rows(self, *_):
        return []

    def block(self, index):
        raise DamagedBlockError(index, "a flipped bit")

    def pages(self, account, limit, **options):
        """Return the entries, the cursor and the charged bytes of each page, up to an error."""

        async def read():
            wanted, pages = EntryQuery(account, self.last_index, limit, **options), []
            while not pages or wanted.after:
                try:
                    entries, after = await self.reader.entries(wanted)
                except (DamagedBlockError, IndexMismatchError) as error:
                    return [*pages, type(error)]
                pages.append((list(map(bytes, entries)), after, read_budget.charged_bytes()))
                wanted = structs.replace(wanted, after=after)
            return pages

        return asyncio.run(read())


def random_decisions(random):
    """Return transfers, draws and groups, and several generations of their follow-ups."""
    books = make_books(random)
    for name, account in books.accounts.items():
        if random.random() < 0.8:
            books.accounts[name] = structs.replace(account, floor=None, signers=None, closed=False)
    books.chain_format, holds = 4, {}
    for _ in range(4):
        requests = [make_transfer(random) for _ in range(30)]
        for _ in range(4):
            target, *sources = random.sample(NAMES[1:], 3)
            draw = Draw(tuple(sources), target, "EUR", None, "2")
            hold_s = random.choice([None, 1])
            drawn = transfer_operation(draw, hold_s=hold_s, operation_id=random.randbytes(16))
            requests += link([drawn, pay(*sources, operation_id=random.randbytes(16))])
        accepted = [raw for raw in books.decisions.values() if not decode_decision(raw).reason]
        originals = accepted[-30:] + [books.decisions[one] for one in holds] * 3
        requests += [make_follow_up(random, originals) for _ in range(50) if originals]
        due = [one for one, change in holds.items() if change.deadline_us <= books.now_us]
        books.follow(books.decide(*requests, due_holds=due[:3]))
        books.now_us += 1_000_000
        holds = open_holds(books)
    return [with_some_author(random, raw) for raw in books.decisions.values()]


def open_holds(books):
    changes = [decode_decision(raw).status_change for raw in books.decisions.values()]
    newest = {change.transfer: change for change in changes if change}
    return {one: change for one, change in newest.items() if change.status == "held"}


def with_some_author(random, raw):
    stored, author = decode_stored(raw), random.choice([None, "a", "c" * 63])
    parts = stored.parts if author is None else [*stored.parts, bytes(16) + ENCODER.encode(author)]
    return ENCODER.encode(structs.replace(stored, parts=parts))


def random_query(random):
    options = {"newest_first": random.random() < 0.5, "scope": random.choice(SCOPES)}
    return {"limit": random.choice([1, 3, 20, 1_000]), **options}


def both_ways(monkeypatch, history, account, **query):
    """Assert that Python alone returns the same pages, and return them."""
    pages = history.pages(account, **query)
    with monkeypatch.context() as patch:
        patch.setattr(compiled_views, "LIBRARY", None)
        assert history.pages(account, **query) == pages
    return pages


@pytest.fixture
def converted(monkeypatch):
    """Collect the entries that Python has converted."""
    entries, entry_view = [], account_reads.entry_view

    def observed(*arguments):
        entries.append(entry_view(*arguments))
        return entries[-1]

    monkeypatch.setattr(account_reads, "entry_view", observed)
    return entries


@pytest.mark.parametrize("seed", SEEDS[:15])
def test_both_ways_return_the_same_entries_and_cursors(seed, monkeypatch, converted):
    random = Random(seed)
    history, count = History(random_decisions(random)), 0
    for account in NAMES[1:]:
        monkeypatch.setattr(account_reads, "PAGE_BYTES", random.choice([5_000, 1 << 22]))
        monkeypatch.setattr(read_budget, "RETURNED_BYTES", random.choice([3_000, 1 << 22]))
        pages = both_ways(monkeypatch, history, account, **random_query(random))
        count += sum(len(entries) for entries, _, _ in pages)
    assert count <= len(converted) < 2 * count, "the library must take part"


@pytest.mark.parametrize("seed", SEEDS[:15])
def test_both_ways_fail_at_the_same_page(seed, monkeypatch):
    random = Random(seed)
    history = History(random_decisions(random))
    places = [*history.ids.values(), Place(1, BLOCK_ROWS)]
    for index in random.sample(sorted(history.blocks), 4):
        del history.blocks[index]
    for one in random.sample(list(history.ids), 30):
        history.ids[one] = random.choice([None, random.choice(places)])
    for account in random.sample(NAMES[1:], 4):
        listed = history.subjects[ACCOUNT + account]
        listed.append(random.choice([place for place in places if place not in listed]))
    ends = [both_ways(monkeypatch, history, one, limit=1)[-1] for one in NAMES[1:]]
    assert ends.count(DamagedBlockError) + ends.count(IndexMismatchError) >= 4


def test_python_converts_only_openings_updates_and_itemized_captures(monkeypatch, converted):
    books = check_table(START, MemoryBooks(4))
    usual = [
        "paid: post ada=-5 shop=4 fees=1",
        "reverse paid",
        "order: post ada=-5 shop=5 date=2024-02-29",
        "reverse order amount=2",
        "card: post ada=-5 shop=5 hold_s=9",
        "increase card amount=1",
        "void card amount=1",
        "room: post ada=-5 shop=5 hold_s=9",
        "captured: capture room amount=3 & post shop=-1 fees=1",
        "reverse captured",
        "voided: post ada=-5 shop=5 hold_s=9",
        "void voided",
        "draw ada,bob shop up_to=1",
        "late: post ada=-5 shop=5 hold_s=1 by=ab until=99",
        "expire late at=2",
    ]
    for row in [*usual, "capture card amount=1 final=no", "update ada frozen=all"]:
        assert {None} == {decision.reason for decision in run(books, row)}, row
    history = History(books.decisions.values())
    for limit in (1, 20):  # the originals are on other pages, or on the same page
        converted.clear()
        pages = history.pages("ada", limit)
        assert len(usual) + 4 == sum(len(entries) for entries, _, _ in pages)
        assert ["update", "capture", "open"] == [entry.kind for entry in converted]
        both_ways(monkeypatch, history, "ada", limit=limit)


@pytest.mark.parametrize("decimals", [0, 2, 18])
def test_both_ways_write_every_amount_and_character_alike(monkeypatch, converted, decimals):
    text = "".join(map(chr, range(1, 0x90))) + "\u2028\U0010ffff"
    books = MemoryBooks()
    terms = {"currency": "TOKEN", "decimals": decimals, "floor": None}
    books.follow(books.decide(*(open_operation(one, **terms) for one in ("a", text))))
    for units in ("1", "10", "9" * 18, "9" * 37):
        digits = units.zfill(decimals + 1)
        amount = f"{digits[:-decimals]}.{digits[-decimals:]}" if decimals else digits
        books.follow(books.decide(pay("a", text, amount, "TOKEN")))
    books.follow(books.decide(pay("a", text, "1", "TOKEN", memo=text, reference=text)))
    history = History(books.decisions.values())
    history.pages("a", 20)
    assert ["open"] == [entry.kind for entry in converted]
    for account in ("a", text):
        both_ways(monkeypatch, history, account, limit=20)


def test_entries_that_exceed_the_output_are_left_to_python(monkeypatch, converted):
    """Each capture inherits a memo that takes six times its size as JSON."""
    books = check_table()
    postings = simple_postings("ada", "shop", "50", "EUR")
    books.follow(books.decide(transfer_operation(postings, memo="\1" * 1024, operation_id="sale")))
    for _ in range(120):
        books.follow(books.decide(follow_up_operation("reverse", "sale", amount="0.01")))
    history = History(books.decisions.values())
    history.pages("ada", 1_000)
    assert 20 < len(converted) < 120
    both_ways(monkeypatch, history, "ada", limit=1_000)


@pytest.mark.parametrize("texts", [{"metadata": "m" * 3_700}, {"memo": "\1" * 1024}], ids=min)
def test_the_library_needs_about_as_much_memory_as_python(monkeypatch, texts):
    """The rows are as large as the library accepts, or have the most text for their size."""
    books = check_table()
    holds = [pay("bank", "ada", hold_s=9, operation_id=f"h{n}", **texts) for n in range(100)]
    books.follow(books.decide(*holds))
    books.follow(books.decide(*(follow_up_operation("capture", f"h{n}") for n in range(100))))
    history, peaks = History(books.decisions.values()), []
    for library in (None, LIBRARY):
        monkeypatch.setattr(compiled_views, "LIBRARY", library)
        tracemalloc.start()
        asyncio.run(history.reader.entries(EntryQuery("bank", history.last_index, 1_000)))
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.2 * peaks[0]


@pytest.mark.parametrize("seed", SEEDS[:15])
def test_the_library_stays_within_malformed_decisions(seed):
    """The sanitizers detect a violation. A node passes only verified decisions."""
    random = Random(seed)
    for raw in random_decisions(random):
        names = [state.name for state in decode_decision(raw).accounts] or ["a"]
        for _ in range(10):
            at = random.randrange(len(raw))
            changed = raw[:at] + random.randbytes(1) + raw[at + 1 :]
            stamps = [(2**64 - 1, 0, random.choice([0, 2**64 - 1]))] * 2
            _, truncated = compiled_views.describe_entries(
                [changed, raw[:at]], stamps, names[0], shows_authors=True
            )
            assert truncated is None
