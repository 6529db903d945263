"""Honest and defective chains of payments, for tests of backups, restores and adoptions."""

from dataclasses import replace

from msgspec import structs

from bitnexus import Node
from bitnexus.cluster.offline.chain_builder import ChainEnd
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.node.config import load_config
from bitnexus.node.recovery.repository.repository import open_repository
from tests.consensus.accounts.payment_tables import build
from tests.node.real_nodes import free_ports
from tests.storage.bank import ANN, Bank, replaced_in, signed
from tests.storage.builders import CREATED_US, make_key
from tests.support.waiting import until

ACCOUNTS = """
    open bank floor=none
    open ada
    open bob
    open shop
    post bank=-110 ada=100 bob=10
    old: post ada=-20 shop=20 hold_s=99999
"""
PAYMENTS = """
    open loan floor=none ceiling=0
    order: draw bob,ada shop amount=30 if=shop::0 until=99999999999
    reverse order amount=5
    increase old amount=5 hold_s=200000
    capture old amount=10 final=no
    void old amount=1
    lapsing: draw ada shop up_to=8 hold_s=1
    capture lapsing amount=3 final=no
    open: post ada=-9 shop=9 hold_s=9000000
    increase open hold_s=31000000
    capture open amount=2 final=no
    capture old
    post loan=-4 bob=4 & draw bob loan
    post ada=-1 shop=1 & post bob=-1 loan=1
    draw bob shop at_least=0
    update bob frozen=all
    post ada=-1 bob=1
    lock 2020-03-31
    post ada=-1 shop=1 date=2020-03-31
"""
SAVE = "storage.chain.store.ChainStore.save"


def pay(bank, count=20):
    for _ in range(count):
        bank.decide(bank.transfer("bank", "ada", "1"))


def wrong_balance(bank):
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    bank.seal([replaced_in(decision, "4299", "9299")])


def decide(bank, table):
    """Seal one block for each row, and return the reasons of the declined operations."""
    reasons = []
    for row in table.strip().splitlines():
        texts = enumerate(map(str.strip, row.split("&")))
        requests = [build(text, f"{bank.tip.index}.{place}")[0] for place, text in texts]
        block = bank.decide(*(link(requests) if len(requests) > 1 else requests))
        reasons += [decode_decision(raw).reason for raw in block.transactions]
    return list(filter(None, reasons))


def false_decline(bank):
    bank.account = lambda _: None
    bank.decide(bank.transfer("bank", "ada", "1"))
    del bank.account


def chain_with(*defects):
    """Return a chain and the index of its last defect."""
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    member = Member("node-1", bytes(make_key(7).verify_key), peer, http)
    bank = Bank(genesis=genesis_block(Genesis("test", CREATED_US, (member,))))
    bank.trade()
    pay(bank)
    for defect in defects:
        defect(bank)
    index = bank.tip.index
    pay(bank)
    return bank.chain, index


async def run_until(folder, condition):
    async with Node(load_config(folder)) as node:
        await until(lambda: condition(node))
        return node.status()


def source_of(blocks, path):
    repository, starts = open_repository(str(path / "repository")), range(0, len(blocks), 7)
    for first in starts:
        repository.add(blocks[first : first + 7])
    head = ChainEnd(blocks[0].hash, len(blocks) - 1, blocks[-1].hash)
    return RepositorySource(repository, head, starts)


def wrong_signature(bank):
    pay(bank, 1)
    bank.chain[-1] = replace(bank.chain[-1], signature=bank.chain[-2].signature)


def wrong_body(bank):
    pay(bank, 1)
    bank.chain[-1] = replace(bank.chain[-1], body=bank.chain[-2].body)


def double_spend(bank):
    first, second = (bank.decided(bank.transfer("ada", "shop", "70")) for _ in range(2))
    bank.seal(first)
    bank.seal(second)


def reused_id(bank):
    old = transaction_id(bank.chain[-3].transactions[0])
    request = bank.transfer("bank", "ada", "1")
    bank.decide(request.replace(transaction_id(request), old))


def wrong_client_signature(bank):
    bank.decide(bank.open("vault", keys=[ANN], floor="-5"))
    pay(bank)
    bank.decide(signed(bytes(32), bank.transfer("vault", "bank", "5"), ANN))


def wrong_history(bank):
    history = bank.tip.history
    bank.tip = structs.replace(
        bank.tip, history=structs.replace(history, peaks=history.peaks[::-1])
    )
    pay(bank, 1)
