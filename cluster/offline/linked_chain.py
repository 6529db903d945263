"""Verifies a chain cheaply, by its hash links and the signature of its last block.

Each block contains the hash of the previous block, so one signature authenticates all earlier
blocks. Only that signature and those of membership changes and format switches are verified,
starting from the cluster id.
`cluster.offline.audit` checks every rule for every block instead.
"""

from collections.abc import Callable, Sequence

from bitnexus.consensus.block import (
    FORMAT_VERSION,
    Block,
    InvalidBlockError,
    Rule,
    check_signature,
)
from bitnexus.consensus.membership.changes import is_roster_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.merkle import CompactRange, leaf_hash
from bitnexus.node.keys.chain_tokens import count_token_records
from bitnexus.node.proofs.signed_head import Head, HeadError, origin_of, parse_head
from bitnexus.node.proofs.verify import signers_of


class LinkedChain:
    """The state of a chain whose hash links have been verified from block 0 to `last`."""

    def __init__(self, genesis: Block, *, cluster_id: bytes | None = None) -> None:
        """Start at block 0. Raises InvalidBlockError if it is not the genesis of `cluster_id`."""
        if cluster_id is not None and genesis.hash != cluster_id:
            detail = f"{genesis.hash.hex()}, not {cluster_id.hex()}"
            raise InvalidBlockError(Rule.CLUSTER, detail)
        self.roster = Roster(genesis)
        self.cluster_id = genesis.hash
        self.last = genesis
        self.history = CompactRange.EMPTY.append(leaf_hash(genesis.hash))
        """The Merkle tree over the hashes of all blocks up to `last`."""
        self.change_hashes: list[tuple[int, bytes]] = []
        """The index and hash of each membership change and format switch."""
        self.token_records = 0

    @classmethod
    def continued(
        cls,
        block: Callable[[int], Block],
        *,
        cluster_id: bytes,
        history: CompactRange,
        change_hashes: Sequence[tuple[int, bytes]],
    ) -> LinkedChain:
        """Restore the state of an earlier run, reading only the blocks that are needed.

        Raises InvalidBlockError if genesis or a membership change differs from that run.
        """
        chain = cls(block(0), cluster_id=cluster_id)
        for index, known_hash in change_hashes:
            change = block(index)
            if change.hash != known_hash:
                raise InvalidBlockError(Rule.MEMBERSHIP, f"the hash of block {index} has changed")
            chain.roster.verify(change)
            chain.roster.append(change)
        chain.change_hashes = list(change_hashes)
        chain.history = history
        chain.last = block(history.size - 1)
        return chain

    @property
    def next_index(self) -> int:
        """The index of the next block."""
        return self.history.size

    @property
    def cluster_records(self) -> int:
        """The number of internal transactions: the genesis, membership and token records."""
        formats = {self.roster.format_at(index) for index, _ in self.change_hashes}
        switches = len(formats - {FORMAT_VERSION})  # a switch can skip a format
        return 1 + len(self.change_hashes) - switches + self.token_records

    @property
    def head(self) -> Head:
        """The unsigned head of all blocks up to `last`."""
        return Head(origin_of(self.cluster_id), self.history.size, self.history.root())

    def follow(self, block: Block) -> None:
        """Append the next block. The caller must have checked its body against its header.

        Raises:
            InvalidBlockError: it does not link to `last`, or has an invalid membership change.
        """
        header = block.header
        if header.index != self.next_index:
            raise InvalidBlockError(Rule.INDEX, f"{header.index}, not {self.next_index}")
        if header.cluster_id != self.cluster_id:
            raise InvalidBlockError(Rule.CLUSTER, "the block belongs to another cluster")
        if header.previous_hash != self.last.hash:
            detail = f"{header.previous_hash.hex()}, but block {self.last.index} has hash"
            raise InvalidBlockError(Rule.PREVIOUS_HASH, f"{detail} {self.last.hash.hex()}")
        self.roster.verify(block)
        if is_roster_change(block):
            self.roster.append(block)
            self._check_seal(block)
            self.change_hashes.append((block.index, block.hash))
        self.token_records += count_token_records(block, self.roster)
        self.last = block
        self.history = self.history.append(leaf_hash(block.hash))

    def check_last(self) -> None:
        """Verify the last block's signature, unless it is block 0. Raises InvalidBlockError."""
        if self.last.index > 0:
            self._check_seal(self.last)

    def _check_seal(self, block: Block) -> None:
        if (sealer := block.header.sealer) not in self.roster.electors(block.index):
            raise InvalidBlockError(Rule.SEALER, f"{sealer.hex()} is not a member")
        check_signature(block)


def head_signer(note: str, head: Head, roster: Roster) -> Member:
    """Return the member that signed `head` in `note`. Raises HeadError."""
    signed = parse_head(note)
    if signed.head != head:
        raise HeadError("the signed head does not match these blocks")
    known = signers_of(roster)
    return known[signed.verify(known)]
