"""Chains whose last saves are in the journal, and trials that end each run with a crash."""

from contextlib import closing, contextmanager
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from bitnexus.storage.chain import journaled
from bitnexus.storage.chain.journaled import JournaledEnvironment, journal_in
from bitnexus.storage.chain.last_write import marker_at
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.lmdb.journal import FIRST_PAIR, PAIRS
from bitnexus.storage.lmdb.pages import PageFile
from tests.node.recovery.disk_faults.chain_trials import (
    ChainTrial,
    RunningChainTrial,
    SavedChain,
    expect_state,
)
from tests.node.recovery.disk_faults.faults import DATA_FILE, PAGE_BYTES, SECTOR_BYTES

LONG_RECORD_BLOCKS = 100
COMMIT_BLOCKS = 120
"""These blocks exceed `journaled.SMALL_BYTES`."""
FIELD_BYTES = 22
"""The size of the fields with which a page of the journal begins."""


@contextmanager
def journaling(seed, *, crashes=True):
    """Start each journal at once, with reproducible tokens. With `crashes`, no close writes."""
    close = JournaledEnvironment.close_unchanged if crashes else JournaledEnvironment.close
    with (
        patch.object(journaled, "START_AFTER", 1),
        patch.object(journaled, "secrets", SimpleNamespace(randbits=Random(seed).getrandbits)),
        patch.object(JournaledEnvironment, "close", close),
    ):
        yield


class JournaledChain(SavedChain):
    """The chain of a member that was killed, was stopped, or has lost power within a write.

    The seed also selects the last commit, and the number of records that follow it.
    """

    CASES = ("killed", "torn record", "torn commit", "stopped")
    LATER = ("append",) * 4 + ("vote", "append", "truncate", "append", "commit", "append")

    def _journal_mode(self):
        return journaling(self.seed, crashes=self.case != "stopped")

    def _finish(self, chain, workload):
        for _ in range(self.seed // 4 % 3 + (self.case != "killed")):
            chain.save(**workload.draw("append", 2).arguments)
            self.file.record()
        self.before_crash = workload.state
        if self.case == "stopped":
            chain.close()
            self.file.record()
        elif self.case != "killed":
            is_record = self.case == "torn record"
            record_blocks = LONG_RECORD_BLOCKS if self.seed // 4 % 4 == 2 else 2
            count = record_blocks if is_record else COMMIT_BLOCKS
            self.interrupted = workload.draw("append", count)
            chain.save(**self.interrupted.arguments)
            before, after = self.file.content, self.file.path.read_bytes()
            assert is_record or before[: 2 * PAGE_BYTES] != after[: 2 * PAGE_BYTES], "no commit"
            unit_bytes = SECTOR_BYTES if count == 2 else PAGE_BYTES
            self.file.path.write_bytes(torn(workload.random, before, after, unit_bytes))
            self.file.record()


def torn(random, before, after, unit_bytes):
    """Return a file after a cut that loses a write's meta page, and a part of its other changes."""
    content = bytearray(after)
    before = before.ljust(len(after), b"\0")
    share = random.choice((0.02, 0.2, 0.5))
    for start in range(0, len(content), unit_bytes):
        if start < 2 * PAGE_BYTES or random.random() < share:
            content[start : start + unit_bytes] = before[start : start + unit_bytes]
    return bytes(content)


def map_journal(file):
    """Add the journal's pages to a mapped file. Return the end of the first copies in use.

    A start also reads the intact beginning of a torn record. If the file ends there, it looks the
    same as if that record had been complete and acknowledged.
    """
    pages = PageFile(file.path.parent)
    place = marker_at(pages, pages.newest_meta().root).journal
    if place is None:
        return 0
    journal = journal_in(pages, place)
    missing = (pair for pair in range(FIRST_PAIR, PAIRS) if not journal._find_page(pair))
    last = next(missing, PAIRS - 1)
    for pair in range(last + 1):
        for start in journal._offsets_of(pair):
            file.places[start // PAGE_BYTES] = "journal"
            file.structure += range(start, start + FIELD_BYTES)
            file.earlier.setdefault(start // PAGE_BYTES, [bytes(PAGE_BYTES)])
    return place.offset + (last + 1) * PAGE_BYTES


class JournalTrial(ChainTrial):
    """Also opens the store read-only if the fault is within the journal."""

    def __init__(self, saved, *, is_large):
        super().__init__(saved, is_large=is_large)
        self.damage_nothing()
        self._journal_end = map_journal(self.file)

    def run(self, fault, progress):
        is_within = fault.place == (fault.lost_write or fault).place == "journal"
        if is_within and fault.kind != "cut" and not progress.starts:
            with closing(ChainStore.open(self.file.path.parent, readonly=True)) as chain:
                is_saved = self.saved.interrupted and chain.last_index >= len(self._states[0].tips)
                expect_state(chain, self._states[bool(is_saved)])
        with journaling(f"start {progress.starts}"):
            return super().run(fault, progress)

    def _may_refuse(self, fault):
        return _cuts_journal(fault, self._journal_end) or super()._may_refuse(fault)


class RunningJournalTrial(RunningChainTrial):
    """Damages an open store whose journal has records. Odd seeds close it instead of crashing."""

    def __init__(self, saved, file_name=DATA_FILE):
        with journaling("start 0"):
            super().__init__(saved, file_name, is_large=True)
        self._journal_end = map_journal(self.file) if file_name == DATA_FILE else 0

    def run(self, fault, progress):
        with journaling(f"start {progress.starts}", crashes=not self.saved.seed % 2):
            return super().run(fault, progress)

    def _saves_before_fault(self):
        return 3

    def _may_refuse(self, fault):
        return _cuts_journal(fault, self._journal_end) or super()._may_refuse(fault)


def _cuts_journal(fault, journal_end):
    """The end of a file cannot show how many records it has cut off."""
    return fault.kind == "cut" and fault.offset < journal_end
