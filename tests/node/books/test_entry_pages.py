"""Pages return each entry once and never a wrong entry, and every way to a view agrees."""

import asyncio
import json
from collections import defaultdict
from functools import partial
from itertools import batched
from random import Random
from types import SimpleNamespace

import pytest
from msgspec import structs

from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import Draw
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.decisions import decode_stored
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.handlers.account_reads import cached_account_reply
from bitnexus.node.books import account_reads, read_budget
from bitnexus.node.books.account_reads import AccountReader, EntryQuery
from bitnexus.node.books.account_views import Recorded, account_view, entry_view, transfer_view
from bitnexus.node.books.decision_reads import state_in
from bitnexus.node.books.decision_sets import DecisionSet, with_known_original
from bitnexus.node.books.queries import QueryService
from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.node.protocol.input.operations import (
    follow_up_operation,
    open_operation,
    transfer_operation,
)
from bitnexus.node.protocol.outcomes import NodeReceipt
from bitnexus.storage.errors import DamagedBlockError, IndexMismatchError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import ACCOUNT, listings_of
from tests.consensus.accounts.memory_books import MemoryBooks, pay
from tests.consensus.accounts.payment_tables import check_table
from tests.consensus.accounts.random_books import (
    NAMES,
    SEEDS,
    make_books,
    make_follow_up,
    make_transfer,
)

BLOCK_ROWS = 3
RECEIPT = NodeReceipt(bytes(16), 1, 2, bytes(32), 0)


class History:
    """Serves decisions from blocks in memory, through an index that a test can falsify."""

    def __init__(self, decisions):
        self.subjects = defaultdict(list)
        self.ids = {}
        self.blocks = {}
        for number, raw in enumerate(decisions):
            place = Place(*divmod(BLOCK_ROWS + number, BLOCK_ROWS))
            time_us = place.index * 98_765_432_100
            block = SimpleNamespace(transactions=[], hash=bytes(32), timestamp_us=time_us)
            self.blocks.setdefault(place.index, block).transactions.append(raw)
            self.ids[raw[3:19]] = place
            for subject in listings_of([raw]).subjects:
                self.subjects[subject].append(place)
        self.last_index = max(self.blocks)
        queries = QueryService(self, self, self, recent=self.cached_block, on_fault=lambda _: None)
        self.reader = AccountReader(queries, cached={}.get, applied_index=lambda: self.last_index)

    def history(self, subject, *, after, limit, newest_first):
        places = sorted(self.subjects[subject], reverse=newest_first)
        return [at for at in places if (at < after if newest_first else at > after)][:limit]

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
        """Return the entries of each page, up to an error."""

        async def read():
            wanted = EntryQuery(account, self.last_index, limit, **options)
            pages = []
            while not pages or wanted.after:
                try:
                    entries, after = await self.reader.entries(wanted)
                except (DamagedBlockError, IndexMismatchError) as error:
                    return [*pages, type(error)]
                pages.append([json.loads(bytes(entry)) for entry in entries])
                wanted = structs.replace(wanted, after=after)
            return pages

        return asyncio.run(read())


def random_decisions(random):
    """Return transfers, draws and groups, and several generations of their follow-ups."""
    books = make_books(random)
    for name, account in books.accounts.items():
        if random.random() < 0.8:
            books.accounts[name] = structs.replace(account, floor=None, signers=None, closed=False)
    books.chain_format = 4
    holds = {}
    for _ in range(4):
        requests = [make_transfer(random) for _ in range(30)]
        for _ in range(4):
            target, *sources = random.sample(NAMES[1:], 3)
            draw = Draw(tuple(sources), target, "EUR", None, "2")
            hold_s = random.choice([None, 1])
            drawn = transfer_operation(draw, hold_s=hold_s, operation_id=random.randbytes(16))
            requests += link([drawn, pay(*sources, operation_id=random.randbytes(16))])
        accepted = [raw for raw in books.decisions.values() if not decode_decision(raw).reason]
        originals = accepted[-30:] + [books.decisions[hold] for hold in holds] * 3
        requests += [make_follow_up(random, originals) for _ in range(50) if originals]
        due = [hold for hold, change in holds.items() if change.deadline_us <= books.now_us]
        books.follow(books.decide(*requests, due_holds=due[:3]))
        books.now_us += 1_000_000
        holds = open_holds(books)
    return [with_some_author(random, raw) for raw in books.decisions.values()]


def open_holds(books):
    changes = [decode_decision(raw).status_change for raw in books.decisions.values()]
    newest = {change.transfer: change for change in changes if change}
    return {hold: change for hold, change in newest.items() if change.status == "held"}


def with_some_author(random, raw):
    stored = decode_stored(raw)
    author = random.choice([None, "a", "c" * 63])
    parts = stored.parts if author is None else [*stored.parts, bytes(16) + ENCODER.encode(author)]
    return ENCODER.encode(structs.replace(stored, parts=parts))


def joined(pages):
    return [entry for page in pages for entry in page]


