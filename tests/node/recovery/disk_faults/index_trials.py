"""Trials on the two indexes: each read equals that of an intact index, or causes a rebuild."""

import asyncio
import shutil
from contextlib import closing
from functools import partial
from random import Random
from unittest.mock import patch

from bitnexus.consensus.block import transaction_id
from bitnexus.node.api.messages.problems import HANDLED_ERRORS
from bitnexus.node.config import NodeConfig
from bitnexus.node.index import date_messages, date_process, process
from bitnexus.node.index.batches import BatchReader, apply_through
from bitnexus.node.index.process_handle import IndexerFailedError
from bitnexus.node.recovery.startup_repair import at_start
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.dates.records import RecordStore
from bitnexus.storage.errors import StorageError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.store import IndexStore, remove_index
from bitnexus.storage.index.subjects import ACCOUNT
from bitnexus.storage.lmdb.environment import shows_damage
from tests.node.recovery.disk_faults.chain_trials import MOST_STARTS, RunningChainTrial, SavedChain
from tests.node.recovery.disk_faults.faults import (
    DATA_FILE,
    LOCK_FILE,
    LockFile,
    RecordedFile,
    expect_small_file,
)
from tests.storage.bank import Bank, stored_chain

SECRET = b"s" * 32
WALLETS = [f"wallet:{number}" for number in range(12)]
ALL_DATES = ((0, 0, 0), (1 << 30, 0, 0))
LAST_PLACE = Place(1 << 30, 0)
LATER_BLOCKS = 2


class SavedBooks:
    """A chain with payments, holds, refunds and declines, from which the indexes are built."""

    def __init__(self, directory, seed):
        self.config = NodeConfig(data_dir=directory, name="n1", http_port=0)
        self.bank, random = Bank(), Random(seed)
        self.bank.trade()
        self.bank.decide(*map(self.bank.open, WALLETS))
        for _ in range(10):
            paid = [
                self.bank.transfer("bank", name, "5", date=f"2025-01-{random.randint(10, 28)}")
                for name in random.choices(WALLETS, k=10)
            ]
            wallet = random.choice(WALLETS)
            self.bank.decide(
                *paid,
                self.bank.follow_up("reverse", paid[0]),
                self.bank.transfer("bank", wallet, "1", hold_s=600),
                self.bank.transfer(wallet, "bank", "9999"),
            )
        self.blocks = self.bank.chain
        self.ids = [transaction_id(raw) for block in self.blocks for raw in block.transactions]
        stored_chain(self.config.chain_dir, self.blocks).close()


class _DerivedTrial:
    """Opens a damaged index, adds the last blocks and reads everything, with a node's restarts.

    With `open_file`, the trial instead damages that file of the open index, between two writes.
    """

    def __init__(self, books, directory, open_file):
        self.data_dir = books.config.data_dir
        self.books, self.file = books, RecordedFile(directory / DATA_FILE)
        self._is_running = open_file is not None
        shutil.rmtree(directory, ignore_errors=True)
        last_index = len(books.blocks) - 1
        with self._open_chain() as chain:
            for index in range(last_index - LATER_BLOCKS + 1):
                self._read(chain, index)
                self.file.record()
            self.file.map_pages()
            self._content = self.file.content
            if self._is_running:
                self.name = f"{open_file} of the running {self.name}"
                if open_file == LOCK_FILE:
                    self.file = LockFile(directory / LOCK_FILE)
            self._right = self._read(chain, last_index, self._record if self._is_running else None)

    def _record(self):
        self.file.record()
        self.file.map_pages()

    def damage(self, fault):
        self.books.config.data_dir.joinpath(at_start.SUSPECT_FILE).unlink(missing_ok=True)
        shutil.rmtree(self.file.path.parent, ignore_errors=True)
        self.file.path.parent.mkdir()
        content = self._content if self._is_running else fault.applied_to(self._content)
        self.file.path.with_name(DATA_FILE).write_bytes(content)
        self.file.path.with_name("original").touch()

    def run(self, fault, progress):
        """Return the outcome, or raise an error. `progress` outlasts a crash of the process."""
        if progress.starts:
            self._after_signal()
        with self._open_chain() as chain:
            while progress.starts < MOST_STARTS:
                progress.starts += 1
                is_due = self._is_running and progress.starts == 1
                damage = partial(fault.apply_in_place, self.file.path) if is_due else None
                try:
                    self._start()
                    found = self._read(chain, chain.last_index, damage)
                except StorageError as error:
                    if not self._prepare_restart(error):
                        raise
                else:
                    assert found == self._right
                    is_kept = self.file.path.with_name("original").exists()
                    return "unchanged" if is_kept else "rebuilt"
        raise AssertionError(f"the index still fails after {MOST_STARTS} starts")

    def _open_chain(self):
        return closing(ChainStore.open(self.books.config.chain_dir, readonly=True))

    def _start(self):
        """Run the checks of a node's start."""


