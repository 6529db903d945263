"""The requests to the date index process and its responses.

The process first reads the node's index secret. It then responds to each request in order. An
account is a name and the version that the account has at the requested block.
"""

import msgspec

from bitnexus.storage.dates.incoming import HoldKey
from bitnexus.storage.dates.tree import Key
from bitnexus.storage.errors import ChainDamage
from bitnexus.storage.index.recent import Place


class Advance(msgspec.Struct, tag=True):
    """Add some of the blocks up to `index`, which are committed. Save if there are none."""

    index: int
    sums: list[int] = []
    """The checksums of the next bodies, as in `IndexRequest`."""


class ReadTotals(msgspec.Struct, tag=True):
    """Return each account's totals before each key, or None for an account that is not indexed."""

    index: int
    accounts: list[tuple[str, int]]
    ends: list[Key]


class ReadPage(msgspec.Struct, tag=True):
    """Return `DateIndex.page`, or None if the account is not indexed."""

    index: int
    account: tuple[str, int]
    bounds: tuple[Key, Key]
    limit: int
    step: int


class ReadHolds(msgspec.Struct, tag=True):
    """Return `DateIndex.hold_places`, or None if the account has a later version."""

    index: int
    account: tuple[str, int]
    before: Place
    limit: int


class ReadIncoming(msgspec.Struct, tag=True):
    """Return `IncomingHolds.keys`."""

    index: int
    name: str
    after: HoldKey
    limit: int


class ReadMarks(msgspec.Struct, tag=True):
    """Return `DateIndex.marks`, or None if the account is not indexed."""

    index: int
    account: tuple[str, int]
    versions: list[int]


class ReadDeclines(msgspec.Struct, tag=True):
    """Return `Declines.places`."""

    index: int
    names: list[str]
    before: Place
    limit: int


class ReadDeclinedFollowUps(msgspec.Struct, tag=True):
    """Return `Declines.follow_ups`."""

    index: int
    original: bytes
    after: Place
    limit: int


class ReadReversed(msgspec.Struct, tag=True):
    """Return `Reversals.among`."""

    index: int
    ids: list[bytes]


class ReadOverriddenLock(msgspec.Struct, tag=True):
    """Return `DateIndex.overridden_lock` in a list, or None if the account is not indexed."""

    index: int
    account: tuple[str, int]
    first: int
    last: int


AccountRead = ReadPage | ReadMarks | ReadOverriddenLock
DeclinesRead = ReadDeclines | ReadDeclinedFollowUps
Read = ReadTotals | DeclinesRead | ReadReversed | ReadHolds | ReadIncoming | AccountRead


class Response(msgspec.Struct):
    """The state of the process after a request, and the result of a read."""

    last_index: int = 0
    saved_index: int = 0
    records_read: int = 0
    wait_reason: str = ""
    damage: ChainDamage | None = None
    result: msgspec.Raw = msgspec.Raw(b"null")
