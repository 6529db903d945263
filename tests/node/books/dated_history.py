"""Random histories with dates out of order, and their reports according to the reference model."""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from uuid import UUID

import msgspec

from bitnexus import DeclinedError
from bitnexus.cluster.checker.bank_decoding import decode_recorded
from bitnexus.cluster.checker.bank_model import Bank
from bitnexus.consensus.accounts.operations import FORCE_FORMAT
from bitnexus.consensus.decisions import is_decision
from bitnexus.node.books.account_reads import EntryQuery
from bitnexus.node.books.account_tree import AccountTree, TreeQuery
from bitnexus.node.books.group_sums import Period
from bitnexus.node.books.period_reads import read_period
from bitnexus.node.books.statements import moment_before, statement_page
from bitnexus.node.proofs.make import DatedPeriod, StatementQuery
from bitnexus.node.protocol.input.times import parse_moment
from bitnexus.node.protocol.input.uuid7 import uuid_text

NAMES = ["ada", "bob", "zoë"]
OPEN_KINDS = {"transfer", "hold", "capture"}
DAYS = ["0001-01-01", "1999-12-31", "2020-01-31", "2020-02-01", "2020-02-02", "9999-12-31"]


async def extend(node, chance, count):
    """Record about `count` transfers and follow-ups, several in each block."""

    async def record(write, *arguments, **more):
        with suppress(DeclinedError):
            return await write(*arguments, date=chance.choice([None, *DAYS]), timeout_s=60, **more)

    async def payment(is_hold):
        amount = chance.randint(5, 10 ** chance.choice((1, 1, 1, 20)))
        parties, hold_s = chance.sample(NAMES, 2), 86_400 if is_hold else None
        first = await record(node.transfer, *parties, amount, "JPY", hold_s=hold_s)
        hold_id = first.id
        parts = [(node.capture, {"final": False}), (node.void, {}), (node.increase, {})]
        for _ in range(chance.randrange(5)):
            write, more = chance.choice(parts) if is_hold else (node.reverse, {})
            await record(write, first.id, amount=chance.randint(1, 4), **more)
        if is_hold and chance.randrange(3):
            first = await record(chance.choice((node.capture, node.void)), first.id) or first
        if is_hold and node.chain_format >= FORCE_FORMAT and chance.randrange(2):
            late = {"amount": chance.randint(1, 12), "final": chance.random() < 0.3}
            first = await record(node.capture, hold_id, force=True, **late)
        if amount % 3 == 0:
            await record(node.reverse, first.id)

    for name in NAMES:
        await node.open_account(name, currency="JPY", decimals=0, floor=None, timeout_s=60)
    for _ in range(count // 30):
        await asyncio.gather(*(payment(number % 3) for number in range(8)))


async def replay(node):
    """Return each account's (key, state, change of the held amount, hold), and past bookings."""
    bank, entries, bookings = Bank(), defaultdict(list), []
    for index in range(node.applied_index + 1):
        block = await node.block(index)
        bank.now_us, bank.chain_format = block.timestamp_us, node.chain_format
        today = datetime.fromtimestamp(block.timestamp_us // 10**6, UTC).date().isoformat()
        for position, raw in enumerate(block.transactions):
            if is_decision(raw):
                request = decode_recorded(raw).request
                key = request.date or today, index, position
                for name, state in bank.apply([request])[0].accounts.items():
                    change = state.held - (entries[name][-1][1].held if entries[name] else 0)
                    entries[name].append((key, state, int(change), request.original or request.id))
        bookings.append(dict(bank.bookings))
    return entries, bookings


def booked(entries, index):
    """Return (date, version, amount, balance, held) in booking order, as of a block."""
    rows, balance, holds = [], 0, Counter()
    for key, state, change, hold in sorted(one for one in entries if one[0][1] <= index):
        balance += int(state.amount)
        holds[hold] += change
        rows.append((key[0], state.version, int(state.amount), balance, (+holds).total()))
    return rows


async def check_reads(node, chance, count=3):
    """Compare every read by booking date with the model, at the newest block and at past blocks."""
    books, newest, (history, bookings) = node.books, node.applied_index, await replay(node)
    opened = history[NAMES[-1]][0][0][1]

    async def find(prefix, after, limit):
        return books.names(prefix, after=after, limit=limit)

    for index in (newest, *(chance.randint(opened, newest) for _ in range(count - 1))):
        first, last = sorted(chance.choices(DAYS, k=2))
        before = moment_before(parse_moment(first))
        period = Period(before.day if before else "", last)
        wanted = TreeQuery("", "", 9, is_flat=False, scope=None, period=period, index=index)
        tree = await AccountTree().page(books, wanted, find, within_s=600)
        accounts, _ = await books.accounts(NAMES, index=index, day=last)
        for name, account, row in zip(NAMES, accounts, tree.rows, strict=True):
            rows = [("", 0, 0, 0, 0), *booked(history[name], index)]
            opening = [one[3:] for one in rows if one[0] < first][-1]
            closing = [one[3:] for one in rows if one[0] <= last][-1]
            rows = [one for one in rows if first <= one[0] <= last and one[1] > 1]
            assert closing == (account.balance, account.held) == (row.own.balance, row.own.held)
            assert sum(max(0, one[2]) for one in rows) == row.own.money_in
            assert sum(max(0, -one[2]) for one in rows) == row.own.money_out
            step, bounds = chance.choice((1, -1)), map(parse_moment, (first, last))
            query = EntryQuery(name, index, 23, step < 0, *bounds, by_date=True)
            assert (opening, closing, rows[::step]) == await _statement(books, query)
            await check_statuses(books, name, index, bookings[index])
            dates = DatedPeriod(first, last, None)
            query = StatementQuery(name, index + 1, scope=None, dates=dates)
            proof = await read_period(books, query, None, 1000)
            assert (opening, closing) == (proof.opening, proof.closing)
            assert [(one[1], *one[3:]) for one in rows] == [one[1:] for one in proof.entries]
            balances = [state.balance for key, state, *_ in history[name] if key[1] <= index]
            held = max(state.held for _, state, *_ in history[name][: len(balances)])
            assert (min(balances), max(balances), held) == proof.extremes
            await _check_holds(books, name, index, history[name])
            await _check_incoming(books, name, index, bookings[index])
            sample, step = await books.sample(name, index, 2)
            assert balances[::-step][::-1] == [one.balance for one in sample]


async def _statement(books, query):
    rows = []
    while True:
        page, after = await statement_page(books, query, UTC)
        for row in map(msgspec.json.decode, page.rows):
            units = (int(row[field]) for field in ("amount", "balance", "held"))
            rows.append((row["date"], row["version"], *units))
        if after is None:
            opening = page.opening_balance, page.opening_held
            return opening, (page.closing_balance, page.closing_held), rows
        query = msgspec.structs.replace(query, after=after)


async def check_statuses(books, name, index, bookings):
    """Compare the statuses in an account's whole statement with the model, and return them."""
    page, _ = await statement_page(books, EntryQuery(name, index, 1000, by_date=True), UTC)
    rows = map(msgspec.json.decode, page.rows)
    found = {one["transfer"]: one["status"] for one in rows if one["kind"] in OPEN_KINDS}
    assert {key: bookings[UUID(key).bytes].status for key in found} == found
    return found


async def _check_holds(books, name, index, entries):
    reserved, listed, before = Counter(), [], None
    for key, _, change, hold in entries:
        reserved[uuid_text(hold)] += change if key[1] <= index else 0
    while True:
        holds, before = await books.holds.outgoing(name, index, before=before, limit=3, scope=None)
        listed += [msgspec.json.decode(one)["id"] for one in holds]
        if before is None:
            assert list(+reserved)[::-1] == listed
            return


async def _check_incoming(books, name, index, bookings):
    held = {uuid_text(key): one.remaining for key, one in bookings.items() if one.status == "held"}
    listed, after = [], None
    while True:
        holds, after = await books.holds.incoming(name, index, after=after, limit=3, scope=None)
        listed += [msgspec.json.decode(one)["id"] for one in holds]
        if after is None:
            assert sorted(key for key in held if held[key].get(name, 0) > 0) == sorted(listed)
            return


async def wait_saved(node):
    """Wait until the date index has saved every applied block."""
    await node.read_barrier(timeout_s=60)
    async with asyncio.timeout(120):
        while node._parts.core.dates._state.saved_index < node.applied_index:
            await node._parts.core.dates._progress.wait()
