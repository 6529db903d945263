"""Builds index records from transactions in bulk, with a few calls into C.

Without the C library, a Python fallback takes twice as long.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256
from itertools import compress
from typing import Final, NamedTuple

lazy import numpy as np
lazy from numpy.typing import NDArray

from bitnexus.consensus.accounts.fast_path import status_changes_in
from bitnexus.consensus.accounts.operations import Open, RecordTerms
from bitnexus.consensus.accounts.results import count_plain, decode_decision
from bitnexus.consensus.block import Block
from bitnexus.consensus.compiled import LIBRARY, Users, hash_slices, read_heads
from bitnexus.consensus.compiled import Heads as CompiledHeads
from bitnexus.consensus.decisions import has_decisions
from bitnexus.consensus.hashing import HASH_BYTES
from bitnexus.consensus.payload import ENCODER
from bitnexus.consensus.transaction import transaction_ids
from bitnexus.storage.chain.rows import StoredBody, count_of
from bitnexus.storage.index.recent import (
    POSITION_BITS,
    SIMPLE_TAGS,
    TAG_BITS,
    TAG_MASK,
    kind_tag,
    outlines_of,
)
from bitnexus.storage.index.subjects import (
    encode_subject,
    subjects_of,
    transfer_subjects,
    update_holds,
)
from bitnexus.storage.sorted_runs.columns import Columns, columns_of_keys, in_order
from bitnexus.storage.sorted_runs.runs import KEY_BYTES

FEW: Final = 500
"""Up to this many transactions, the Python path is faster than the C library."""
_KNOWN_USERS: Final = 4_096
"""The number of cached keys. A larger cache fills with references that are never used again."""
_HALF_BYTES: Final = 8
"""The size of half a key. Each half is stored in its own column."""


class Records(NamedTuple):
    """The index records of consecutive blocks, in chain order."""

    ids: list[bytes]
    id_records: Columns
    user_records: Columns
    """The records keyed by `user_key`. Each location includes the transaction's kind tag."""
    names: set[str]
    """All user ids in these blocks, and the subjects of the accounts that they open."""
    holds: dict[bytes, bool]
    """Whether each hold that these blocks open or end is open afterwards, by its key."""


class Heads(NamedTuple):
    """The indexed fields of a batch of transactions."""

    ids: list[bytes]
    id_keys: Columns
    user_keys: Columns
    """`id_keys` and `user_keys` hold only the keys, without the transaction locations."""
    tags: "NDArray[np.uint64]"  # noqa: UP037 - keeps the import lazy
    """The tag of each transaction's kind."""
    names: set[str]


def records_of(blocks: Sequence[Block | StoredBody], *, needs_names: bool = True) -> Records:
    """Return the index records for `blocks`. Without `needs_names`, the names may be missing."""
    counts = np.array(list(map(count_of, blocks)), np.int64)
    count = int(counts.sum())
    # A place is the transaction's position in the batch plus an offset for its block.
    firsts = np.array([block.index for block in blocks], np.int64) << POSITION_BITS
    added = np.repeat(firsts - (counts.cumsum() - counts), counts)
    places = (np.arange(count) + added).astype(np.uint64)
    if LIBRARY is not None and count > FEW:
        heads = read_heads(LIBRARY, [block.body for block in blocks], count)
        if heads is not None:
            return _plain_records(read_columns(heads, needs_names=needs_names), places)
    bodies = [block.transactions for block in blocks]
    if any(map(has_decisions, bodies)):
        return _records_with_decisions(bodies, places)
    return _plain_records(read_in_python([raw for body in bodies for raw in body]), places)


def _plain_records(read: Heads, places: NDArray[np.uint64]) -> Records:
    user_records = np.vstack((read.user_keys, places << np.uint64(TAG_BITS) | read.tags))
    return Records(read.ids, np.vstack((read.id_keys, places)), user_records, read.names, {})


def _records_with_decisions(
    bodies: Sequence[Sequence[bytes]], places: NDArray[np.uint64]
) -> Records:
    """Return the records of blocks in which a transaction can have any number of subjects."""
    ids: list[bytes] = []
    plain: list[bytes] = []
    decisions: list[bytes] = []
    is_plain = np.zeros(len(places), np.bool_)
    for transactions in bodies:
        count = count_plain(transactions)
        is_plain[len(ids) : len(ids) + count] = True
        ids += transaction_ids(transactions)
        plain += transactions[:count]
        decisions += transactions[count:]
    heads = None if LIBRARY is None else read_heads(LIBRARY, [ENCODER.encode(plain)], len(plain))
    read = read_columns(heads) if plain and heads else read_in_python(plain)
    records = _plain_records(read, places[is_plain])
    listed = _list_decisions(decisions, places[~is_plain], records)
    user_records = np.hstack((records.user_records, listed))
    return records._replace(
        ids=ids,
        id_records=np.vstack((columns_of_keys(ids), places)),
        user_records=user_records.take(np.argsort(user_records[-1], kind="stable"), axis=1),
    )


