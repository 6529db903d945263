"""Creates and verifies the evidence that another history of a cluster began with a recovery.

The evidence is a list of encoded blocks: block 0, and then each membership change and format switch
up to the recovery. Each block must be valid after the previous blocks. Evidence can omit a change,
so a key that the verifier's own chain has retired must not have sealed any block that is new to
that chain. A removed member or a replaced recovery key therefore cannot produce valid evidence.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import msgspec

from bitnexus.consensus.block import (
    Block,
    InvalidBlockError,
    Rule,
    check_content,
    check_signature,
    decode_block,
)
from bitnexus.consensus.membership.changes import (
    RecoveryKeyChange,
    is_membership_change,
    is_roster_change,
    recorded_change,
)
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.storage.chain.contract import Chain


@dataclass(frozen=True, slots=True)
class OtherRecovery:
    """A verified recovery that is not in the own chain."""

    block: Block
    member: str
    """The name of the member with which the other history continued."""
    evidence: Sequence[bytes]


class OwnHistory:
    """A snapshot of one chain's membership changes, against which evidence is verified."""

    def __init__(self, chain: Chain) -> None:
        """Read the changes. Raises StorageError."""
        self._blocks = [chain.block(index) for index in (0, *chain.change_indexes())]
        self.roster = Roster(self._blocks[0])
        for block in self._blocks[1:]:
            self.roster.append(block)

    @property
    def recovery_index(self) -> int:
        """The index of the chain's latest recovery, or 0 if it has none."""
        return self.roster.recovery_index

    def evidence(self) -> list[bytes]:
        """Return the evidence of the chain's latest recovery, which is empty if it has none."""
        last = self.recovery_index
        return [block.encode() for block in self._blocks if block.index <= last] if last else []

    def superseded_by(
        self, evidence: Sequence[bytes], ignored: Collection[str] = ()
    ) -> OtherRecovery | None:
        """Return the recovery in `evidence` if it supersedes this chain, and otherwise None.

        A recovery supersedes the chain if the chain lacks it and has no more recoveries than the
        evidence. `ignored` holds the hex hashes of overruled recoveries, and the public keys
        whose recoveries are overruled. Raises InvalidBlockError if the evidence is invalid.
        """
        blocks, other = self._replay(evidence)
        own = self.roster.incarnations
        if other.incarnation in own or len(other.incarnations) < len(own):
            return None
        known = {block.hash for block in self._blocks}
        new = [block for block in blocks if block.hash not in known]
        if any(one.hex() in ignored for block in new for one in (block.hash, block.header.sealer)):
            return None
        retired = self._retired_keys(other)
        for block in new:
            if block.header.sealer in retired:
                detail = f"block {block.index} has the retired sealer {block.header.sealer.hex()}"
                raise InvalidBlockError(Rule.MEMBERSHIP, detail)
        recovery = next(block for block in new if block.hash == other.incarnation)
        return OtherRecovery(recovery, other.recoveries[-1][2].name, evidence)

    def _replay(self, evidence: Sequence[bytes]) -> tuple[list[Block], Roster]:
        """Verify each block with the checks that a follower applies to a membership change."""
        blocks = self._blocks[:1]
        if not evidence or evidence[0] != blocks[0].encode():
            raise InvalidBlockError(Rule.CLUSTER, "the first block is not this cluster's block 0")
        roster = Roster(blocks[0])
        for block in map(decode_block, evidence[1:]):
            if block.header.cluster_id != blocks[0].hash:
                raise InvalidBlockError(Rule.CLUSTER, block.header.cluster_id.hex())
            check_signature(block)
            check_content(block)
            if block.index <= blocks[-1].index or not is_roster_change(block):
                raise InvalidBlockError(Rule.INDEX, f"block {block.index} is not the next change")
            if block.header.sealer not in roster.sealers(block):
                detail = f"the sealer {block.header.sealer.hex()} was not a member"
                raise InvalidBlockError(Rule.MEMBERSHIP, detail)
            roster.verify(block)
            roster.append(block)
            blocks.append(block)
        return blocks, roster

    def _retired_keys(self, other: Roster) -> set[bytes]:
        """Return the keys of removed members, and the replaced recovery keys.

        A recovery that `other` lacks retires no key, because the removed members did not consent.
        """
        roster = self.roster
        recoveries = zip(roster.recoveries, roster.incarnations[1:], strict=True)
        disputed = {index for (index, _, _), one in recoveries if one not in other.incarnations}
        former = roster.former(roster.latest_index)
        changes = (recorded_change(b).change for b in self._blocks[1:] if is_membership_change(b))
        recovery_keys = {one.public_key for one in changes if isinstance(one, RecoveryKeyChange)}
        removed = {key for key, (_, index) in former.items() if index not in disputed}
        return removed | {key for key in recovery_keys if key != roster.recovery_key}


def encode_evidence(evidence: Sequence[bytes]) -> str:
    """Return the contents of an evidence file: a JSON array of base64 strings."""
    return msgspec.json.encode(evidence).decode() + "\n"


def decode_evidence(content: bytes) -> list[bytes]:
    """Decode an evidence file without verifying it. Raises InvalidBlockError."""
    try:
        return msgspec.json.decode(content, type=list[bytes])
    except DECODE_ERRORS as error:
        raise InvalidBlockError(Rule.ENCODING, str(error)) from None
