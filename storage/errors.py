"""Storage exceptions, one class for each failure that callers handle differently.

Each message is one line and names the directory or the block. A programming error (a gap in a save,
a truncation of committed blocks) raises AssertionError instead and must not be caught.
"""

from pathlib import Path
from typing import Final, NamedTuple

from bitnexus.consensus.errors import PicklableError


class StorageError(PicklableError):
    """Base class of all storage errors."""


class StoreMissingError(StorageError):
    """The directory contains no store, and the caller did not ask to create one."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path}: no store found in this directory")
        self.path = path


class FormatVersionError(StorageError):
    """The store has an unsupported format version. The store is left unchanged."""

    def __init__(self, path: Path, *, found: str, expected: str) -> None:
        text = f"{path}: has format version {found}, but this release reads {expected}"
        if found.isdecimal() and int(found) > int(expected):
            text += "; a newer release wrote it, so use that release"
        super().__init__(text)
        self.path = path
        self.found = found
        self.expected = expected


class WrongClusterError(StorageError):
    """The store belongs to another cluster. Both ids are 32 bytes."""

    def __init__(self, path: Path, *, found: bytes, expected: bytes) -> None:
        super().__init__(
            f"{path}: belongs to cluster {found.hex()[:16]}…, not to {expected.hex()[:16]}…"
        )
        self.path = path
        self.found = found
        self.expected = expected


class DamagedStoreError(StorageError):
    """The store is unreadable because it is truncated, corrupt or incomplete."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path}: damaged: {what}")
        self.path = path
        self.what = what


class DamagedBlockError(StorageError):
    """The stored copy of block `index` is corrupt. A peer can supply an intact copy."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"block {index} is damaged on disk: {what}")
        self.index = index
        self.what = what


class ChainDamage(NamedTuple):
    """Damage that a read of the chain has found, in a form that another process can send."""

    block: int | None
    """The index of the damaged block, or None if the store must be rebuilt."""
    what: str

    @classmethod
    def of(cls, error: BaseException, chain_dir: Path) -> ChainDamage | None:
        """Return the damage that `error` reports, or None if it does not concern the chain."""
        if isinstance(error, DamagedBlockError):
            return cls(error.index, error.what)
        if isinstance(error, DamagedStoreError) and error.path == chain_dir:
            return cls(None, error.what)
        return None


class BlockNotFoundError(StorageError, LookupError):
    """The chain has no block at `index`; it ends at `last_index`."""

    def __init__(self, index: int, last_index: int) -> None:
        super().__init__(f"there is no block {index}; the chain ends at {last_index}")
        self.index = index
        self.last_index = last_index


class NoSpaceError(StorageError):
    """The disk is nearly full. Nothing was written, and the save can be retried."""

    def __init__(
        self, path: Path, *, free_bytes: int, needed_bytes: int, purpose: str = ""
    ) -> None:
        text = f"{path}: not enough space: {free_bytes} bytes are free, {needed_bytes} are needed"
        super().__init__(f"{text} {purpose}" if purpose else text)
        self.path = path
        self.free_bytes = free_bytes
        self.needed_bytes = needed_bytes


class StorageFailedError(StorageError):
    """An I/O or LMDB call failed. After a failed write, the process must exit."""

    def __init__(self, path: Path, cause: BaseException) -> None:
        super().__init__(f"{path}: storage failed: {cause}")
        self.path = path
        self.cause = cause


class StoreReplacedError(StorageError):
    """The file of an open store was deleted, replaced or overwritten, so writes would be lost."""


class IndexUnusableError(StorageError):
    """The index is unreadable or belongs to another chain. Delete and rebuild it."""

    def __init__(self, path: Path, why: str) -> None:
        super().__init__(f"{path}: the index must be rebuilt: {why}")
        self.path = path
        self.why = why


class IndexMismatchError(StorageError):
    """An index entry points at the wrong transaction. Delete and rebuild the index."""

    def __init__(self, what: str) -> None:
        super().__init__(f"the index is damaged and must be rebuilt: {what}")
        self.what = what


class ChainInvariantError(StorageError):
    """The chain violates an invariant. No replica can repair it, so an operator must inspect it."""


class DuplicateTransactionError(ChainInvariantError):
    """A transaction id occurs twice in the chain. This cannot happen with a correct leader."""

    def __init__(
        self, transaction_id: bytes, *, first: tuple[int, int], second: tuple[int, int]
    ) -> None:
        """`first` and `second` are (block index, position in the block)."""
        super().__init__(
            f"transaction {transaction_id.hex()} is at block {first[0]} position"
            f" {first[1]} and at block {second[0]} position {second[1]}"
        )
        self.transaction_id = transaction_id
        self.first = first
        self.second = second


DAMAGE_ERRORS: Final = (DamagedBlockError, DamagedStoreError, IndexMismatchError)
"""The errors of a read that finds damage in the chain or the index."""
