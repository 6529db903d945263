"""Generates time-ordered UUIDv7 ids (RFC 9562 §5.7).

Time-ordered ids improve index locality, because new keys sort last. Unlike with `uuid.uuid7`,
tests can inject the clock and the entropy source.
"""

import os
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from struct import Struct, iter_unpack, unpack
from typing import Final

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.protocol.input.identifiers import IdLike, to_uuid
from bitnexus.node.protocol.input.references import id_of_reference

KEY_ADVICE: Final = "To identify a plain record by your own text, use `key` instead"
_COUNTER_BITS: Final = 12
_COUNTER_MASK: Final = 0xFFF
_SEED_MASK: Final = 0x7FF
_RANDOM_MASK: Final = (1 << 62) - 1
_HEAD_VERSION: Final = 0x7 << _COUNTER_BITS
_VARIANT: Final = 0b10 << 62
_WITH_VARIANT: Final = bytes(byte & 0x3F | 0x80 for byte in range(256))
"""A `bytes.translate` table that sets the two variant bits of a random byte."""
_RANDOM_BYTES: Final = 10
_POOL_BYTES: Final = 400 * _RANDOM_BYTES
"""Entropy is fetched in bulk, because one system call per id would dominate the cost."""
_MANY: Final = 8
_NANOS_PER_MILLI: Final = 1_000_000
_pack_halves: Final = Struct(">QQ").pack
_pack_with_tail: Final = Struct(">Q8s").pack


class Uuid7Source:
    """Generates strictly increasing ids, even if the clock steps back. Not thread-safe."""

    def __init__(
        self,
        *,
        wall_ns: Callable[[], int] = time.time_ns,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._wall_ns = wall_ns
        self._entropy = entropy
        self._pool: Iterator[tuple[int, int]] = iter(())
        """Random pairs of 16 and 64 bits, one pair per id."""
        self._pool_pid = 0
        """The process that filled the pool. A forked process must not repeat its parent's ids."""
        self._last_ms = -1
        self._counter = 0

    def next_bytes(self) -> bytes:
        """Return the next id as its 16 bytes."""
        pair = next(self._pool, None) if self._pool_pid == os.getpid() else None
        high, low = pair or self._refill()
        now_ms = self._wall_ns() // _NANOS_PER_MILLI
        if now_ms > self._last_ms:
            self._last_ms = now_ms
            # RFC 9562 §6.2, method 1: seed the counter with its top bit clear to delay overflow.
            self._counter = (high << 2 | low >> 62) & _SEED_MASK
        else:
            self._counter += 1
            if self._counter > _COUNTER_MASK:
                # The counter overflowed. Advance the timestamp to preserve the order.
                self._last_ms += 1
                self._counter = 0
        head = self._last_ms << 16 | _HEAD_VERSION | self._counter
        return _pack_halves(head, low & _RANDOM_MASK | _VARIANT)

    def many_bytes(self, count: int) -> list[bytes]:
        """Return the next `count` ids. `count` must be at least 1.

        The ids share one timestamp, which is incremented if the counter overflows.
        """
        ids = [self.next_bytes()]
        if count == 1:  # The common case. The bulk path below costs five times as much.
            return ids
        start = (self._last_ms << _COUNTER_BITS | self._counter) + 1
        end = start + count - 1
        heads: Sequence[int] = range(_head_of(start), _head_of(start) + count - 1)
        if _head_of(end - 1) != heads[-1]:  # The counter overflows within this range.
            heads = [_head_of(number) for number in range(start, end)]
        # Generating the ids one by one took a sixth of the time needed to decode a batch.
        tails = bytearray(self._entropy(8 * (count - 1)))
        tails[::8] = tails[::8].translate(_WITH_VARIANT)
        ids += map(_pack_with_tail, heads, unpack("8s" * (count - 1), tails))
        self._last_ms, self._counter = end - 1 >> _COUNTER_BITS, end - 1 & _COUNTER_MASK
        return ids

    def _refill(self) -> tuple[int, int]:
        self._pool = iter_unpack(">HQ", self._entropy(_POOL_BYTES))
        self._pool_pid = os.getpid()
        return next(self._pool)


def _head_of(number: int) -> int:
    """Return the upper 64 bits of an id: timestamp, version and counter."""
    return number >> _COUNTER_BITS << 16 | _HEAD_VERSION | number & _COUNTER_MASK


_SOURCE: Final = Uuid7Source()

new_transaction_id: Final = _SOURCE.next_bytes
"""Returns a new UUIDv7 as 16 bytes. It sorts after all earlier ids of this process."""
new_transaction_ids: Final = _SOURCE.many_bytes
"""Returns `count` new ids in ascending order, five times faster than separate calls."""


def uuid7() -> uuid.UUID:
    """Return a new UUIDv7 that sorts after all earlier ids of this process."""
    return uuid.UUID(bytes=_SOURCE.next_bytes())


def id_bytes(transaction_id: IdLike) -> bytes:
    """Convert a caller-supplied UUID to 16 bytes. Raises InvalidTransactionError if invalid."""
    try:
        return to_uuid(transaction_id).bytes
    except ValueError as error:
        raise InvalidTransactionError("id", str(error)) from None


def new_record_id(given: IdLike) -> bytes:
    """Like `id_bytes`, but the error points to `key`, because only transfers have text ids."""
    try:
        return to_uuid(given).bytes
    except ValueError as error:
        raise InvalidTransactionError("id", f"{error}. {KEY_ADVICE}") from None


def choose_id(given: IdLike | None, *, user_id: str, key: str | None) -> uuid.UUID:
    """Return the id derived from `key` if it is set, otherwise `given` or a new UUIDv7.

    Raises InvalidTransactionError if `key` or `given` is invalid, or if they do not match.
    """
    if key is None:
        return uuid7() if given is None else uuid.UUID(bytes=new_record_id(given))
    texts: dict[str, object] = {"user_id": user_id, "key": key}
    for field, text in texts.items():
        if not isinstance(text, str) or not text:
            raise InvalidTransactionError(field, f"must be a non-empty string, not {text!r:.80}")
    try:
        derived = id_of_reference(user_id, key)
    except UnicodeEncodeError:
        raise InvalidTransactionError("key", "the key and the user must be valid UTF-8") from None
    if given is not None and id_bytes(given) != derived:
        raise InvalidTransactionError(
            "id", "is not the id derived from `key`: pass only one of them"
        )
    return uuid.UUID(bytes=derived)


def uuid_text(raw: bytes) -> str:
    """Format 16 bytes as a UUID string, three times faster than `str(uuid.UUID(bytes=raw))`."""
    text = raw.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


def uuid_texts(raws: Sequence[bytes]) -> list[str]:
    """Format many ids as UUID strings, four times faster than calling `uuid_text` on each."""
    if len(raws) < _MANY:
        return list(map(uuid_text, raws))
    # Each id becomes 40 characters: eight groups of four digits, each followed by a dash.
    text = bytearray(b"".join(raws).hex("-", 2), "ascii")
    text[39::40] = b" " * (len(raws) - 1)
    del text[34::40], text[29::39], text[4::38]
    return text.decode("ascii").split()
