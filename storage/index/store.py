"""Derived look-ups over committed blocks, in LMDB: id to place, and user to places.

Everything here can be made again from the chain, so an index that is of another cluster, of another
chain, damaged, or in another format is deleted and rebuilt by its owner. How far it reaches is
written in the same transaction as what it describes. Sub-databases:

    meta    "cluster" -> 32 bytes; "applied" -> u64 number of blocks || hash of the last one;
            "salt" -> 16 random bytes, if the sums are made with a node's secret
    ids     sorted runs (`storage.sorted_runs.runs`): the 16 bytes of a transaction's id, its place
    users   sorted runs: the first 16 bytes of SHA-256(user id), the place of a transaction with
            the tag of its kind (`storage.index.recent`): u40 index || u16 position || u8 tag
    names   sorted runs of names (`storage.sorted_runs.names`): all users; made beside the running
            node where many blocks were to be indexed at its start, and not whole until then
    stretches  u64 index of a block that has transactions -> what verifies a part of it
               (`storage.index.row_offsets`)

Any other place is u48 index || u16 position, big-endian. Who reads a history compares the users of
what it reads: that two have one digest cannot be made to happen with less than 2**64 attempts.

Sums are made with keys that are derived from a secret of the node and from the salt, so nobody else
can change or hide a row, or put back one of an index that the node had before. Without the secret
`applied` can be read as it stands there, and rows can be compared with the chain, and nothing else.
An index that was made without a secret has sums that anybody can make, and no node takes it.

Relies on `storage.lmdb.environment`, and on `storage.index.recent` for places and for the layout of
transactions.
"""

from __future__ import annotations

import shutil
from itertools import islice, takewhile
from secrets import token_bytes
from typing import TYPE_CHECKING, Final, NamedTuple, Self, TypeVar

