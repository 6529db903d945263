"""Stopped clusters whose stored blocks a test can damage."""

from contextlib import closing
from random import Random

import lmdb
import msgspec

from bitnexus.consensus.block import Sealer, encode_transaction, tip_after
from bitnexus.consensus.membership.members import genesis_block, load_genesis
from bitnexus.consensus.ready import HardState
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.uuid7 import uuid7
from bitnexus.storage.index.store import IndexStore
from tests.node.real_nodes import cluster_folders
from tests.storage.chain_folder import edit, flip, key_of, open_store

PAYLOAD = "m" * 300
DEADLINE_S = 60.0
"""Allows for three nodes in one process on a busy machine."""


def quick(config):
    """Return the configuration with a scrubber that never pauses."""
    return msgspec.structs.replace(config, scrub_mb_per_s=1_000, scrub_pause_s=0)


def quiet(config):
    """Return the configuration without a scrubber."""
    return msgspec.structs.replace(config, scrub_mb_per_s=0)


async def record(node, count):
    """Record transactions of one user in separate blocks, and return those blocks."""
    receipts = [
        await node.record_transaction(user_id="ada", kind="note", payload=[number, PAYLOAD])
        for number in range(count)
    ]
    return [receipt.index for receipt in receipts]


def damage(config, name, indexes):
    """Flip a bit in a row of each of these blocks, while no node has the file open."""
    for index in indexes:
        edit(config.chain_dir, name, key_of(index), flip(40))


def rows_of(config):
    """Return the stored bytes of every block."""
    with lmdb.open(str(config.chain_dir), max_dbs=8, readonly=True) as environment:
        found = {}
        for name in (b"headers", b"bodies", b"terms", b"history"):
            database = environment.open_db(name, create=False)
            with environment.begin() as transaction, transaction.cursor(database) as cursor:
                found[name] = list(cursor)
        return found


def written(tmp_path, size, count):
    """Return the directories and blocks of a stopped cluster that has recorded transactions."""
    configs = [quiet(config) for config in cluster_folders(tmp_path, size)]
    blocks = write_chains(configs, [("ada", [number, PAYLOAD]) for number in range(count)])
    return configs, [block.index for block in blocks]


def write_chains(configs, notes):
    """Write a cluster's files with one block for each note, and return those blocks."""
    identities = [load_identity(config.identity_file) for config in configs]
    genesis = genesis_block(load_genesis(configs[0].genesis_file.read_text()))
    sealer = Sealer(identities[0].signing_key, genesis.hash, Random(1))
    transactions = [
        encode_transaction(transaction_id=uuid7().bytes, user_id=user, kind="note", payload=payload)
        for user, payload in notes
    ]
    blocks = [genesis]
    tip = tip_after(None, genesis)
    for content in [(), *((one,) for one in transactions)]:  # a leader's first block is empty
        blocks.append(sealer.seal(tip, term=1, transactions=content, wall_us=0))
        tip = tip_after(tip, blocks[-1])
    for config, identity in zip(configs, identities, strict=True):
        with closing(open_store(config.chain_dir, genesis=genesis)) as chain:
            for block in blocks[1:]:
                state = HardState(1, identities[0].public_key, block.index)
                chain.save(hard_state=state, truncate_from=None, blocks=[block])
        secret = identity.index_secret
        index = IndexStore.open(config.index_dir, cluster_id=genesis.hash, secret=secret)
        with closing(index):
            index.apply(blocks)
    return blocks[2:]
