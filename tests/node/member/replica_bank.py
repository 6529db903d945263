"""Whole replicas with real indexes and accounts, in virtual time."""

from contextlib import closing
from uuid import UUID

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import transaction_id
from bitnexus.node.protocol.input.operations import (
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.node.protocol.outcomes import Decided
from bitnexus.storage.index.store import IndexStore
from tests.node.replica_network import ReplicaNetwork

NAMES = [f"payee{number}" for number in range(499)]
SECOND_US = 1_000_000


class Bank(ReplicaNetwork):
    """Three replicas on chain format 2, with the accounts bank, ada and shop."""

    def begin(self, directory, stack):
        for number, host in enumerate(self.hosts.values()):
            index = IndexStore.open(directory / str(number), cluster_id=self.genesis.hash)
            host.index = stack.enter_context(closing(index))
            index.apply([self.genesis])
            self.start(host.member)
        self.elect()
        self.followers()[0].format_switch.request(2)
        self.run_for(200_000)
        self.decide(
            open_operation("bank", currency="EUR", floor=None),
            open_operation("ada", currency="EUR"),
            open_operation("shop", currency="EUR"),
        )
        return self

    def decide(self, *operations, at=None):
        outcomes = self.submit(at or self.leader, *operations, is_ordered=True)
        self.run_for(200_000)
        assert len(outcomes) == len(operations)
        return verdicts(outcomes)

    def flush(self):
        for host in self.hosts.values():
            if host.replica is not None:
                host.index.apply(self.chain_of(host.replica)[host.index.applied_index + 1 :])
                while not host.replica.flushed(host.index.applied_index):
                    pass

    def restart_all(self):
        self.flush()
        for member in self.hosts:
            self.crash(member)
            self.start(member)
        self.elect()

    def balances(self, name):
        accounts = [replica.books.applied.account(name) for replica in self.running]
        return {(account.balance, account.held) for account in accounts}


def pay(source, target, amount, **options):
    return transfer_operation(simple_postings(source, target, amount, "EUR"), **options)


def verdicts(outcomes):
    return [
        decode_decision(one.decision).reason or "ok" if isinstance(one, Decided) else one
        for one in outcomes
    ]


def count_per_step(bank, monkeypatch, owner, name, weigh=lambda *_: 1):
    """Returns a list of the weight of the calls to a function in each pump or received message."""
    steps, function = [0], getattr(owner, name)

    def counted(*arguments):
        steps[-1] += weigh(*arguments)
        return function(*arguments)

    def starting_a_step(method):
        return lambda *arguments: steps.append(0) or method(*arguments)

    monkeypatch.setattr(owner, name, counted)
    for replica in bank.running:
        for method in ("pump", "receive"):
            monkeypatch.setattr(replica, method, starting_a_step(getattr(replica, method)))
    return steps


def ids_of(raws):
    return [UUID(bytes=transaction_id(raw)) for raw in raws]
