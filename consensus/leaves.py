"""The Merkle leaves and the root of a block's transactions. `decisions.py` defines the leaves."""

from collections.abc import Sequence
from itertools import islice

from bitnexus.consensus.compiled import LIBRARY, hash_decisions
from bitnexus.consensus.decisions import RECORD_MARK, decode_stored, has_decisions, is_decision
from bitnexus.consensus.hashing import leaf_hashes
from bitnexus.consensus.merkle import transactions_root
from bitnexus.consensus.payload import ENCODER, InvalidTransactionError


def root_of_block(transactions: Sequence[bytes]) -> bytes:
    """Return the Merkle root of the leaves of a block's transactions. Raises like `leaves_of`."""
    root = None
    if LIBRARY is not None and has_decisions(transactions):
        root = hash_decisions(LIBRARY, transactions)
    return root or transactions_root(leaves_of(transactions))


def leaves_of(transactions: Sequence[bytes]) -> Sequence[bytes]:
    """Return the unhashed Merkle leaf of each transaction.

    Raises InvalidTransactionError unless every decision is canonically encoded, so the leaves
    determine every byte of the transactions.

    Twin: `ledger_hash_decisions` in `consensus/_account_index.c`.
    """
    if min(transactions, default=RECORD_MARK) >= RECORD_MARK:
        return transactions
    positions = [position for position, raw in enumerate(transactions) if is_decision(raw)]
    decisions = [decode_stored(transactions[position]) for position in positions]
    hashes = iter(leaf_hashes([part for decision in decisions for part in decision.parts]))
    leaves = list(transactions)
    for position, decision in zip(positions, decisions, strict=True):
        if ENCODER.encode(decision) != transactions[position]:
            raise InvalidTransactionError("decision", "is not in its canonical encoding")
        hidden = list(islice(hashes, len(decision.parts)))
        leaves[position] = ENCODER.encode((decision.id, decision.verdict, hidden))
    return leaves
