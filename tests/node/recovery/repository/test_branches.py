"""A repository's branch is harmless only if all its blocks are valid, empty and of one format."""

import asyncio
from contextlib import closing
from functools import partial
from uuid import UUID

import pytest

from bitnexus.consensus.block import Sealer, assemble_block
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.protocol.input.operations import (
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.node.recovery.copies.compare import BranchCheck, compare
from bitnexus.node.recovery.copies.repository import RepositoryCopy
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from bitnexus.storage.chain.store import ChainStore
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.node.archive_stage import make_folder
from tests.storage.builders import make_key


def compared(repository, node):
    with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
        return asyncio.run(compare(RepositoryCopy(repository, chain.cluster_id), chain))


def switch(chain):
    sealer = Sealer(make_key(1), chain.genesis.hash, chain.random)
    return [sealer.seal(chain.tip, term=1, transactions=(), wall_us=0, version=2)]


LAST_BLOCKS = {
    "empty": lambda chain: [chain.seal()],
    "a payment": lambda chain: [chain.record()],
    "a format switch": switch,
    "a stranger's block": lambda chain: [chain.seal(by=9)],
    "a forged signature": lambda chain: [assemble_block(chain.seal().header, bytes(64), ())],
    "a gap": lambda chain: [chain.record(), chain.seal()][1:],
}


@pytest.mark.parametrize("last", LAST_BLOCKS)
def test_only_a_branch_of_valid_empty_blocks_is_harmless(node_at, member_chain, tmp_path, last):
    node, repository = node_at(30), open_repository(str(tmp_path / "repository"))
    member_chain.seal()
    member_chain.seal()
    repository.add(member_chain.blocks)
    repository.add(LAST_BLOCKS[last](member_chain))
    found = compared(repository, node)
    assert 31 == found.first
    assert (last == "empty") == found.is_harmless


@pytest.mark.parametrize(("expiries", "payments"), [(1, 0), (2, 0), (0, 1), (1, 1), (2, 1)])
def test_a_dropped_block_is_harmless_only_if_it_has_nothing_but_expiries(
    member_chain, tmp_path, expiries, payments
):
    books, holds = MemoryBooks(), [UUID(int=number + 1) for number in range(expiries)]
    pay = partial(transfer_operation, simple_postings("bank", "shop", "1", "EUR"))
    accounts = (open_operation(name, currency="EUR", floor=None) for name in ("bank", "shop"))
    books.follow(books.decide(*accounts, *(pay(hold_s=1, operation_id=one) for one in holds)))
    books.now_us += 60_000_000
    decisions = books.decide(*[pay()] * payments, due_holds=[one.bytes for one in holds])
    assert expiries + payments == len(decisions)

    sealer = Sealer(make_key(1), member_chain.genesis.hash, member_chain.random)
    block = sealer.seal(member_chain.tip, term=1, transactions=decisions, wall_us=0)
    member_chain.change(ChangeKind.RECOVER, 1, term=2)
    node = make_folder(tmp_path / "node", member_chain.blocks, committed=31)
    with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
        assert (payments == 0) == BranchCheck(chain, 31).accepts(block)


def test_a_branch_with_a_damaged_last_segment_is_not_harmless(node_at, member_chain, tmp_path):
    node, repository = node_at(30), open_repository(str(tmp_path / "repository"))
    member_chain.seal()
    repository.add(member_chain.blocks)
    repository.objects.create(segment_name(32), b"damaged")
    found = compared(repository, node)
    assert member_chain.blocks[31].hash == found.proof.hash
    assert not found.is_harmless
