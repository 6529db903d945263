"""Seeded books and requests with unusual names, amounts and states."""

from itertools import repeat

import pytest
from msgspec import structs

from bitnexus.consensus.accounts.blocks import decide_block
from bitnexus.consensus.accounts.operations import MAX_HOLD_S, Signature, Signers
from bitnexus.consensus.accounts.results import AccountState, Controls, PeriodLock
from bitnexus.consensus.accounts.signatures import with_signatures
from bitnexus.consensus.block import encode_transaction
from bitnexus.node.protocol.input.operations import (
    follow_up_operation,
    open_operation,
    postings_of,
    transfer_operation,
    update_operation,
)
from tests.consensus.accounts.memory_books import MemoryBooks

SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(3, 300))]
NAMES = ["a", "ab", "b", "ü", "\U0010ffff", "x" * 31, "x" * 32, "y" * 256, *'cdefgh%"\\\n']
AMOUNTS = ["1", "2", "3", "10", "0.5", "0.25"] * 8 + [
    *("0.001", "0." + "0" * 17 + "1", "9" * 15, "9" * 17, "9" * 18, "9" * 36)
]
BALANCES = [0, 1, 300, 301, -300] + [10**6] * 15 + [10**18 - 1, 1 - 10**18, 10**18, 10**38 - 1]
VERSIONS = [1, 2**7 - 2, 2**8 - 2, 2**16 - 2, 2**32 - 2, 2**62 - 2]
KEYS = tuple(bytes(31) + bytes([number]) for number in range(16))
BYTES = [*b"\x00\x01\x7f\x80\xff-.0129Aa_", *range(0x90, 0xA4), *range(0xC0, 0xDD)]
SIGNERS = [None] * 6 + [Signers(1, KEYS[:1]), Signers(2, KEYS[:3]), Signers(1, KEYS[1:11])]


def mostly(random, usual, *others):
    return random.choice(others) if random.random() < 0.04 else usual


def make_books(random):
    books = MemoryBooks()
    for name in NAMES[1:]:
        floor = random.choice([None, None, 0, 0, -100, 100, mostly(random, 0, -(10**20))])
        books.accounts[name] = AccountState(
            name,
            mostly(random, "EUR", "EURO", "USD"),
            mostly(random, 2, 0, 3, 18),
            version=random.choice(VERSIONS),
            amount=0,
            balance=random.choice(BALANCES),
            held=random.choice([0, 0, 1, 100]),
            floor=floor,
            initial_floor=random.choice([floor, None]),
            closed=random.random() < 0.03,
            signers=random.choice(SIGNERS),
            initial_signers=random.choice(SIGNERS),
        )
        ceiling = books.accounts[name].balance + random.choice([-1, 0, 100, 300, 10**5, 10**20])
        controls = Controls(
            ceiling=random.choice([None, ceiling]),
            frozen=random.choice([None] * 6 + ["debits", "all"]),
            initial_ceiling=random.choice([None, 0]),
            metadata_id=random.choice([None, bytes(16)]),
        )
        if random.random() < 0.4:
            books.accounts[name] = structs.replace(books.accounts[name], controls=controls)
    books.lock = PeriodLock(random.choice([None, None, "1900-02-27", "1900-02-28"]))
    return books


def make_transfer(random):
    amount = random.choice(AMOUNTS)
    names = random.sample(NAMES, 2 * mostly(random, random.choice([1, 1, 2]), 7, 8))
    lines = [(name, "-" * (at % 2) + amount, "EUR") for at, name in enumerate(names)]
    lines += mostly(random, [], [("c", "0", "EUR")], [("c", "1", "USD"), ("d", "-1", "USD")])
    lines += mostly(random, [], [(names[0], "7", "EUR"), ("b", "-7", "EUR")])
    random.shuffle(lines)
    raw = transfer_operation(
        postings_of(lines),
        hold_s=random.choice([None] * 5 + [1, 1, 128, 70_000, MAX_HOLD_S]),
        if_version=mostly(random, None, {"b": 1}),
        date=random.choice([None, "2024-02-29", "1900-02-28", "0001-12-31"]),
        memo=random.choice([None, "m", "m" * 1024]),
        reference=random.choice([None, "r", "ü" * 128]),
        metadata=mostly(random, random.choice([None, {"a": [1, 0.5]}]), "m" * 60_000),
        operation_id=random.randbytes(16),
    )
    keys = [*random.sample(KEYS[:4], random.randrange(5)), *mostly(random, (), KEYS[:15], KEYS)]
    return with_signatures(raw, [Signature(key, bytes(64)) for key in keys])


def make_follow_up(random, originals):
    action = random.choice(["capture"] * 6 + ["void", "void", "reverse", "increase"])
    raw = follow_up_operation(
        action,
        random.choice(originals)[3:19],
        amount=random.choice([None if action != "increase" else "1"] * 60 + AMOUNTS),
        final=action != "capture" or mostly(random, True, False),
        date=random.choice([None, None, "2024-02-29", "1900-02-28"]),
        memo=random.choice([None, "own"]),
        reference=random.choice([None, "own"]),
        metadata=random.choice([None, {"a": 1}]),
        valid_until=mostly(random, None, "2999-01-01T00:00:00Z"),
        operation_id=random.randbytes(16),
    )
    return with_signatures(raw, [Signature(key, bytes(64)) for key in KEYS[: random.randrange(2)]])


def with_holds(random):
    """Returns books with holds, some of which are due, and requests that follow them up."""
    books = make_books(random)
    for name, account in books.accounts.items():
        if random.random() < 0.7:
            books.accounts[name] = structs.replace(account, floor=None, signers=None)
    books.follow(books.decide(*(make_transfer(random) for _ in range(150))))
    holds = [one for one, raw in books.decisions.items() if b"\xa4held" in raw]
    books.now_us = random.choice([999_999, 1_000_000, 128_000_000])
    for name in random.sample(NAMES[1:], 3):
        account = books.accounts[name]
        controls = Controls(ceiling=account.balance + 100, frozen=mostly(random, None, "all"))
        books.accounts[name] = structs.replace(account, controls=controls)
    requests = make_requests(random)[:60]
    originals = [books.decisions[one] for one in holds] * 2 + requests[:20]
    for _ in range(80):
        requests.insert(random.randrange(len(requests)), make_follow_up(random, originals))
    return books, requests, holds[::3]


def make_requests(random):
    def other():
        name, own = random.choice(NAMES[:-1]), random.randbytes(16)
        return random.choice(
            [
                open_operation(name, currency="EUR", operation_id=own),
                update_operation(name, floor=random.choice([None, "1"]), operation_id=own),
                encode_transaction(transaction_id=own, user_id=name, kind="transfer", payload=1),
            ]
        )

    return [other() if random.random() < 0.04 else make_transfer(random) for _ in range(150)]


def effects_of(changes):
    return changes.states, changes.holds, changes.status_changes


def decided(requests, books, salts=None, due_holds=()):
    salts = salts or repeat(b"s" * 16)
    changes = decide_block(
        requests, books, timestamp_us=books.now_us, due_holds=due_holds, salts=salts
    )
    return [*changes.records, *changes.decisions.values()], effects_of(changes)


def mutated(random, raw):
    at = random.randrange(len(raw))
    byte = bytes([random.choice([*BYTES, (raw[at] + 1) % 256, (raw[at] - 1) % 256])])
    return random.choice([raw[:at] + byte + raw[at + 1 :]] * 6 + [raw[:at], raw + byte])
