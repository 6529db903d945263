"""The messages with which members collect each other's signatures on heads and membership changes.

Raft does not depend on them.
"""

import datetime as dt
from typing import Annotated, Final

import msgspec

from bitnexus.consensus.block import MAX_USER_ID_BYTES
from bitnexus.consensus.membership.members import MAX_MEMBERS
from bitnexus.consensus.messages import Message

_Text = Annotated[str, msgspec.Meta(max_length=2_000)]
_Day = Annotated[str, msgspec.Meta(max_length=10)]
_Count = Annotated[int, msgspec.Meta(ge=0)]
Signatures = Annotated[dict[bytes, bytes], msgspec.Meta(max_length=MAX_MEMBERS)]
"""Ed25519 signatures by public key."""


class Period(msgspec.Struct, frozen=True, array_like=True):
    """A page of a short proof. Each cursor is a booking date, a block index and a position."""

    first: dt.date | None
    last: dt.date | None
    balance_only: bool
    after: tuple[_Day, _Count, _Count] | None
    next: tuple[_Day, _Count, _Count] | None
    has_first_lock: bool = False


class Subject(msgspec.Struct, frozen=True, array_like=True):
    """The head of `size` blocks or, at that head, an account's newest version or its `period`."""

    size: Annotated[int, msgspec.Meta(ge=1)]
    account: Annotated[str, msgspec.Meta(max_length=MAX_USER_ID_BYTES)] | None = None
    period: Period | None = None


class SignRequest(Message, frozen=True):
    """Requests a signature. The receiver derives the text to sign from its own applied blocks."""

    subject: Subject


class SignReply(Message, frozen=True):
    """The text that the sender signed or, if `signature` is empty, its reason for not signing."""

    subject: Subject
    text: _Text
    signature: bytes = b""


class SignedChanges(Message, frozen=True):
    """All signatures that the sender holds for changes of the voters, by block index."""

    signatures: dict[int, Signatures]
    wants_reply: bool


_TAG: Final = b"Sign"
_TAG_OFFSET: Final = 2
"""The tag follows the array header and the string header. It is checked before decoding."""
_decoder: Final = msgspec.msgpack.Decoder(SignRequest | SignReply | SignedChanges)


def decode_signing(raw: bytes) -> SignRequest | SignReply | SignedChanges | None:
    """Decode a message of this module. Return None for any other bytes."""
    if not raw.startswith(_TAG, _TAG_OFFSET):
        return None
    try:
        message: SignRequest | SignReply | SignedChanges = _decoder.decode(raw)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return message
