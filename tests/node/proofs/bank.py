"""A small deterministic chain with accounts, decided by the real rules, and proofs made from it.

`python -m tests.node.proofs.bank` prints the content of `tests/vectors/accounts.json`.
"""

import asyncio
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import shake_256
from itertools import count
from random import Random
from uuid import UUID

import msgspec

from bitnexus.consensus.accounts.blocks import BlockState, decide_block
from bitnexus.consensus.accounts.results import decisions_in
from bitnexus.consensus.block import Sealer, tip_after, transaction_id
from bitnexus.consensus.leaves import leaves_of
from bitnexus.node.proofs.make import ProofBuilder, StatementQuery
from bitnexus.node.protocol.input.operations import (
    conditional_record,
    id_of_key,
    open_operation,
    simple_postings,
    update_operation,
)
from bitnexus.node.protocol.outcomes import NodeReceipt
from bitnexus.storage.index.recent import Place
from tests.browser.proof_cases import KEYS, START_US, Chain, encode
from tests.node.fake_chain import FakeChain
from tests.storage.bank import ANN, BEN, EVE, signed
from tests.support.former_ids import follow_up_operation, transfer_operation

SECOND_US = 1_000_000


def time_of(index):
    return START_US + index * SECOND_US


def run(coroutine):
    """Run a coroutine on another thread, because Playwright occupies this thread's event loop."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, coroutine).result()


def fixed_salts(parent_hash):
    """Yield the vectors' salts. Salts are not part of the format, so `Sealer.salts` may change."""
    seed = b"bitnexus-salts" + bytes(KEYS["node1"]) + parent_hash
    for number in count():
        stream = shake_256(seed + msgspec.msgpack.encode((1, number))).digest(64 << number)
        yield from (stream[start : start + 16] for start in range(0, len(stream), 16))


class NoBooks:
    account = decision = status_change = last_record = staticmethod(lambda _key: None)
    locked_through = staticmethod(lambda: None)


class Bank:
    """Block `index` has the time `time_of(index)`. `ids` maps a request's name to its id."""

    def __init__(self, switches=(2,)):
        self.blocks, self.damaged, self.ids = Chain().blocks, set(), {}
        self.cluster_id = self.blocks[0].hash
        self._tip = tip_after(None, self.blocks[0])
        self._books = NoBooks()
        self._sealer = Sealer(KEYS["node1"], self.cluster_id, Random(1))
        for version in switches:
            self.seal([], version=version)

    def seal(self, transactions, **options):
        wall_us = time_of(len(self.blocks))
        block = self._sealer.seal(
            self._tip, term=1, transactions=transactions, wall_us=wall_us, **options
        )
        self.blocks.append(block)
        self._tip = tip_after(self._tip, block)

    def decide(self, due_holds=(), **requests):
        self.ids |= {name: transaction_id(raw) for name, raw in requests.items()}
        changes = decide_block(
            list(requests.values()),
            self._books,
            timestamp_us=time_of(len(self.blocks)),
            due_holds=due_holds,
            salts=fixed_salts(self._tip.hash),
        )
        self._books = BlockState(self._books, [], 0)
        self._books.changes = changes
        self.seal([*changes.records, *changes.decisions.values()])

    def builder(self, by="node2"):
        return ProofBuilder(FakeChain(self), cluster_id=self.cluster_id, signing_key=KEYS[by])

    def receipt(self, name):
        return next(
            NodeReceipt(self.ids[name], block.index, position, block.hash, block.timestamp_us)
            for block in self.blocks
            for position, raw in enumerate(block.transactions)
            if transaction_id(raw) == self.ids[name]
        )

    def decision(self, name, account=None, *, scope=None):
        made = self.builder().decision(self.receipt(name), len(self.blocks), account, scope=scope)
        return msgspec.to_builtins(run(made))

    def places(self, account, size=None):
        return [
            Place(block.index, position)
            for block in self.blocks[:size]
            for position, decision in decisions_in(block.transactions)
            if any(state.name == account for state in decision.accounts)
        ]

    def statement(self, account, *, limit=100, size=None, by="node2", **period):
        """Return the pages of a statement proof."""
        query = StatementQuery(account, size or len(self.blocks), **{"scope": None} | period)
        places = self.places(account, size)
        earlier = sum(time_of(place.index) < query.start_us for place in places)
        places, pages = places[max(earlier - 1, 0) :], []
        while places:
            made = self.builder(by).statement(query, places[:limit], has_more=len(places) > limit)
            page, last = run(made)
            pages.append(msgspec.to_builtins(page))
            places = [] if last is None else places[places.index(last) + 1 :]
        return pages


