"""Verifies that a cluster member signed the newest block of a stored chain.

Every stored block is verified against the newest block, so the newest block needs another source of
trust. It must be signed by a member, according to the membership changes since genesis. Forging
such a block requires a member's private key.
"""

from collections.abc import Iterable

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from bitnexus.consensus.block import SIGNATURE_BYTES, Block, InvalidBlockError
from bitnexus.consensus.membership.history import Roster
from bitnexus.storage.chain.contract import StoredHeader
from bitnexus.storage.errors import DamagedBlockError


def check_signed(block: Block | StoredHeader) -> None:
    """Raise DamagedBlockError unless the block is signed by its sealer. Genesis is unsigned."""
    index, sealer = block.header.index, block.header.sealer
    if index == 0:
        if any(block.signature) or len(block.signature) != SIGNATURE_BYTES:
            raise DamagedBlockError(0, "it has a signature, but the genesis block must be unsigned")
        return
    try:
        VerifyKey(sealer).verify(block.hash, block.signature)
    except BadSignatureError, ValueError:
        raise DamagedBlockError(index, f"it is not signed by its sealer {sealer.hex()}") from None


def is_signed(block: Block | StoredHeader) -> bool:
    """Return True if the block passes `check_signed`."""
    try:
        check_signed(block)
    except DamagedBlockError:
        return False
    return True


def check_sealed(block: Block | StoredHeader, roster: Roster) -> None:
    """Raise DamagedBlockError unless a member sealed and signed the block."""
    index, sealer = block.header.index, block.header.sealer
    if index > 0 and sealer not in roster.electors(index):
        raise DamagedBlockError(index, f"its sealer {sealer.hex()} was not a member")
    check_signed(block)


def roster_of_signed(genesis: Block, changes: Iterable[Block]) -> Roster:
    """Build the membership history from genesis and the membership-change blocks.

    Raises DamagedBlockError if a change is invalid or was not signed by a member.
    """
    roster = Roster(genesis)
    for block in changes:
        try:
            roster.verify(block)
        except InvalidBlockError as error:
            raise DamagedBlockError(block.index, str(error)) from error
        roster.append(block)
        check_sealed(block, roster)
    return roster
