"""Tables of encoded accounts by name: the changes of a block, the tail's state and the cache.

The C library decides transfers directly on `CompiledTable`. Compared with a dictionary, it creates
no Python objects, needs half the memory and grows without a long pause. `PythonTable` is its
counterpart without the library. Neither can remove an account, and neither is thread-safe.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, Self

from bitnexus.consensus.accounts.results import count_plain, decode_account, states_in
from bitnexus.consensus.compiled import TABLE_LIBRARY, Output, Table, packed
from bitnexus.consensus.payload import DECODE_ERRORS

CHUNK_BYTES: Final = 1 << 20
"""The size limit of a chunk, which is a sequence of states that are each a msgpack `bin 32`."""
_BIN_32: Final = Struct(">BI")
_BIN_32_MARK: Final = 0xC6
_DICTIONARY_ENTRY_BYTES: Final = 125
"""The memory of a dictionary entry, without the bytes of its name and its state."""
_SLOT_BYTES: Final = 8
_SIZE_BITS: Final = 32


class PythonTable:
    """Maps names to the output of `encode_result` for their accounts."""

    def __init__(self) -> None:
        self._states: dict[str, bytes] = {}
        self.size_bytes = 0
        """The memory that the table uses."""

    def __len__(self) -> int:
        """Return the number of accounts."""
        return len(self._states)

    def get(self, name: str) -> bytes | None:
        """Return an account's state, or None if the table lacks the account."""
        return self._states.get(name)

    def put(self, name: str, state: bytes) -> None:
        """Store the state of the account `name`."""
        old = self._states.get(name)
        self.size_bytes += len(state) + (-len(old) if old else _DICTIONARY_ENTRY_BYTES + len(name))
        self._states[name] = state

    def put_results(self, transactions: Sequence[bytes]) -> None:
        """Store the final state of each account that a verified block changes."""
        for name, state in states_in(transactions).items():
            self.put(name, state)

    def merge(self, other: Self, *, replaces: bool = True) -> None:
        """Store the accounts of another table. Without `replaces`, store only the new accounts."""
        for name, state in other._states.items():
            if replaces or name not in self._states:
                self.put(name, state)

    def chunks(self) -> Iterator[bytes]:
        """Yield the states in chunks. An account that changes meanwhile may be old or missing."""
        chunk = bytearray()
        for state in list(self._states.values()):
            if len(chunk) + _BIN_32.size + len(state) > CHUNK_BYTES // 8:  # Python is slower
                yield bytes(chunk)
                chunk.clear()
            chunk += _BIN_32.pack(_BIN_32_MARK, len(state)) + state
        if chunk:
            yield bytes(chunk)

    def put_chunk(self, chunk: bytes) -> bool:
        """Store the states in an authenticated chunk. Return False at an unknown encoding."""
        end = 0
        while end < len(chunk):
            start = end + _BIN_32.size
            end = start + _BIN_32.unpack_from(chunk, end)[1]
            try:
                self.put(decode_account(chunk[start:end]).name, chunk[start:end])
            except DECODE_ERRORS:
                return False
        return True


class CompiledTable(Table):
    """A table in the C library. See `PythonTable`. Writes can raise MemoryError."""

    _library: Any = TABLE_LIBRARY
    """A class attribute, because `__del__` can run after the module's globals are cleared."""

    def __del__(self) -> None:
        """Free the memory that the library has allocated."""
        self._library.ledger_table_free(self)

    def __len__(self) -> int:
        """Return the number of accounts."""
        return int(self._count)

    @property
    def size_bytes(self) -> int:
        """The memory that the table uses."""
        return int(self._size + self._slot_count * _SLOT_BYTES)

    def get(self, name: str) -> bytes | None:
        """See `PythonTable.get`."""
        if not self._count:
            return None
        key = name.encode(errors="surrogatepass")
        start, size = divmod(self._library.ledger_table_get(self, key, len(key)), 1 << _SIZE_BITS)
        return self._entries[start : start + size] if size else None

    def put(self, _name: str, state: bytes) -> None:
        """See `PythonTable.put`. The library reads the name from the state."""
        self._library.ledger_table_put(self, state, len(state))
        self.check()

    def put_results(self, transactions: Sequence[bytes]) -> None:
        """See `PythonTable.put_results`."""
        decisions = transactions[count_plain(transactions) :]
        taken = self._library.ledger_table_put_results(self, *packed(decisions))
        self.check()
        for name, state in states_in(decisions[taken:]).items():
            self.put(name, state)

    def merge(self, other: Self, *, replaces: bool = True) -> None:
        """See `PythonTable.merge`."""
        assert other is not self, "the library would read entries that it has moved"
        self._library.ledger_table_merge(self, other, replaces)
        self.check()

    def chunks(self) -> Iterator[bytes]:
        """See `PythonTable.chunks`."""
        at, end = 0, self._size
        while at < end:
            output = Output(CHUNK_BYTES)
            at = self._library.ledger_table_write_chunk(self, at, end, *output.arguments)
            yield bytes(output.written)

    def put_chunk(self, chunk: bytes) -> bool:
        """See `PythonTable.put_chunk`."""
        is_known = self._library.ledger_table_put_chunk(self, chunk, len(chunk))
        self.check()
        return bool(is_known)

    def check(self) -> None:
        """Raise MemoryError if the library has failed to store a state."""
        if self._has_failed:
            raise MemoryError


if TYPE_CHECKING:
    AccountTable = CompiledTable
else:
    AccountTable = PythonTable if TABLE_LIBRARY is None else CompiledTable