def lines(pages):
    return "".join(json.dumps(page) + "\n" for page in pages)


def pay(key, source, target, amount, **terms):
    return transfer_operation(simple_postings(source, target, amount, "EUR"), key=key, **terms)


def conditional(number, if_last):
    return conditional_record(
        transaction_id=bytes([number]) * 16,
        user_id="order-17",
        kind="shipped",
        payload={"weight": 1.0},
        if_last=if_last,
    )


def example_bank():
    """Every operation and outcome, in blocks 2 to 8. Ada ends with 77.01 EUR at version 11."""
    bank = Bank()
    ids = bank.ids
    bank.decide(
        bank=open_operation("bank", currency="EUR", floor=None, key="open"),
        ada=open_operation("ada", currency="EUR", key="open"),
        shop=open_operation("shop", currency="EUR", key="open"),
    )
    bank.decide(deposit=pay("deposit", "bank", "ada", "100.00", metadata={"rate": 1.0}))
    bank.decide(
        plain=encode({"n": 1}),
        payment=pay("order-17", "ada", "shop", "19.99"),
        decline=pay("order-18", "ada", "shop", "500.00"),
        versioned=pay("order-19", "ada", "shop", "1", if_version={"ada": 3}, memo="<b>Tea</b>"),
    )
    bank.decide(
        hold=pay("hold", "ada", "shop", "50", hold_s=600, if_version={"shop": 3}),
        second=pay("second", "ada", "shop", "5", hold_s=600),
        brief=pay("brief", "ada", "shop", "6", hold_s=1),
    )
    bank.decide(
        due_holds=[ids["brief"]],
        capture=follow_up_operation("capture", ids["hold"], amount="3", key="k"),
        void=follow_up_operation("void", ids["second"], key="k"),
    )
    ids["expiry"] = transaction_id(bank.blocks[-1].transactions[0])
    bank.decide(reversal=follow_up_operation("reverse", ids["versioned"], key="k"))
    bank.decide(
        update=update_operation("shop", floor="-5", key="k"),
        record=conditional(2, None),
        stale=conditional(3, None),
    )
    return bank


def signed_bank():
    """Signed requests of every shape. The vault needs ANN and BEN until its keys are removed."""
    bank = Bank()
    sign = partial(signed, bank.cluster_id)
    bank.decide(
        vault=open_operation(
            "vault", currency="EUR", floor=None, keys=[ANN, BEN], threshold=2, key="k"
        ),
        ada=sign(open_operation("ada", currency="EUR", key="k"), EVE),
    )
    bank.decide(
        payment=sign(pay("payment", "vault", "ada", "10", metadata={"rate": 1.0}), ANN, BEN),
        decline=sign(pay("decline", "vault", "ada", "10"), ANN),
        record=sign(encode({"n": 1}), EVE),
        conditional=sign(conditional(2, None), ANN),
    )
    bank.decide(
        adding=update_operation("ada", keys=[EVE], key="k"),
        removal=sign(update_operation("vault", keys=[], key="k"), ANN, BEN),
    )
    return bank


def block_vectors(bank):
    return [
        {
            "header": block.header_bytes.hex(),
            "hash": block.hash.hex(),
            "signature": block.signature.hex(),
            "transactions": [raw.hex() for raw in block.transactions],
            "leaves": [leaf.hex() for leaf in leaves_of(block.transactions)],
        }
        for block in bank.blocks
    ]


def vectors():
    bank = example_bank()
    return {
        "key": {
            "kind": "transfer",
            "scope": "ada",
            "key": "order-17",
            "id": str(UUID(bytes=id_of_key("transfer", "ada", "order-17"))),
        },
        "blocks": block_vectors(bank),
        "payment": bank.decision("payment", "ada"),
        "decline": bank.decision("decline", "ada"),
        "statement": bank.statement("ada", from_us=time_of(4), to_us=time_of(4), limit=2),
        "balance": bank.statement("ada", balance_only=True),
    }


if __name__ == "__main__":
    sys.stdout.write(json.dumps(vectors(), indent=1, ensure_ascii=False) + "\n")
