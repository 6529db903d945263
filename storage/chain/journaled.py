"""The chain's LMDB environment, with a journal (`storage.lmdb.journal`) for small appends.

The rule: the store is its last commit, plus the records at the place in that commit's write marker.
Each process keeps the rows of those records in an overlay. Every commit first takes over the
overlay's rows and names a place without records, so the journal needs no thread and no ring.

While a marker names a place, the store has a format version that older releases refuse. Closing
the store commits the rows and restores the version.
"""

import os
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, override

import lmdb

from bitnexus.storage.chain.write_marker import (
    WRITE_MARKER_KEY,
    WriteMarker,
    decode_write_marker,
    newest_write_marker,
)
from bitnexus.storage.errors import (
    DamagedStoreError,
    NoSpaceError,
    StorageError,
    StorageFailedError,
    StoreReplacedError,
)
from bitnexus.storage.lmdb.environment import (
    FORMAT_KEY,
    JOURNAL_PREFIX,
    META,
    WRONG_LOCK_FILE,
    Environment,
    Transaction,
)
from bitnexus.storage.lmdb.journal import PAIRS, Journal, JournalPlace, JournalRow
from bitnexus.storage.lmdb.overlay import Overlay
from bitnexus.storage.lmdb.pages import PageFile, locate_large_value

SMALL_BYTES: Final = 32 << 10
"""A larger append is committed at once, because the journal would write it three times in all."""
START_AFTER: Final = 8
"""The small appends after which the journal starts, so that short-lived writers create none."""
OVERWRITTEN: Final = (
    "was overwritten with an older copy while it was open, or the disk has lost several writes. "
    "Replace this node. If no other node has the chain, restore the cluster from its backup "
    "(docs/operate/restoring.md#from-a-backup)"
)
_JOURNAL_KEY: Final = b"journal"
_LABEL: Final = b"The following pages are the journal."
_APPENDED: Final = ("headers", "bodies")
_DRAINED: Final = (*_APPENDED, "history", META)
"""In the order of `append_blocks`, so that a repeated write takes the same pages again."""


