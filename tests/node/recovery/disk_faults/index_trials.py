"""Trials on the two indexes: each read equals that of an intact index, or causes a rebuild."""

import asyncio
import shutil
from contextlib import closing
from random import Random
from unittest.mock import patch

from bitnexus.consensus.block import transaction_id
from bitnexus.node.config import NodeConfig
from bitnexus.node.index import date_messages, date_process, process
from bitnexus.node.index.batches import BatchReader, apply_through
from bitnexus.node.index.process_handle import IndexerFailedError
from bitnexus.node.recovery.startup_repair import at_start
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.dates.records import RecordStore
from bitnexus.storage.errors import StorageError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.store import remove_index
from bitnexus.storage.index.subjects import ACCOUNT
from bitnexus.storage.lmdb.environment import shows_damage
from tests.node.recovery.disk_faults.chain_trials import MOST_STARTS
from tests.node.recovery.disk_faults.faults import RecordedFile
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
    """Opens a damaged index, adds the last blocks and reads everything, with a node's restarts."""

    def __init__(self, books, directory):
        self.data_dir = books.config.data_dir
        self.books, self.file = books, RecordedFile(directory / "data.mdb")
        shutil.rmtree(directory, ignore_errors=True)
        last_index = len(books.blocks) - 1
        with self._open_chain() as chain:
            for index in range(last_index - LATER_BLOCKS + 1):
                self._read(chain, index)
                self.file.record()
            self.file.map_pages()
            self._right = self._read(chain, last_index)

    def damage(self, fault):
        self.books.config.data_dir.joinpath(at_start.SUSPECT_FILE).unlink(missing_ok=True)
        shutil.rmtree(self.file.path.parent, ignore_errors=True)
        self.file.path.parent.mkdir()
        self.file.path.write_bytes(fault.applied_to(self.file.content))
        self.file.path.with_name("original").touch()

    def run(self, _fault, progress):
        """Return the outcome, or raise an error. `progress` outlasts a crash of the process."""
        if progress.starts:
            self._after_signal()
        with self._open_chain() as chain:
            while progress.starts < MOST_STARTS:
                progress.starts += 1
                try:
                    self._start()
                    found = self._read(chain, chain.last_index)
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

    def __init__(self, books, *, is_large):
        self.name = f"{'large' if is_large else 'small'} index"
        self._checked_bytes = 0 if is_large else at_start.CHECKED_BYTES
        super().__init__(books, books.config.index_dir)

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

    def _read(self, chain, last_index):
        blocks = self.books.blocks[: last_index + 1]
        with patch.object(process, "_print_error"):
            opened = process._open_index(self.books.config.index_dir, chain, 0, SECRET)
        with closing(opened) as index:
            source = BatchReader(chain, index.applied_index + 1, last_index)
            apply_through(source, index, last_index, report=_expect_progress)
            index.load_filters()
            subjects = ["alice", "order", *(ACCOUNT + name for name in ("bank", *WALLETS))]
            found = [
                index.places([*self.books.ids, bytes(16)]),
                index.users(ACCOUNT, after="", limit=99),
                *(index.history(one, after=None, limit=999, newest_first=True) for one in subjects),
            ]
            if hasattr(self, "_right"):
                assert found == self._right[:-1], "a lookup is wrong before the scrubber has run"
            index.check(blocks)  # only the scrubber detects a hold that is missing from the list
            return [*found, index.open_holds(after=b"", limit=999)]


class DateTrial(_DerivedTrial):
    """The date index."""

    name = "date index"

    def __init__(self, books):
        books.config.index_dir.mkdir(exist_ok=True)
        super().__init__(books, books.config.data_dir / date_process.DATES_DIRECTORY)

    def _after_signal(self):
        remove_index(self.file.path.parent)

    def _prepare_restart(self, error):
        if is_unusable := date_process.is_unusable(error, self.file.path.parent):
            remove_index(self.file.path.parent)
        return is_unusable

    def _read(self, chain, last_index):
        store = RecordStore(self.file.path.parent, secret=SECRET, reserve_bytes=0)
        with closing(store.environment):
            server = date_process.DateServer(chain, store)
            while server.handle(date_messages.Advance(last_index)).saved_index < last_index:
                pass
            requests = self._requests(last_index) if last_index == chain.last_index else ()
            return [bytes(server.handle(request).result) for request in requests]

    def _requests(self, index):
        names = ("bank", "ada", "shop", *WALLETS)
        accounts = [(name, self.books.bank.account(name).version) for name in names]
        yield date_messages.ReadDeclines(index, list(names), LAST_PLACE, 999)
        yield date_messages.ReadReversed(index, self.books.ids)
        yield date_messages.ReadTotals(index, accounts, [ALL_DATES[1]])
        for account in accounts:
            yield date_messages.ReadIncoming(index, account[0], (0, 0, 0), 999)
            yield date_messages.ReadPage(index, account, ALL_DATES, 999, 1)
            yield date_messages.ReadHolds(index, account, LAST_PLACE, 999)


def _expect_progress(kind, _index, reason):
    assert kind == "applied", reason