def _list_decisions(
    decisions: Sequence[bytes], places: NDArray[np.uint64], records: Records
) -> Columns:
    """Return the user records of decisions, and add their names and holds to `records`."""
    joined, numbers, kinds = transfer_subjects(decisions)
    counts = np.frombuffer(numbers, np.int8)
    shifted = places << np.uint64(TAG_BITS)
    subjects: list[str] = []
    tagged: list[int] = []
    # A simple hold precedes all of its follow-ups, and a simple follow-up is the last one.
    changes = status_changes_in(list(compress(decisions, kinds)))
    for change in changes:
        if not change.has_ended:
            update_holds(records.holds, change)
    for number in np.flatnonzero(counts < 0).tolist():
        decision = decode_decision(decisions[number])
        own, operation = subjects_of(decision), decision.operation
        subjects += own
        tagged += [int(shifted[number]) | kind_tag(operation.kind)] * len(own)
        if isinstance(operation.terms, Open | RecordTerms):
            records.names.update(own)
        update_holds(records.holds, decision.status_change)
    for change in changes:
        if change.has_ended:
            update_holds(records.holds, change)
    keys = columns_of_keys([user_key(subject) for subject in subjects])
    others = np.vstack((keys, np.array(tagged, np.uint64)))
    if LIBRARY is None or not joined:
        return others
    ends = np.flatnonzero(np.frombuffer(joined, np.uint8) == 0)
    borders = np.column_stack((np.concatenate(([0], ends[:-1] + 1)), ends)).astype(np.uint32)
    keys = _key_columns(hash_slices(LIBRARY, joined, borders.tobytes()))
    tags = np.frombuffer(kinds.translate(SIMPLE_TAGS), np.uint8)
    transfers = np.repeat(shifted | tags, np.maximum(counts, 0))
    return np.hstack((np.vstack((keys, transfers)), others))


def read_in_python(transactions: Sequence[bytes]) -> Heads:
    """Extract the indexed fields of canonical transactions without the C library."""
    outlines = outlines_of(transactions)
    users = [outline.user_id for outline in outlines]
    kinds = [outline.kind for outline in outlines]
    # Most users and nearly all kinds repeat, so hash each only once.
    keys = {user: user_key(user) for user in set(users)}
    tags = {kind: kind_tag(kind) for kind in set(kinds)}
    ids = [outline.id for outline in outlines]
    return Heads(
        ids,
        columns_of_keys(ids),
        columns_of_keys([keys[user] for user in users]),
        np.array([tags[kind] for kind in kinds], np.uint64),
        set(keys),
    )


def read_columns(heads: CompiledHeads, *, needs_names: bool = True) -> Heads:
    """Convert the C library's output to columns."""
    user_keys = _key_columns(heads.user_hashes)
    kinds = np.frombuffer(heads.kind_sums, np.uint32)
    return Heads(
        np.frombuffer(heads.ids, f"V{KEY_BYTES}").tolist(),
        columns_of_keys([heads.ids]),
        user_keys,
        (kinds & np.uint32(TAG_MASK)).astype(np.uint64),
        _names_of(heads.users, user_keys) if needs_names else set(),
    )


def _key_columns(hashes: bytes) -> Columns:
    """Convert the concatenated hashes of subjects to the columns of their keys."""
    words = np.frombuffer(hashes, ">u8").reshape(-1, HASH_BYTES // _HALF_BYTES)
    return words.T[: KEY_BYTES // _HALF_BYTES].astype(np.uint64)


def _names_of(users: Users, user_keys: Columns) -> set[str]:
    """Decode each distinct user id once."""
    numbers = np.arange(user_keys.shape[1], dtype=np.uint64)
    high, low, ordered = in_order(np.vstack((user_keys, numbers)))
    is_other = (high[1:] != high[:-1]) | (low[1:] != low[:-1])
    firsts = np.concatenate((ordered[:1], ordered[1:][is_other]))
    starts, ends = np.frombuffer(users.borders, np.uint32).reshape(-1, 2)[firsts].T.tolist()
    return {users.joined[at:end].decode() for at, end in zip(starts, ends, strict=True)}


@lru_cache(maxsize=_KNOWN_USERS)
def user_key(user_id: str) -> bytes:
    """Return a subject's index key, a 128-bit hash with a negligible chance of collision."""
    return sha256(encode_subject(user_id)).digest()[:KEY_BYTES]
