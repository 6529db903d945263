"""Seeded chains with accounts, decided by the real rules against in-memory books."""

from decimal import Decimal

from nacl.signing import SigningKey

from bitnexus.consensus.accounts.blocks import BlockChanges, decide_block
from bitnexus.consensus.accounts.operations import Signature
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.accounts.signatures import signed_bytes, with_signatures
from bitnexus.consensus.block import tip_after, transaction_id
from bitnexus.consensus.decisions import SALT_BYTES, decode_stored
from bitnexus.consensus.payload import ENCODER
from bitnexus.consensus.ready import HardState
from bitnexus.node.protocol.input import operations
from bitnexus.storage.chain.store import ChainStore
from tests.storage.builders import CREATED_US, Author, make_transaction

LARGE = "99999999999999999999.000000000000000001"
"""An amount with 38 digits."""
BALANCES = {
    "ada": Decimal("58.01"),
    "bank": Decimal("-100.00"),
    "mint": Decimal(f"-{LARGE}"),
    "shop": Decimal("41.99"),
    "whale": Decimal(LARGE),
}
"""The balances after `Bank.trade`."""
_SECRETS = {
    bytes(key.verify_key).hex(): key for key in (SigningKey(bytes([n]) * 32) for n in (1, 2, 3))
}
ANN, BEN, EVE = _SECRETS
"""Clients' public keys in hex. BEN sorts first, and EVE sorts last."""


def signed(cluster_id, raw, *keys):
    """Return a request with the signatures of these public keys."""
    message = signed_bytes(cluster_id, raw)
    return with_signatures(
        raw, [Signature(bytes.fromhex(key), _SECRETS[key].sign(message).signature) for key in keys]
    )


class Bank(Author):
    """Seals blocks of operations. `chain` holds every block, starting with genesis."""

    def __init__(self, **options):
        super().__init__(**options)
        self.chain = [self.genesis]
        self.now_us = CREATED_US
        self._changes = []

    def account(self, name):
        return self._newest("accounts", name)

    def decision(self, operation_id):
        raw = self._newest("decisions", operation_id)
        return raw and decode_decision(raw)

    def status_change(self, transfer_id):
        return self._newest("status_changes", transfer_id)

    def locked_through(self):
        lock = next(filter(None, (changes.lock for changes in reversed(self._changes))), None)
        return lock and lock.through

    def last_record(self, user_id):
        return self._newest("last_records", user_id)

    def _newest(self, table, key):
        found = (getattr(changes, table).get(key) for changes in reversed(self._changes))
        return next(filter(None, found), None)

    def seal(self, transactions=(), *, term=1, version=1):
        block = self._sealer.seal(
            self.tip, term=term, transactions=transactions, wall_us=self.now_us, version=version
        )
        self.tip = tip_after(self.tip, block)
        self.chain.append(block)
        self._changes.append(BlockChanges.of(block))
        return block

    def switch(self):
        """Seal the switch to chain format 2."""
        return self.seal(version=2)

    def decided(self, *requests, due_holds=()):
        """Return the transactions of a block with these requests, without sealing it."""
        salts = iter(lambda: self.random.randbytes(SALT_BYTES), None)
        changes = decide_block(
            requests, self, timestamp_us=self.now_us, due_holds=due_holds, salts=salts
        )
        return [*changes.records, *changes.decisions.values()]

    def decide(self, *requests, due_holds=()):
        """Seal a block with these requests."""
        return self.seal(self.decided(*requests, due_holds=due_holds))

    def open(self, name, currency="EUR", **terms):
        """Return the request that opens an account."""
        return operations.open_operation(name, currency=currency, **terms, **self._id())

    def transfer(self, source, target, amount, currency="EUR", **terms):
        """Return the request for a transfer."""
        postings = operations.simple_postings(source, target, amount, currency)
        return operations.transfer_operation(postings, **terms, **self._id())

    def follow_up(self, action, original, **terms):
        """Return the request that captures, voids or reverses the request `original`."""
        original_id = transaction_id(original).hex()
        return operations.follow_up_operation(action, original_id, **terms, **self._id())

    def conditional(self, user_id, last):
        """Return a record on the condition that the request `last` is its user's newest record."""
        return operations.conditional_record(
            transaction_id=self.random.randbytes(16),
            user_id=user_id,
            kind="shipped",
            payload={"box": 1e300},
            if_last=last and transaction_id(last).hex(),
        )

    def _id(self):
        return {"operation_id": self.random.randbytes(16).hex()}

    def trade(self):
        """Seal a plain block, the switch (block 2), and blocks 3 to 7 with every operation."""
        order = make_transaction(self.random, user_id="order")
        self.decide(order)
        self.switch()
        self.decide(
            self.open("bank", floor=None),
            self.open("ada"),
            self.open("shop"),
            self.open("mint", "GOLD", decimals=18, floor=None),
            self.open("whale", "GOLD", decimals=18),
            self.transfer("bank", "ada", "100", date="2025-01-31", metadata={"rate": 0.1}),
            self.transfer("mint", "whale", LARGE, "GOLD"),
        )
        holds = [self.transfer("ada", "shop", "10", hold_s=s, reference="hold") for s in (9, 9, 1)]
        refunded = self.transfer("ada", "shop", "5", reference="refunded")
        self.decide(
            make_transaction(self.random),
            self.transfer("ada", "shop", "39.99", memo="tab\t'ü\\", reference="order-17"),
            self.transfer("ada", "shop", "500", reference="order-18"),
            self.conditional("order", order),
            self.conditional("order", order),
            refunded,
            *holds,
        )
        self.decide(
            self.follow_up("capture", holds[0], amount="2"),
            self.follow_up("void", holds[1]),
            self.follow_up("reverse", refunded),
            self.follow_up("reverse", refunded),
            operations.update_operation("shop", floor="1.5", **self._id()),
        )
        self.now_us += 2_000_000
        self.decide(
            self.transfer("ada", "shop", "7", hold_s=60, reference="hold"),
            due_holds=[transaction_id(holds[2])],
        )
        self.seal_for("alice")
        return self.chain

    def trade_signed(self):
        """Seal the blocks of `trade`, and block 8 with signatures. No balance changes."""
        self.trade()
        cluster_id = self.genesis.hash
        self.decide(
            self.open("vault", keys=[ANN, BEN], threshold=2, floor="-5"),
            signed(cluster_id, self.transfer("vault", "bank", "5"), ANN, BEN),
            self.transfer("bank", "vault", "5"),
            signed(cluster_id, self.transfer("vault", "bank", "1"), ANN, EVE),
            signed(cluster_id, make_transaction(self.random, user_id="notary"), EVE),
            signed(cluster_id, self.conditional("parcel", None), ANN),
            operations.update_operation("whale", keys=[EVE], **self._id()),
            signed(cluster_id, operations.update_operation("whale", keys=[], **self._id()), EVE),
        )
        return self.chain


def stored_chain(path, blocks):
    """Create a store in which `blocks`, starting with genesis, are committed. Return it open."""
    chain = ChainStore.open(path, genesis=blocks[0], reserve_bytes=0)
    state = HardState(blocks[-1].term, None, blocks[-1].index)
    chain.save(hard_state=state, truncate_from=None, blocks=blocks[1:])
    return chain


def replaced_in(decision, old, new):
    """Return a decision in whose results the text `old` is replaced with `new`."""
    stored = decode_stored(decision)
    request, *results = stored.parts
    changed = [part.replace(ENCODER.encode(old), ENCODER.encode(new)) for part in results]
    assert changed != results
    return ENCODER.encode((stored.id, stored.verdict, [request, *changed]))