from bitnexus.consensus.block import HASH_BYTES, TRANSACTION_ID_BYTES, ZERO_HASH
from bitnexus.storage.errors import (
    DamagedStoreError,
    DuplicateTransactionError,
    FormatVersionError,
    IndexMistakenError,
    IndexUnusableError,
    StorageError,
    StorageFailedError,
    StoreMissingError,
)
from bitnexus.storage.index.keyed_sums import KEY_BYTES as SUM_KEY_BYTES
from bitnexus.storage.index.keyed_sums import NO_KEY, derive_key
from bitnexus.storage.index.recent import TAG_BITS, Place, ids_of, kind_tag, outlines_of
from bitnexus.storage.index.records import records_of, user_key
from bitnexus.storage.index.row_offsets import row_offsets_of
from bitnexus.storage.lmdb.environment import (
    META,
    MIB,
    Environment,
    Layout,
    create_environment,
    has_environment,
    is_damage,
)
from bitnexus.storage.lmdb.free_space import check_free
from bitnexus.storage.sorted_runs.columns import bytes_of, in_order
from bitnexus.storage.sorted_runs.merging import RunWriter, refuse_doubled
from bitnexus.storage.sorted_runs.names import NameWriter
from bitnexus.storage.sorted_runs.runs import (
    KEY_BYTES,
    REACH_KEY,
    DoubledKeyError,
    MisplacedChunkError,
    RunReader,
    databases_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from pathlib import Path

    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.rows import StoredBody
    from bitnexus.storage.lmdb.environment import Databases, Transaction
    from bitnexus.storage.lmdb.readers import Reader
    from bitnexus.storage.sorted_runs.columns import Columns

DEFAULT_MAP_BYTES: Final = 64 * MIB
DEFAULT_RESERVE_BYTES: Final = 32 * MIB
"""Less than the chain's, so that what was committed can still be indexed as the disk fills up."""

INDEXED_BYTES: Final = 256
"""What a transaction takes of a large index at most: it may be alone in its block, which has a
table, and runs that are being merged are there twice."""

_IDS: Final = "ids"
_USERS: Final = "users"
_NAMES: Final = "names"
_ROW_OFFSETS: Final = "stretches"  # as indexes on disk have it
_TABLES: Final = (*databases_of(_IDS), *databases_of(_USERS), _NAMES, _ROW_OFFSETS)
_LAYOUT: Final = Layout("index", 9, _TABLES)
_CLUSTER_KEY: Final = b"cluster"
_SALT_KEY: Final = b"salt"
_SALT_BYTES: Final = 16
_NUMBER_BYTES: Final = 8
_INDEX_BYTES: Final = 6
_POSITION_BYTES: Final = 2
_CHECKED_LEVEL: Final = 1
_MAX_INDEX: Final = (1 << 8 * _INDEX_BYTES - TAG_BITS) - 1
SEARCHED_PLACES: Final = 4_000
"""Of a user, for those of one kind, in one call: it takes the loop a millisecond or so."""
_KNOWN_NAMES: Final = 250_000
"""Of users that need not be written again, some 25 MB: one that is costs some microseconds."""
_EMPTY_BYTES: Final = 128 << 10
"""More than an index of nothing takes."""
_Work = TypeVar("_Work")
_Result = TypeVar("_Result")
assert TRANSACTION_ID_BYTES == KEY_BYTES, "an id is a key"


class IndexSecretMissingError(StorageError):
    """The index was opened without its node's secret: nobody can tell whether its rows are true."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path}: the index cannot be believed without its node's key")
        self.path = path


class _Keys(NamedTuple):
    """The keys of the sums in each table."""

    ids: bytes
    users: bytes
    names: bytes
    row_offsets: bytes

    @classmethod
    def of(cls, secret: bytes, salt: bytes) -> Self:
        purposes = (_IDS, _USERS, _NAMES, _ROW_OFFSETS)
        return cls(*(derive_key(secret, purpose=one.encode(), salt=salt) for one in purposes))


_OPEN_KEYS: Final = _Keys(NO_KEY, NO_KEY, NO_KEY, NO_KEY)


class IndexStore:
    """The look-ups of one node. One process writes; others may read."""

    def __init__(self, environment: Environment, keys: _Keys | None) -> None:
        """Take up an open environment; for `open`, which tells what it raises.

        Without `keys` no sum is compared, and no row told.
        """
        self._environment = environment
        self._databases = environment.databases
        self._keys = keys
        ids_key, users_key = (None, None) if keys is None else (keys.ids, keys.users)
        self._ids: RunReader = RunReader(_IDS, self._databases, sum_key=ids_key)
        self._users: RunReader = RunReader(_USERS, self._databases, sum_key=users_key)
        self._writers = () if keys is None else _writers(self._databases, keys)
        names_key = NO_KEY if keys is None else keys.names
        self._names = NameWriter(_NAMES, self._databases, sum_key=names_key)
        self.lists_users = True
        """Whether `apply` adds users to their list, as long as that is whole."""
        self._written_names: set[str] = set()
        """Some of those that need not be added again."""

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        cluster_id: bytes,
        secret: bytes | None = None,
        map_bytes: int = DEFAULT_MAP_BYTES,
        reserve_bytes: int = DEFAULT_RESERVE_BYTES,
        readonly: bool = False,
    ) -> Self:
        """Open the index in the folder `path`, or make an empty one where there is none.

        `secret` is what only the index's node knows, 64 bytes at most. Without it an index that was
        made with one can only be opened `readonly`, and tells no rows.

        Raises:
            IndexUnusableError: it must be deleted and rebuilt.
            StoreMissingError: there is none, and `readonly` forbids to make one.
            NoSpaceError: there is none, and no room to make one.
            StorageFailedError: the system does not let us.
        """
        if not has_environment(path):
            if readonly:
                raise StoreMissingError(path)
            _create(path, cluster_id, secret, map_bytes)
        try:
            environment = Environment(path, _LAYOUT, readonly=readonly, reserve_bytes=reserve_bytes)
        except (DamagedStoreError, FormatVersionError) as error:
            raise IndexUnusableError(path, str(error)) from error
        try:
            store = cls(environment, _read_keys(environment, secret))
            store._check_cluster(cluster_id)
        except StorageError as error:
            environment.close()
            if isinstance(error, DamagedStoreError):
                raise IndexUnusableError(path, error.what) from error
            raise
        return store

    @property
    def applied_index(self) -> int:
        """The index of the last block applied, -1 before genesis."""
        return self._look(self._environment.read, self._read_applied)[0]

    @property
    def applied_hash(self) -> bytes:
        """The hash of the last block applied, all zero before genesis."""
        return self._look(self._environment.read, self._read_applied)[1]

    def expect(self, index: int) -> None:
        """Take it for damage from now on if the index does not reach `index`.

        Whoever was told so has forgotten the rows below that.
        """
        reach = (index + 1).to_bytes(_NUMBER_BYTES, "big")
        for table in (self._ids, self._users):
            table.least_reach = max(table.least_reach, reach)

    def apply(self, blocks: Sequence[Block | StoredBody]) -> None:
        """Index the blocks that follow the last one applied, in one durable transaction.

        The list of users is left for `apply_names` where it was left before, or `lists_users` is
        false.

        Raises:
            DuplicateTransactionError: an id is in the chain twice, it was seen now; nothing was
                written.
            NoSpaceError: the disk is nearly full; nothing was written.
            IndexUnusableError, DamagedStoreError: it must be deleted and rebuilt.
            StorageFailedError: the disk or LMDB failed; the process must end.
        """
        if not blocks:
            return
        for index, block in enumerate(blocks, self.applied_index + 1):
            assert block.index == index, "blocks are applied in order, each once"
        assert blocks[-1].index <= _MAX_INDEX, "a place has room for its tag"
        try:
            read = records_of(blocks)
            id_records = self._refuse_duplicates(read.ids, read.id_records)
            self._write(blocks, (id_records, read.user_records), read.names)
        except DoubledKeyError as error:
            self._forget_merges()
            raise _duplicate(error.first, error.second[KEY_BYTES:]) from error
        except StorageError as error:
            self._forget_merges()
            if isinstance(error, StorageFailedError) and is_damage(error.cause):
                raise IndexUnusableError(self._environment.path, str(error.cause)) from error
            raise

    @property
    def named_index(self) -> int:
        """The last block whose users are in the list of users; -1 before genesis."""
        return self._look(self._environment.read, self._names.manifest).blocks - 1

    def apply_names(self, blocks: Sequence[Block | StoredBody]) -> None:
        """Add the users of the applied blocks that follow `named_index`; raises as `apply`."""
        assert blocks[0].index == self.named_index + 1, "blocks are applied in order"
        assert blocks[-1].index <= self.applied_index, "ids come first"
        names = {one.user_id for block in blocks for one in outlines_of(block.transactions)}
        reach = blocks[-1].index + 1
        try:
            plan = self._look(
                self._environment.read,
                lambda txn: self._names.plan(txn, self._new_names(names), blocks=reach),
            )
            self._environment.write(
                lambda txn: self._names.write(txn, plan),
                needed_bytes=plan.size_bytes,
                may_use_reserve=False,
            )
        except StorageError:
            self._forget_merges()
            raise
        self._remember_names(names)

    def users(self, prefix: str, *, after: str, limit: int) -> list[str] | None:
        """Return users whose names begin so and come after a name, in order, at most `limit`.

        None while the list is being made.
        """
        self._proven_keys()
        wanted = prefix.encode()
        start = max(wanted, after.encode() + b"\0") if after else wanted

        def work(txn: Transaction) -> list[str] | None:
            if self._read_applied(txn)[0] >= self._names.manifest(txn).blocks:
                return None
            names = takewhile(
                lambda name: name.startswith(wanted), self._names.names_from(txn, start)
            )
            return [name.decode() for name in islice(names, limit)]

        return self._look(self._environment.read, work)

    def _new_names(self, names: set[str]) -> list[bytes]:
        return [name.encode() for name in names - self._written_names]

    def _remember_names(self, names: set[str]) -> None:
        if len(self._written_names) > _KNOWN_NAMES:
            self._written_names.clear()
        self._written_names |= names

    def check(self, blocks: Sequence[Block]) -> None:
        """Compare the rows of these blocks, as far as they are applied, with what they should be.

        That needs no secret, but for the tables of pieces, which are then left out.

        Raises:
            IndexMistakenError: one is missing or wrong.
        """
        applied_index = self.applied_index
        applied = [block for block in blocks if block.index <= applied_index]
        if not applied:
            return
        own = [
            Place(block.index, position)
            for block in applied
            for position in range(len(block.transactions))
        ]
        found = self._find_places([one for block in applied for one in ids_of(block)])
        for place, at in zip(own, found, strict=True):
            if place != at:
                what = f"an id of block {place.index} is not where it should be"
                raise IndexMistakenError(what)
        self._check_users(applied)
        if self._keys is None:
            return
        tables = self.row_offsets(block.index for block in applied)
        for block in applied:
            if tables.get(block.index) != row_offsets_of(block, self._keys.row_offsets):
                raise IndexMistakenError(f"the pieces of block {block.index} are others")

    def _check_users(self, blocks: Sequence[Block]) -> None:
        records = in_order(records_of(blocks).user_records)
        missing = self._look(
            self._environment.read_buffers, lambda txn: self._users.find_missing(txn, records)
        )
        if missing is not None:
            place = _untagged(missing[KEY_BYTES:])
            block = next(block for block in blocks if block.index == place.index)
            user = outlines_of(block.transactions)[place.position].user_id
            raise IndexMistakenError(f"a row of {user!r} for block {block.index} is not right")

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        """Return the place of each id, None where it is not in the index."""
        self._proven_keys()
        return self._find_places(ids)

    def _find_places(self, ids: Sequence[bytes]) -> list[Place | None]:
        found = self._look(self._environment.read_buffers, lambda txn: self._ids.find(txn, ids))
        if not found:
            return [None] * len(ids)
        return [_place(found[one]) if one in found else None for one in ids]

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        """Return at most `limit` places of a user's transactions, strictly beyond `after`.

        Beyond is later in the chain, or earlier where `newest_first`; None begins at the end. With
        a `kind` they are those that may be of it; where many others were passed by, the last of
        these ends the list, to go on after. So only at the end there are none.
        """
        self._proven_keys()
        key = user_key(user_id)
        border = None if after is None else _border(after, newest_first=newest_first)

        def work(txn: Transaction) -> list[Place]:
            rows = self._users.scan(txn, key, after=border, newest_first=newest_first)
            if kind is not None:
                rows = _of_kind(rows, kind_tag(kind))
            return [_untagged(row) for row in islice(rows, limit)]

        return self._look(self._environment.read, work)

    def row_offsets(self, indexes: Iterable[int]) -> dict[int, bytes]:
        """Return the tables of those of the blocks that have one; any thread may ask.

        Each stands behind the key that its sums need (`storage.index.row_offsets`).
        """
        key = self._proven_keys().row_offsets

        def work(txn: Transaction) -> dict[int, bytes]:
            database = self._databases[_ROW_OFFSETS]
            found = ((index, txn.get(_block_key(index), db=database)) for index in indexes)
            return {index: key + table for index, table in found if table is not None}

        return self._environment.read(work)

    @property
    def path(self) -> Path:
        """The folder it is in."""
        return self._environment.path

    def old_readers(self) -> list[Reader]:
        """Who reads an old commit of it now; raises StorageFailedError."""
        return self._environment.old_readers()

    def close(self) -> None:
        """Let go of the files; harmless when done twice."""
        self._environment.close()

    def _check_cluster(self, cluster_id: bytes) -> None:
        found = self._environment.read(lambda txn: txn.get(_CLUSTER_KEY, db=self._databases[META]))
        self._look(self._environment.read, self._read_applied)
        if found != cluster_id:
            raise IndexUnusableError(self._environment.path, "it belongs to another cluster")

    def _read_applied(self, txn: Transaction) -> tuple[int, bytes]:
        raw = txn.get(REACH_KEY, b"", db=self._databases[META])
        if len(raw) != _NUMBER_BYTES + HASH_BYTES:
            raise DamagedStoreError(self._environment.path, "how far it reaches is missing")
        for table in (self._ids, self._users):
            table.manifest(txn)  # whose sum covers it
        return int.from_bytes(raw[:_NUMBER_BYTES], "big") - 1, raw[_NUMBER_BYTES:]

    def _proven_keys(self) -> _Keys:
        """Return the keys; raises IndexSecretMissingError."""
        if self._keys is None:
            raise IndexSecretMissingError(self._environment.path)
        return self._keys

    def _write(
        self,
        blocks: Sequence[Block | StoredBody],
        records: tuple[Columns, Columns],
        names: set[str],
    ) -> None:
        last = blocks[-1]
        key = self._proven_keys().row_offsets
        offsets = [
            (_block_key(block.index), table[SUM_KEY_BYTES:])
            for block in blocks
            if (table := row_offsets_of(block, key)) is not None
        ]
        tables = tuple(zip(self._writers, records, strict=True))
        plans = self._look(
            self._environment.read, lambda txn: [writer.plan(txn, new) for writer, new in tables]
        )

        named = self.named_index + 1
        new_names: set[str] = set()
        if self.lists_users and named == blocks[0].index:
            named, new_names = last.index + 1, names
        names_plan = self._look(
            self._environment.read,
            lambda txn: self._names.plan(txn, self._new_names(new_names), blocks=named),
        )

        def work(txn: Transaction) -> None:
            applied = (last.index + 1).to_bytes(_NUMBER_BYTES, "big") + last.hash
            txn.put(REACH_KEY, applied, db=self._databases[META])
            for writer, plan in zip(self._writers, plans, strict=True):
                writer.write(txn, plan)
            self._names.write(txn, names_plan)
            with txn.cursor(self._databases[_ROW_OFFSETS]) as cursor:
                cursor.putmulti(offsets, append=True)

        needed_bytes = sum(plan.size_bytes for plan in plans)
        needed_bytes += sum(len(table) for _, table in offsets) + names_plan.size_bytes
        self._environment.write(work, needed_bytes=needed_bytes, may_use_reserve=False)
        self._remember_names(new_names)

    def _forget_merges(self) -> None:
        for writer in self._writers:
            writer.forget()
        self._names.forget()

    def _refuse_duplicates(self, ids: Sequence[bytes], records: Columns) -> Columns:
        """Raise DuplicateTransactionError where an id is in here twice, or was there of late.

        The leader has looked at all of the chain. Here the newest runs are, and an older one is
        found when it is merged with this: to look at all again would cost more than all else.
        Returns the records in order.
        """
        ordered = in_order(records)
        refuse_doubled(ordered)
        found = self._look(
            self._environment.read_buffers,
            lambda txn: self._ids.find(txn, ids, max_level=_CHECKED_LEVEL),
        )
        for key, first in found.items():
            at = ids.index(key)
            raise _duplicate(key + first, bytes_of(records[:, at : at + 1])[KEY_BYTES:])
        return ordered

    def _look(self, read: Callable[[_Work], _Result], work: _Work) -> _Result:
        """Look something up in a transaction of `read`; raises what that does."""
        try:
            return read(work)
        except MisplacedChunkError as error:
            raise DamagedStoreError(self._environment.path, str(error)) from error


def _create(path: Path, cluster_id: bytes, secret: bytes | None, map_bytes: int) -> None:
    """Make an index of nothing, not even of genesis."""
    # LMDB maps its files without asking for room, and a signal would end the process.
    check_free(path, _EMPTY_BYTES, folder=path.parent)

    def fill(txn: Transaction, databases: Databases) -> None:
        txn.put(_CLUSTER_KEY, cluster_id, db=databases[META])
        txn.put(REACH_KEY, bytes(_NUMBER_BYTES) + ZERO_HASH, db=databases[META])
        keys = _OPEN_KEYS
        if secret is not None:
            salt = token_bytes(_SALT_BYTES)
            txn.put(_SALT_KEY, salt, db=databases[META])
            keys = _Keys.of(secret, salt)
        for writer in _writers(databases, keys):
            writer.begin(txn)
        NameWriter(_NAMES, databases, sum_key=keys.names).begin(txn)

    create_environment(path, _LAYOUT, map_bytes=map_bytes, fill=fill)


def _read_keys(environment: Environment, secret: bytes | None) -> _Keys | None:
    """Return the keys of an index, None where `secret` is missing; raises IndexUnusableError."""
    salt = environment.read(lambda txn: txn.get(_SALT_KEY, db=environment.databases[META]))
    if secret is not None and salt is not None:
        return _Keys.of(secret, salt)
    if secret is None and salt is None:
        return _OPEN_KEYS
    if secret is None and environment.readonly:
        return None
    raise IndexUnusableError(environment.path, "its sums are made with another secret, or none")


def _writers(databases: Databases, keys: _Keys) -> tuple[RunWriter, RunWriter]:
    """Return who writes ids, and who writes users."""
    return (
        RunWriter(_IDS, databases, filtered=True, sum_key=keys.ids),
        RunWriter(_USERS, databases, filtered=False, sum_key=keys.users),
    )


def remove_index(path: Path) -> None:
    """Delete an index, or whatever stands in its place, if anything does."""
    try:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise StorageFailedError(path, error) from error


def _duplicate(first: bytes, second: bytes) -> DuplicateTransactionError:
    """Tell of a record, and of the place where its id stands again."""
    return DuplicateTransactionError(
        first[:KEY_BYTES], first=_place(first[KEY_BYTES:]), second=_place(second)
    )


def _block_key(index: int) -> bytes:
    return index.to_bytes(_NUMBER_BYTES, "big")


def _untagged(raw: bytes) -> Place:
    """Decode where a user's transaction stands."""
    return _place(b"\0" + raw[:-1])


def _border(place: Place, *, newest_first: bool) -> bytes:
    """Return what all records beyond a place are beyond, whatever their tags are."""
    return _packed(place)[1:] + (b"\x00" if newest_first else b"\xff")


def _of_kind(rows: Iterator[bytes], tag: int) -> Iterator[bytes]:
    """Yield the rows with a tag; after too many others the last of these, as the end."""
    for passed, row in enumerate(rows, 1):
        if row[-1] == tag or passed == SEARCHED_PLACES:
            yield row
        if passed == SEARCHED_PLACES:
            return


def _packed(place: Place) -> bytes:
    """Encode where a transaction stands."""
    return (place.index << 8 * _POSITION_BYTES | place.position).to_bytes(_NUMBER_BYTES, "big")


def _place(raw: bytes) -> Place:
    """Decode where a transaction stands."""
    return Place(
        int.from_bytes(raw[:_INDEX_BYTES], "big"), int.from_bytes(raw[_INDEX_BYTES:], "big")
    )
