"""Books in dictionaries, and a chain of sealed blocks on top of them."""

from random import Random

from nacl.signing import SigningKey

from bitnexus.consensus.accounts.blocks import check_decisions, decide_block
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import Sealer, Tip, check_content, encode_transaction
from bitnexus.consensus.merkle import CompactRange
from bitnexus.node.protocol.input.operations import postings_of, simple_postings, transfer_operation

PARENT = Tip(0, 0, bytes(32), 0, CompactRange.EMPTY.append(bytes(32)))
SEALER = Sealer(SigningKey(bytes(32)), bytes(32), Random(1))
RECORD = encode_transaction(transaction_id=bytes(16), user_id="ada", kind="transfer", payload=1)


class MemoryBooks:
    def __init__(self, chain_format=3):
        self.now_us = 0
        self.chain_format = chain_format
        self.lock = None
        self.accounts, self.decisions, self.status_changes, self.last_records = {}, {}, {}, {}
        self.account = self.accounts.get
        self.status_change = self.status_changes.get
        self.last_record = self.last_records.get

    def decision(self, operation_id):
        raw = self.decisions.get(operation_id)
        return raw and decode_decision(raw)

    def locked_through(self):
        return self.lock and self.lock.through

    def decide(self, *requests, due_holds=()):
        """Returns the transactions of the next block, without applying them."""
        salts = SEALER.salts(PARENT, len(self.decisions))
        changes = decide_block(
            requests,
            self,
            timestamp_us=self.now_us,
            due_holds=due_holds,
            salts=salts,
            chain_format=self.chain_format,
        )
        return [*changes.records, *changes.decisions.values()]

    def follow(self, transactions, chain_format=None):
        """Verifies a block of these transactions like a follower, and applies it."""
        block = SEALER.seal(PARENT, term=1, transactions=transactions, wall_us=self.now_us)
        check_content(block)
        changes = check_decisions(block, self, chain_format=chain_format or self.chain_format)
        self.accounts.update(changes.accounts)
        self.decisions.update(changes.decisions)
        self.status_changes.update(changes.status_changes)
        self.last_records.update(changes.last_records)
        self.lock = changes.lock or self.lock
        return block


def pay(source="bank", target="ada", amount="5", currency="EUR", **options):
    return transfer_operation(simple_postings(source, target, amount, currency), **options)


def post(*lines):
    return transfer_operation(postings_of(lines))