class IndexTrial(_DerivedTrial):
    """The index of ids, accounts and users."""

    def __init__(self, books, open_file=None, *, is_large):
        self.name = f"{'large' if is_large else 'small'} index"
        self._checked_bytes = 0 if is_large else at_start.CHECKED_BYTES
        super().__init__(books, books.config.index_dir, open_file)

    def _start(self):
        config = self.books.config
        is_suspect = config.data_dir.joinpath(at_start.SUSPECT_FILE).exists()
        with patch.object(at_start, "CHECKED_BYTES", self._checked_bytes):
            asyncio.run(at_start.check_index(config, is_suspect=is_suspect))

    def _after_signal(self):
        """`record_crashes` has handled the signal."""

    def _prepare_restart(self, error):
        if shows_damage(error, self.file.path.parent):  # as in the index process
            remove_index(self.file.path.parent)
            error = IndexerFailedError()
        return at_start.prepare_restart(self.books.config, error)

    def _read(self, chain, last_index, between_writes=None):
        with patch.object(process, "_print_error"):
            opened = process._open_index(self.books.config.index_dir, chain, 0, SECRET)
        with closing(opened) as index:
            if between_writes:
                _apply(chain, index, last_index - 1)
                between_writes()
            _apply(chain, index, last_index)
            expect_small_file(index.path)
            return self._look_up(index, last_index)

    def _look_up(self, index, last_index):
        index.load_filters()
        subjects = ["alice", "order", *(ACCOUNT + name for name in ("bank", *WALLETS))]
        found = [
            index.places([*self.books.ids, bytes(16)]),
            index.users(ACCOUNT, after="", limit=99),
            *(index.history(one, after=None, limit=999, newest_first=True) for one in subjects),
        ]
        if hasattr(self, "_right"):
            assert found == self._right[:-1], "a lookup is wrong before the scrubber has run"
        # Only the scrubber detects a hold that is missing from the list.
        index.check(self.books.blocks[: last_index + 1])
        return [*found, index.open_holds(after=b"", limit=999)]


class IndexReaderTrial(IndexTrial):
    """Damages the index while the node reads it. Each error must be one that causes a rebuild."""

    def __init__(self, books, open_file):
        super().__init__(books, open_file, is_large=True)
        self.name = f"reader of {self.name}"

    def _read(self, chain, last_index, between_writes=None):
        found = super()._read(chain, last_index)
        if between_writes is None:
            return found
        path = self.books.config.index_dir
        opened = IndexStore.open(path, cluster_id=chain.cluster_id, secret=SECRET, readonly=True)
        with closing(opened) as index:
            index.expect(last_index)
            between_writes()
            try:
                return self._look_up(index, last_index)
            except StorageError as error:
                assert isinstance(error, HANDLED_ERRORS), f"{error!r} causes the status 500"  # noqa: PT017 - any other error
                raise


class DateTrial(_DerivedTrial):
    """The date index."""

    name = "date index"

    def __init__(self, books, open_file=None):
        books.config.index_dir.mkdir(exist_ok=True)
        super().__init__(books, books.config.data_dir / date_process.DATES_DIRECTORY, open_file)

    def _after_signal(self):
        remove_index(self.file.path.parent)

    def _prepare_restart(self, error):
        if is_unusable := date_process.is_unusable(error, self.file.path.parent):
            remove_index(self.file.path.parent)
        return is_unusable

    def _read(self, chain, last_index, between_writes=None):
        store = RecordStore(self.file.path.parent, secret=SECRET, reserve_bytes=0)
        with closing(store.environment):
            server = date_process.DateServer(chain, store)
            if between_writes:
                _advance(server, last_index - 1)
                between_writes()
            _advance(server, last_index)
            expect_small_file(self.file.path.parent)
            requests = self._requests(last_index) if last_index == chain.last_index else ()
            return [bytes(server.handle(request).result) for request in requests]

    def _requests(self, index):
        names = ("bank", "ada", "shop", *WALLETS)
        accounts = [(name, self.books.bank.account(name).version) for name in names]
        yield date_messages.ReadDeclines(index, list(names), LAST_PLACE, 999)
        yield date_messages.ReadDeclinedFollowUps(index, self.books.ids[0], Place(0, 0), 999)
        yield date_messages.ReadReversed(index, self.books.ids)
        yield date_messages.ReadTotals(index, accounts, [ALL_DATES[1]])
        for account in accounts:
            yield date_messages.ReadIncoming(index, account[0], (0, 0, 0), 999)
            yield date_messages.ReadPage(index, account, ALL_DATES, 999, 1)
            yield date_messages.ReadHolds(index, account, LAST_PLACE, 999)


def running_trials(base, seed):
    """Yield a trial for both files of each store. A trial is valid until the next is created."""
    saved, books = SavedChain(base / "chain", seed), SavedBooks(base / "books", seed)
    for name in (DATA_FILE, LOCK_FILE):
        yield RunningChainTrial(saved, name, is_large=True)
        yield IndexTrial(books, name, is_large=True)
        yield IndexReaderTrial(books, name)
        yield DateTrial(books, name)


def _apply(chain, index, last_index):
    source = BatchReader(chain, index.applied_index + 1, last_index)
    apply_through(source, index, last_index, report=_expect_progress)


def _advance(server, last_index):
    while server.handle(date_messages.Advance(last_index)).saved_index < last_index:
        pass


def _expect_progress(kind, _index, reason):
    assert kind == "applied", reason
