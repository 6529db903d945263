"""Chooses the parts of a decision that a proof discloses, and finds their path in the block."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.accounts.operations import TransferTerms, decode_operation
from bitnexus.consensus.accounts.results import AccountState, DeclineFacts, decode_result
from bitnexus.consensus.decisions import SALT_BYTES, decode_stored
from bitnexus.consensus.hashing import leaf_hashes, parents_of
from bitnexus.consensus.leaves import leaves_of
from bitnexus.node.proofs.shapes import Disclosure

if TYPE_CHECKING:
    from bitnexus.consensus.accounts.results import Result
    from bitnexus.consensus.block import Block
    from bitnexus.node.access import Users


class BlockTree:
    """A block's Merkle tree, hashed once for any number of disclosures."""

    def __init__(self, block: Block) -> None:
        self._transactions = block.transactions
        self._leaves = leaves_of(block.transactions)
        self._levels = [leaf_hashes(self._leaves)]
        while len(self._levels[-1]) > 1:
            self._levels.append(parents_of(self._levels[-1]))

    def path(self, position: int) -> list[str]:
        """Return the inclusion path of the transaction at `position`, in hex."""
        siblings = ((level, (position >> height) ^ 1) for height, level in enumerate(self._levels))
        return [level[sibling].hex() for level, sibling in siblings if sibling < len(level)]

    def disclose(
        self,
        position: int,
        account: str | None,
        *,
        scope: Users | None,
        with_operation: bool = True,
    ) -> Disclosure:
        """Disclose a decision without the results of any account other than `account`.

        `scope` holds the accounts that the reader may see, or is None for all accounts. The
        operation is withheld if it states the version of an account outside the scope.
        """
        request, *results = decode_stored(self._transactions[position]).parts
        if with_operation and scope is not None:
            terms = decode_operation(request[SALT_BYTES:]).terms
            versions = terms.if_version if isinstance(terms, TransferTerms) else ()
            with_operation = all(name in scope for name, _ in versions)
        return Disclosure(
            position=position,
            path=self.path(position),
            leaf=self._leaves[position].hex(),
            operation=request.hex() if with_operation else None,
            results=[
                part.hex() for part in results if owner_of(decode_result(part)) in {None, account}
            ],
        )


def owner_of(result: Result) -> str | None:
    """Return the account that a result describes, or None if it describes no account."""
    if isinstance(result, AccountState):
        return result.name
    return result.account if isinstance(result, DeclineFacts) else None
