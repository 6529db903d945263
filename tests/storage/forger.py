"""Forges self-consistent blocks in a chain's file without a signing key."""

from contextlib import closing
from hashlib import sha256

import lmdb
import msgspec

from bitnexus.consensus.block import assemble_block, encode_transaction, transaction_id
from bitnexus.consensus.merkle import leaf_hash, node_hash, transactions_root
from bitnexus.storage.chain.rows import NODE, header_record
from bitnexus.storage.chain.write_marker import WriteMarker, put_write_marker
from bitnexus.storage.lmdb.environment import META
from tests.storage.chain_folder import key_of, open_store

FORGED_AMOUNT = 1_000_000_007


def forge(block, *, previous_hash=None):
    """Return the block with other amounts, a matching root, and a signature of zeros."""
    transactions = [
        encode_transaction(
            transaction_id=transaction_id(raw),
            user_id=msgspec.msgpack.decode(raw)[1],
            kind="deposit",
            payload={"amount": FORGED_AMOUNT},
        )
        for raw in block.transactions
    ]
    header = msgspec.structs.replace(
        block.header,
        transactions_root=transactions_root(transactions),
        previous_hash=previous_hash or block.previous_hash,
    )
    return assemble_block(header, bytes(64), transactions)


def put_forged(path, indexes, *, with_tree=False):
    """Replace these blocks with forged blocks, each linked to its predecessor.

    `with_tree` also recomputes the stored tree nodes above them, except for the peaks.
    """
    forged = []
    with closing(open_store(path, readonly=True)) as chain:
        hashes = [chain.header(index).hash for index in range(chain.last_index + 1)]
        for index in indexes:
            before = forged[-1].hash if forged and forged[-1].index == index - 1 else None
            forged.append(forge(chain.stored_block(index), previous_hash=before))
            hashes[index] = forged[-1].hash
    with lmdb.open(str(path), max_dbs=8, map_size=0, create=False) as environment:
        headers, bodies, history = (
            environment.open_db(name, create=False) for name in (b"headers", b"bodies", b"history")
        )
        with environment.begin(write=True) as transaction:
            for block in forged:
                transaction.put(key_of(block.index), header_record(block), db=headers)
                transaction.put(key_of(block.index), block.body, db=bodies)
            if with_tree:
                for key, node in _nodes(hashes):
                    transaction.put(key, node, db=history)
    return forged


def forge_signature(path, index):
    """Replace a block's signature with zeros, and recompute the header record's digest."""
    with closing(open_store(path, readonly=True)) as chain:
        block = chain.stored_block(index)
    record = msgspec.msgpack.encode(
        (block.header_bytes, bytes(64), sha256(block.header_bytes + bytes(64)).digest())
    )
    with lmdb.open(str(path), max_dbs=8, map_size=0, create=False) as environment:
        headers = environment.open_db(b"headers", create=False)
        with environment.begin(write=True) as transaction:
            transaction.put(key_of(index), record, db=headers)


def forge_last_write(path):
    """Forge the newest block, and update the write marker to match."""
    with closing(open_store(path)) as chain:
        last, state, owner = chain.last_index, chain.hard_state, chain.owner
    (forged,) = put_forged(path, [last])
    with lmdb.open(str(path), max_dbs=8, map_size=0, create=False) as environment:
        databases = {META: environment.open_db(META.encode(), create=False)}
        with environment.begin(write=True) as transaction:
            marker = WriteMarker(transaction.id(), state, last, forged.hash, (), owner=owner)
            put_write_marker(transaction, databases, marker)
    return forged


def _nodes(hashes):
    """Return the stored tree nodes over these blocks, except for the peaks.

    A forger cannot change the peaks, because the newest signed header's root covers them.
    """
    level, nodes, number = [leaf_hash(one) for one in hashes], [], 1
    while len(level) > 1:
        level = [node_hash(*level[at : at + 2]) for at in range(0, len(level) - 1, 2)]
        is_peak = len(hashes) >> number & 1
        inner = level[:-1] if is_peak else level
        nodes += [(NODE.pack(number, at), node) for at, node in enumerate(inner)]
        number += 1
    return nodes