@pytest.mark.parametrize("seed", SEEDS[:5])
def test_the_size_of_a_page_changes_no_entry(seed, monkeypatch):
    random = Random(seed)
    history = History(random_decisions(random))
    for account in NAMES[1:]:
        listed = history.subjects[ACCOUNT + account]
        (whole,) = history.pages(account, 1_000, newest_first=False, scope=None)
        assert listed == [Place(entry["index"], entry["position"]) for entry in whole]
        for limit in {1, 3, len(whole) - 1, len(whole)} - {-1, 0} if whole else ():
            pages = history.pages(account, limit, newest_first=True, scope=None)
            assert [list(page) for page in batched(whole[::-1], limit, strict=False)] == pages
        with monkeypatch.context() as patch:
            patch.setattr(account_reads, "PAGE_BYTES", random.choice([1, 5_000]))
            patch.setattr(read_budget, "RETURNED_BYTES", 3_000)
            pages = history.pages(account, 20, newest_first=False, scope=())
        assert [entry | {"author": None} for entry in whole] == joined(pages)
        assert pages[-1] or not whole


def test_a_page_ends_before_the_entry_that_exceeds_its_budget(monkeypatch):
    books = check_table()
    transfers = books.decide(*(pay("bank", "ada", operation_id=f"t{n}") for n in range(5)))
    monkeypatch.setattr(account_reads, "PAGE_BYTES", sum(map(len, transfers[:3])) - 1)
    assert 2 == len(History(transfers).pages("ada", 20, newest_first=False)[0])


@pytest.mark.parametrize("seed", SEEDS[:5])
def test_pages_are_right_until_they_need_a_damaged_block_or_a_false_place(seed):
    random = Random(seed)
    history = History(random_decisions(random))
    intact = {account: history.pages(account, 1) for account in NAMES[1:]}
    places = [*history.ids.values(), Place(1, BLOCK_ROWS)]
    for index in random.sample(sorted(history.blocks), 4):
        del history.blocks[index]
    for operation_id in random.sample(list(history.ids), 30):
        history.ids[operation_id] = random.choice([None, random.choice(places)])
    for account in random.sample(NAMES[1:], 4):
        listed = history.subjects[ACCOUNT + account]
        listed.append(random.choice([place for place in places if place not in listed]))
    for account, expected in intact.items():
        *pages, last = history.pages(account, 1)
        if last in (DamagedBlockError, IndexMismatchError):
            assert expected[: len(pages)] == pages
        else:
            assert expected == [*pages, last]
            assert len(history.subjects[ACCOUNT + account]) == len(joined(expected))


@pytest.mark.parametrize("decimals", [0, 2, 18])
def test_amounts_as_text_are_encoded_like_decimals(decimals):
    text = "".join(map(chr, range(1, 0x90))) + "\u2028\U0010ffff"
    books = MemoryBooks()
    terms = {"currency": "TOKEN", "decimals": decimals, "floor": None}
    books.follow(books.decide(*(open_operation(name, **terms) for name in ("a", text))))
    for units in ("1", "10", "9" * 18, "9" * 37):
        digits = units.zfill(decimals + 1)
        amount = f"{digits[:-decimals]}.{digits[-decimals:]}" if decimals else digits
        (raw,) = books.decide(pay("a", text, amount, "TOKEN", memo=text))
        recorded = Recorded.decode(RECEIPT, raw)
        for view in (
            partial(entry_view, recorded, state_in(recorded, text)),
            partial(transfer_view, recorded),
        ):
            assert encode_exact(view(None)) == encode_exact(view(None, number=str))
        entry = json.loads(encode_exact(entry_view(recorded, state_in(recorded, text), None, str)))
        assert (amount, text) == (entry["amount"], entry["memo"])


@pytest.mark.parametrize("seed", SEEDS[:5])
def test_originals_in_memory_complete_a_follow_up_like_originals_that_are_read(seed):
    raws = random_decisions(Random(seed))
    decisions = {decision.operation.id: decision for decision in map(decode_decision, raws)}
    reader = History(raws).reader.decisions

    async def compare():
        count = 0
        for operation_id, decision in decisions.items():
            recorded = await reader.known(operation_id)
            if decision.reason is None and (known := with_known_original(recorded, decisions.get)):
                assert await DecisionSet(reader).with_original(recorded) == known
                count += known.original is not None
        return count

    assert asyncio.run(compare()) > 0


def test_a_capture_shows_the_memo_of_its_hold_and_the_released_amount():
    books = check_table()
    books.now_us = 1_700_000_000_000_042
    hold, capture = (
        Recorded.decode(RECEIPT, raw)
        for raw in books.decide(
            pay("bank", "ada", "5", hold_s=60, operation_id="h", memo="Room 4"),
            follow_up_operation("capture", "h", amount="3.5"),
        )
    )
    captured = transfer_view(with_known_original(capture, lambda _: hold.decision), None)
    assert "2023-11-14T22:14:20.000042Z" == transfer_view(hold, None).expires_at
    assert ("Room 4", "1.50") == (captured.memo, str(captured.released[0].amount))


@pytest.mark.parametrize("seed", SEEDS[:5])
def test_an_account_in_memory_is_encoded_like_its_view_unless_it_has_metadata(seed):
    accounts = make_books(Random(seed)).accounts
    node = SimpleNamespace(account_at_hand=accounts.get, applied_index=7)
    for name, state in accounts.items():
        reply = cached_account_reply(node, name)
        if state.controls.metadata_id is None:
            assert encode_exact(account_view(state, 7)) == reply.body
        else:
            assert reply is None