class JournaledEnvironment(Environment):
    """An environment that ignores its journal until `follow` is called."""

    place: JournalPlace | None = None
    """The place that the next commit's marker must name."""
    _journal: Journal | None = None
    """The records that continue the last commit."""
    _is_following = False
    _has_opened = False
    _is_interrupted = False
    _small_appends = 0

    @property
    def has_records(self) -> bool:
        """True if the last write is in the journal."""
        return self._journal is not None and self._journal.used_bytes > 0

    def follow(self, repeated: WriteMarker | None) -> bool:
        """Make the journal's rows visible, and return True if the store has a journal.

        `repeated` is the marker of a write that a read-only environment has repeated in memory.
        Raises DamagedStoreError or StorageFailedError.
        """
        if repeated is not None and repeated.journal is not None:
            self._journal = self._open_journal(repeated.journal)
        # An unfinished write may lack the page of its token.
        self._next_rows: Callable[[Journal], list[JournalRow]] = Journal.read_all
        self._is_following = True
        self.read(lambda _txn: None)
        self._is_following = self.readonly
        self._has_opened = True
        self.place = None  # this ends the appends, because a torn record may follow the last record
        return self._journal is not None

    def replay(self) -> None:
        """Make the rows that `follow` has found durable. Raises like `write`.

        On a full disk, the rows stay in the journal until the next commit.
        """
        try:
            self.stop_journal()
        except NoSpaceError:
            assert self._journal is not None
            try:
                self._journal.repeat_last_record(self._file)
            except OSError as error:
                raise StorageFailedError(self.path, error) from error

    def append[Result](
        self, work: Callable[[Transaction], Result], *, size_bytes: int, needed_bytes: int
    ) -> Result:
        """Like `write`, for `work` that appends `size_bytes` and reads none of the journal's rows.

        Other threads and processes can read the rows just before they are durable.
        """
        is_small = size_bytes <= SMALL_BYTES
        self._small_appends += is_small
        journal = self._journal
        is_usable = self.place is not None and not self._is_interrupted
        if journal is None or not is_usable or not (is_small or self.has_records):
            if journal is None and is_small and self._small_appends >= START_AFTER:
                self._choose_place()
            return self.write(work, needed_bytes=needed_bytes, may_use_reserve=False)
        with self._writing, self._noting_interruption():
            self._check_writable(needed_bytes, may_use_reserve=False)
            try:
                result, rows = self._write_in_memory(work)
                self.place = journal.place.following()
                if is_small and journal.append(self._file, rows):
                    return result
            except (lmdb.Error, OSError) as error:
                raise self._fail_write(error) from error
            self._write(lambda _txn: None, None, may_use_reserve=True)
            return result

    def stop_journal(self) -> None:
        """Commit the journal's rows, and leave a store without a journal. Raises like `write`."""
        place = self.place
        self.place = None
        try:
            if self._journal is not None:
                self.write(lambda _txn: None, needed_bytes=0, may_use_reserve=True)
        except NoSpaceError:
            self.place = place
            raise

    def check_journal(self) -> None:
        """Raise StoreReplacedError if the file has lost the writer's last record. Thread-safe."""
        if not self.readonly and self._writing.acquire(blocking=False):
            try:
                self._check_last_record()
            finally:
                self._writing.release()

    @override
    def free_bytes(self) -> int:
        """Return the free space that remains after a commit of the journal's rows."""
        journal = self._journal
        return max(0, super().free_bytes() - (0 if journal is None else journal.used_bytes))

    @override
    def close(self) -> None:
        """Commit the journal's rows if that is possible. Otherwise the next open does."""
        try:
            if self._journal is not None and not (self.readonly or self._is_interrupted):
                with suppress(StorageError):
                    self.stop_journal()
        finally:
            self.close_unchanged()

    def close_unchanged(self) -> None:
        """Close the environment without a write."""
        self._journal = None
        super().close()

    def _choose_place(self) -> None:
        """Let the next commit start the journal. Create its value if the disk has space for it."""
        if not hasattr(os, "fdatasync"):  # as on macOS, where fsync does not flush the disk
            return
        size_bytes = (2 * PAIRS + 1) * self._page_bytes  # the first page has LMDB's header
        meta = self.databases[META]
        if not self.read_buffers(lambda txn: txn.cursor(meta).set_key(_JOURNAL_KEY)):
            value = _LABEL.ljust(size_bytes, b"\0")
            try:
                self.write(
                    lambda txn: txn.put(_JOURNAL_KEY, value, db=meta),
                    needed_bytes=2 * size_bytes,
                    may_use_reserve=False,
                )
            except NoSpaceError:
                return
        try:
            start = locate_large_value(self._file, self._page_bytes, META.encode(), _JOURNAL_KEY)
            if start is None or os.pread(self._file, len(_LABEL), start) != _LABEL:
                raise DamagedStoreError(self.path, "the pages of its journal cannot be found")
        except (OSError, OverflowError) as error:
            raise StorageFailedError(self.path, error) from error
        offset = start + -start % self._page_bytes
        token = 1 << 63 | secrets.randbits(62)  # never the number of a page
        self.place = JournalPlace(offset, self._page_bytes, token)

    def _write_in_memory[Result](
        self, work: Callable[[Transaction], Result]
    ) -> tuple[Result, list[JournalRow]]:
        """Run `work`, and add its rows to the overlay while no thread reads."""
        written = Overlay(self._last_commit)
        with self._remap, self._lmdb.begin() as transaction:
            if transaction.id() != self._last_commit:
                raise DamagedStoreError(self.path, WRONG_LOCK_FILE)
            result = self._run(work, written.over(transaction))
            rows = [
                (name, key, value)
                for name, database in (*self.databases.items(), (None, None))
                for key, value in _written(written.rows[database])
            ]
            self._show(self._last_commit, rows)
        return result, rows

    def _show(self, commit: int, rows: Iterable[JournalRow]) -> None:
        """Add rows to the overlay of `commit`. The caller holds `_remap`."""
        if self._overlay is None or self._overlay.commit != commit:
            self._overlay = Overlay(commit)
        for name, key, value in rows:
            self._overlay.rows[self.databases.get(name or "")][key] = value

    @override
    def _check_writable(self, estimate: int | None, *, may_use_reserve: bool) -> int:
        needed_bytes = super()._check_writable(estimate, may_use_reserve=may_use_reserve)
        self._check_last_record()
        return needed_bytes

    def _check_last_record(self) -> None:
        try:
            if self._journal is not None and not self._journal.has_last_record():
                raise StoreReplacedError(f"{self._file_path} {OVERWRITTEN}")
        except OSError as error:
            raise StorageFailedError(self.path, error) from error

    @override
    def _commit[Result](self, work: Callable[[Transaction], Result]) -> Result:
        journal = self._journal
        is_new = journal is None or journal.place != self.place
        if is_new:
            journal = None if self.place is None else self._open_journal(self.place)

        def work_after_rows(txn: Transaction) -> Result:
            self._put_rows(txn)
            result = work(txn)
            self._put_format(txn)
            if is_new and journal is not None:
                journal.write_token(self._file)
            return result

        result = super()._commit(work_after_rows)
        self._journal = journal
        return result

    @override
    def _write[Result](
        self, work: Callable[[Transaction], Result], estimate: int | None, *, may_use_reserve: bool
    ) -> Result:
        with self._noting_interruption():
            return super()._write(work, estimate, may_use_reserve=may_use_reserve)

    @contextmanager
    def _noting_interruption(self) -> Iterator[None]:
        """Keep `close` from writing after a write that has left the state in memory uncertain."""
        try:
            yield
        except NoSpaceError:
            raise
        except BaseException:
            self._is_interrupted = True
            raise

    def _put_rows(self, txn: Transaction) -> None:
        """Copy the overlay of the last commit. Readers ignore that overlay after this commit."""
        overlay = self._overlay
        if overlay is None or overlay.commit != self._last_commit:
            return
        for name in _DRAINED:
            rows = sorted(_written(overlay.rows[self.databases[name]]))
            with txn.cursor(self.databases[name]) as cursor:
                _, added = cursor.putmulti(rows, append=name in _APPENDED)
            if added != len(rows):
                raise lmdb.CorruptedError(f"{name} has a row beyond the last block")

    def _put_format(self, txn: Transaction) -> None:
        stored = txn.get(FORMAT_KEY, b"", db=self.databases[META])
        prefix = f"/{JOURNAL_PREFIX}".encode()
        wanted = stored.replace(prefix, b"/")
        if self.place is not None:
            wanted = wanted.replace(b"/", prefix)
        if wanted != stored:
            txn.put(FORMAT_KEY, wanted, db=self.databases[META])

    @override
    def _begin_read[Value: (bytes, memoryview)](
        self, begin: Callable[[], lmdb.Transaction[Value]]
    ) -> lmdb.Transaction[Value]:
        """Read the new records first. They count if no commit has replaced them meanwhile."""
        if not self._is_following:
            return super()._begin_read(begin)
        while True:
            overlay = self._overlay
            self._overlay = None  # after an error, the next read starts from the first record
            rows: list[JournalRow] = []
            damage = None
            try:
                if self._journal is not None:
                    rows = self._next_rows(self._journal)
            except DamagedStoreError as error:
                damage = error
            except OSError as error:
                raise StorageFailedError(self.path, error) from error
            transaction = super()._begin_read(begin)
            if overlay is not None and transaction.id() == overlay.commit:
                if damage is not None:
                    transaction.abort()
                    raise damage
                self._overlay = overlay
                self._next_rows = Journal.read
                self._show(overlay.commit, rows)
                return transaction
            self._find_journal(transaction)
            self._overlay = Overlay(transaction.id())
            if self._journal is None:
                return transaction
            transaction.abort()

    def _find_journal[Value: (bytes, memoryview)](self, txn: lmdb.Transaction[Value]) -> None:
        def read(name: str | None, key: bytes) -> bytes:
            return bytes(txn.get(key, db=self.databases.get(name or "")) or b"")

        marker = newest_write_marker(read)
        place = None if marker is None else marker.journal
        self._journal = None if place is None else self._open_journal(place)
        self._next_rows = self._read_committed

    def _read_committed(self, journal: Journal) -> list[JournalRow]:
        """Only an open searches for lost records, because that search reads all pages."""
        journal.check_token()
        return journal.read() if self._has_opened else journal.read_all()

    def _open_journal(self, place: JournalPlace) -> Journal:
        return Journal(self.path, place, partial(os.pread, self._file))


def journal_in(pages: PageFile, place: JournalPlace) -> Journal:
    """Return a journal for reading a file that may be damaged."""
    return Journal(pages.directory, place, lambda size, offset: pages.raw[offset : offset + size])


def marker_after(marker: WriteMarker, rows: Iterable[JournalRow]) -> WriteMarker:
    """Return the state after `rows`, which continue the commit with `marker`."""
    values = [value for _, key, value in rows if key == WRITE_MARKER_KEY]
    return (decode_write_marker(values[-1]) if values else None) or marker


def _written(rows: Mapping[bytes, bytes | None]) -> list[tuple[bytes, bytes]]:
    return [(key, value) for key, value in rows.items() if value is not None]
