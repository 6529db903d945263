"""After any single fault of its files, a node has its last state or repairs the store."""

import os
from itertools import islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest

from bitnexus.node.system.files import recovery_marker
from bitnexus.storage.chain import last_write, store
from bitnexus.storage.chain.write_marker import WriteMarker
from bitnexus.storage.lmdb.journal import Journal
from bitnexus.storage.lmdb.pages import PageFile, Tree
from tests.node.recovery.disk_faults.chain_trials import ChainTrial, RunningChainTrial, SavedChain
from tests.node.recovery.disk_faults.faults import (
    DATA_FILE,
    KINDS,
    LAST_PAGE_OFFSET,
    LOCK_FILE,
    PAGE_BYTES,
    Fault,
)
from tests.node.recovery.disk_faults.file_trials import file_trials
from tests.node.recovery.disk_faults.index_trials import (
    DateTrial,
    IndexTrial,
    SavedBooks,
    running_trials,
)
from tests.node.recovery.disk_faults.journal_trials import (
    JournaledChain,
    JournalTrial,
    RunningJournalTrial,
)
from tests.node.recovery.disk_faults.search import TRIALS_DIRECTORY, search
from tests.storage.chain_folder import key_of

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

ROOT_OFFSET = 128
"""The place of the main database's root in a meta page."""
FREE_FLAGS_OFFSET = 44
LOCK_ID_OFFSET = 48
MUTEX_KIND_OFFSETS = (24, 80)
ROW_COUNT_OFFSET = 12
"""The place in a page's header from which LMDB computes its number of rows."""


@pytest.fixture
def base():
    with TemporaryDirectory(dir=TRIALS_DIRECTORY) as directory:
        yield Path(directory)


def sample(trial, count, kinds=KINDS):
    random = Random(trial.name)
    return search(trial, [trial.file.draw(random, kind) for kind in kinds * count])


def outcomes_of(findings):
    return {outcome for _, _, outcome in findings.outcomes}


def newer_meta_page(saved):
    return PageFile(saved.config.chain_dir).newest_meta().transaction % 2


def flips_of(file, offsets, bits):
    return [
        Fault("flip", at, bytes([file.content[at] ^ 1 << bit]), file.places[at // PAGE_BYTES])
        for at in offsets
        for bit in bits
    ]


def flips_in(saved, text):
    """Return flips in each byte of each copy of `text`."""
    content, random = saved.file.content, Random(0)
    starts = [at for at in saved.file.structure if content.startswith(text, at)]
    return [saved.file.flip(random, at + within) for at in starts for within in range(len(text))]


def faults_of_journal(trial):
    """Return a flip or a misdirected write for each page in use."""
    file, random = trial.file, Random(0)
    pages = [page for page, place in file.places.items() if place == "journal"]
    return [
        file.flip(random, page * PAGE_BYTES + random.randrange(100))
        if page % 3
        else file.misdirect(page, random.choice(pages))
        for page in pages
    ]


def lost_requests(trial):
    """Return the loss of each request that has written a page of the journal."""
    file = trial.file
    requests = {file.request_of(page) for page, place in file.places.items() if place == "journal"}
    return [file.lose_request(pages) for pages in sorted(requests, key=min)]


@pytest.mark.parametrize("seed", [0, 5, 10, 15])
@pytest.mark.parametrize("size", ["small", "large"])
def test_a_chain_keeps_its_last_state(base, seed, size):
    trial = ChainTrial(SavedChain(base, seed), is_large=size == "large")
    findings = sample(trial, 6 if size == "small" else 14)
    assert findings.violations == []
    assert outcomes_of(findings) >= {"unchanged", "rebuilt at the start"}


@pytest.mark.parametrize(
    ("seed", "count"),
    [
        *((seed, 2) for seed in (4, 5, 10, 15)),
        *(pytest.param(seed, 10, marks=pytest.mark.thorough) for seed in range(16, 28)),
    ],
)
def test_a_chain_with_a_journal_keeps_its_last_state(base, seed, count):
    saved = JournaledChain(base, seed)
    assert sample(JournalTrial(saved, is_large=True), count).violations == []
    assert sample(RunningJournalTrial(saved), count).violations == []


@pytest.mark.parametrize("seed", [4, 5, 6])
def test_a_fault_of_one_page_of_the_journal_needs_no_repair(base, seed):
    trial = JournalTrial(JournaledChain(base, seed), is_large=True)
    findings = search(trial, faults_of_journal(trial))
    assert findings.violations == []
    assert outcomes_of(findings) == {"unchanged"}


@pytest.mark.parametrize("seed", [4, 5, 6])
def test_a_lost_request_of_the_journal_needs_no_repair(base, seed):
    trial = JournalTrial(JournaledChain(base, seed), is_large=True)
    findings = search(trial, lost_requests(trial))
    assert findings.violations == []
    assert outcomes_of(findings) == {"unchanged"}


def test_a_cut_is_refused_only_if_it_can_hide_a_record(base):
    """This seed has a long torn record, whose first pages are intact."""
    trial = JournalTrial(JournaledChain(base, 73), is_large=True)
    end = trial._journal_end
    for offset, outcome in ((end - PAGE_BYTES, "refused"), (end, "rebuilt at the start")):
        findings = search(trial, [Fault("cut", offset, None, "journal")])
        assert findings.violations == []
        assert outcomes_of(findings) == {outcome}


@pytest.mark.parametrize("seed", [0, 4, 8, 16, 20, 28, 32, 3])
def test_a_lost_meta_page_loses_no_record_that_follows_it(base, seed):
    saved = JournaledChain(base, seed)
    fault = saved.file.lose_write(newer_meta_page(saved))
    findings = search(JournalTrial(saved, is_large=True), [fault])
    assert findings.violations == []
    assert outcomes_of(findings) == {"unchanged"}


@pytest.mark.parametrize("seed", [0, 1, 3, 4, 8, 9, 11, 12, 16])
def test_a_lost_meta_page_loses_no_write(base, seed):
    """The seeds end with a vote, blocks, a truncation, a membership change and a commit."""
    saved = SavedChain(base, seed)
    findings = search(
        ChainTrial(saved, is_large=True), [saved.file.lose_write(newer_meta_page(saved))]
    )
    assert findings.violations == []
    assert outcomes_of(findings) == {"unchanged"}, "a crash must not cause a rebuild"


@pytest.mark.parametrize("seed", [0, 7])
def test_a_misdirected_page_of_the_last_write_loses_no_write(base, seed):
    """Both meta pages and the main root each land on every page that LMDB interprets."""
    saved = SavedChain(base, seed)
    root = PageFile(saved.config.chain_dir).newest_meta().root
    targets = [page for page, place in saved.file.places.items() if place != "overflow"]
    faults = [saved.file.misdirect(page, target) for page in (0, 1, root) for target in targets]
    assert search(ChainTrial(saved, is_large=True), faults).violations == []


@pytest.mark.parametrize("seed", [3, 7, 8])
def test_a_page_that_lands_on_a_meta_page_loses_no_write(base, seed):
    """That page can have the only marker of 0.12.0, or leave a stale marker in its place."""
    saved = SavedChain(base, seed)
    leaves = [page for page, place in saved.file.places.items() if place == "leaf"]
    faults = [saved.file.misdirect(page, meta) for page in leaves for meta in (0, 1)]
    findings = search(ChainTrial(saved, is_large=True), faults)
    assert findings.violations == []
    assert "refused" not in outcomes_of(findings)


@pytest.mark.parametrize("text", [b"changes", b"marker", b"format", b"cluster", b"hard-state"])
def test_a_flip_in_a_key_of_the_state_is_repaired(base, text):
    saved = SavedChain(base, 0)
    findings = search(ChainTrial(saved, is_large=True), flips_in(saved, text))
    assert findings.violations == []
    assert findings.outcomes


@pytest.mark.parametrize("bit", range(8))
def test_a_flip_in_the_format_version_is_not_taken_for_a_newer_release(base, bit):
    saved = SavedChain(base, 0)
    content = saved.file.content
    (key,) = (at for at in saved.file.structure if content.startswith(b"formatchain/2", at))
    fault = Fault("flip", key + 12, bytes([ord("2") ^ 1 << bit]), "leaf")
    assert search(ChainTrial(saved, is_large=True), [fault]).violations == []


@pytest.mark.parametrize("name", ["small index", "large index", "date index"])
def test_an_index_is_right_or_is_rebuilt(base, name):
    books = SavedBooks(base, 0)
    is_large = name == "large index"
    trial = DateTrial(books) if name == "date index" else IndexTrial(books, is_large=is_large)
    findings = sample(trial, 15)
    assert findings.violations == []
    assert outcomes_of(findings) >= {"unchanged", "rebuilt"}


def test_a_flip_in_the_flags_of_a_database_is_repaired(base):
    trial = IndexTrial(SavedBooks(base, 0), is_large=True)
    name = b"\x02\x00\x05\x00users"
    (row,) = (at for at in trial.file.structure if trial.file.content.startswith(name, at))
    faults = [Fault("flip", row + len(name) + 4, bytes([1 << bit]), "leaf") for bit in range(8)]
    assert search(trial, faults).violations == []


@pytest.mark.parametrize(
    ("seed", "count"),
    [(0, 2), *(pytest.param(seed, 10, marks=pytest.mark.thorough) for seed in range(1, 9))],
)
def test_a_running_node_keeps_its_last_state(base, seed, count):
    for trial in running_trials(base, seed):
        is_lock = trial.file.path.name == LOCK_FILE
        findings = sample(trial, count, ("structure", "sector") if is_lock else KINDS)
        assert findings.violations == []
        assert is_lock or outcomes_of(findings) - {"unchanged"}


@pytest.mark.parametrize("seed", [0, 1])
def test_a_flip_in_the_id_of_a_lock_file_loses_no_write(base, seed):
    trial = RunningChainTrial(SavedChain(base, seed), LOCK_FILE, is_large=True)
    findings = search(trial, flips_of(trial.file, [LOCK_ID_OFFSET], range(7)))
    assert findings.violations == []
    assert outcomes_of(findings) == {"unchanged"}, "a restart is enough"


def test_a_flip_in_the_kind_of_a_mutex_is_repaired(base):
    for trial in running_trials(base, 0):
        if trial.file.path.name == LOCK_FILE:
            faults = flips_of(trial.file, MUTEX_KIND_OFFSETS, range(8))
            assert search(trial, faults).violations == []


def test_a_save_that_fails_like_a_broken_disk_on_a_damaged_page_is_repaired(base):
    """The flips change the number of rows of terms. The next save deletes the last row."""
    trial = RunningChainTrial(SavedChain(base, 0), DATA_FILE, is_large=True)
    pages = PageFile(trial.saved.config.chain_dir)
    terms = Tree.decode(pages.find(pages.newest_meta().root, (b"terms",))).root
    faults = flips_of(trial.file, [terms * PAGE_BYTES + ROW_COUNT_OFFSET], range(8))
    assert search(trial, faults).violations == []


def test_a_flip_in_another_key_of_an_open_index_hides_no_hold(base):
    trial = IndexTrial(SavedBooks(base, 0), DATA_FILE, is_large=True)
    offsets = [at for at in trial.file.structure if trial.file.content.startswith(b"cluster", at)]
    findings = search(trial, flips_of(trial.file, offsets, [7]))
    assert findings.violations == []
    assert outcomes_of(findings) == {"rebuilt"}


def test_a_flip_in_the_last_page_of_an_open_store_is_repaired(base):
    """The flips add 256 MiB, or more than the address space."""
    offsets = [page + LAST_PAGE_OFFSET + byte for page in (0, PAGE_BYTES) for byte in (2, 5)]
    for trial in islice(running_trials(base, 0), 4):
        assert search(trial, flips_of(trial.file, offsets, [0])).violations == []


def test_a_truncation_on_a_damaged_row_of_terms_is_repaired(base):
    """The flip changes the size of the newest row. The next save deletes that row."""
    trial = RunningChainTrial(SavedChain(base, 0), DATA_FILE, is_large=True)
    row_start = bytes([8, 0, 0, 0, 0, 0, 8, 0]) + key_of(trial.saved.later[0].state.blocks[-1].term)
    offsets = [at for at in trial.file.structure if trial.file.content.startswith(row_start, at)]
    findings = search(trial, flips_of(trial.file, offsets, [4]))
    assert findings.violations == []
    assert outcomes_of(findings) == {"rebuilt after a restart"}


def test_every_other_file_is_unchanged_or_is_not_trusted(base):
    for trial in file_trials(SavedChain(base, 0), SavedBooks(base / "books", 0)):
        findings = sample(trial, 20)
        assert findings.violations == []
        assert outcomes_of(findings) - {"unchanged"}


def test_the_search_finds_a_store_that_ignores_its_marker(base, monkeypatch):
    saved = SavedChain(base, 0)
    monkeypatch.setattr(WriteMarker, "has_state_of", lambda *_: True)
    findings = search(ChainTrial(saved, is_large=True), flips_in(saved, b"changes"))
    assert any("change_indexes" in violation for violation in findings.violations)


def test_the_search_finds_a_store_that_trusts_its_meta_pages(base, monkeypatch):
    trial = ChainTrial(SavedChain(base, 0), is_large=True)
    monkeypatch.setattr(store, "find_unfinished_write", lambda *_: None)
    assert sample(trial, 40, ("stale",)).violations


def test_the_search_finds_a_start_that_checks_no_paths(base, monkeypatch):
    """A flip can point the newer meta page at an earlier root, which only the free list exposes."""
    trial = ChainTrial(SavedChain(base, 0), is_large=True)
    faults = flips_of(trial.file, (ROOT_OFFSET, PAGE_BYTES + ROOT_OFFSET), range(8))
    assert search(trial, faults).violations == []
    monkeypatch.setattr(last_write, "check_paths", lambda *_: None)
    assert search(trial, faults).violations


def test_the_search_finds_a_journal_that_reads_one_copy(base, monkeypatch):
    trial = JournalTrial(JournaledChain(base, 4), is_large=True)
    offsets_of = Journal._offsets_of
    monkeypatch.setattr(Journal, "_offsets_of", lambda *given: [offsets_of(*given)[0]] * 2)
    assert search(trial, faults_of_journal(trial)).violations


def test_the_search_finds_a_journal_with_adjacent_copies(base, monkeypatch):
    def write(journal, file, pages):
        for pair, page in enumerate(pages, pages[0].first):
            os.pwrite(file, 2 * journal._encode_page(pair, page), offsets_of(journal, pair)[0])

    def offsets_of(journal, pair):
        first = journal.place.offset + 2 * pair * PAGE_BYTES
        return first, first + PAGE_BYTES

    monkeypatch.setattr(Journal, "_write", write)
    monkeypatch.setattr(Journal, "_offsets_of", offsets_of)
    trial = JournalTrial(JournaledChain(base, 4), is_large=True)
    assert search(trial, faults_of_journal(trial)).violations == []
    assert any("last_index" in found for found in search(trial, lost_requests(trial)).violations)


def test_the_search_finds_a_file_without_a_checksum(base, monkeypatch):
    monkeypatch.setattr(recovery_marker, "_checksum", lambda _file: "")
    trials = file_trials(SavedChain(base, 0), SavedBooks(base / "books", 0))
    trial = next(trial for trial in trials if trial.name == recovery_marker.MARKER_FILE)
    assert sample(trial, 20).violations


def test_a_rebuild_uses_the_marker_that_a_damaged_page_has_not_hidden(base):
    """With a wrong number of rows, LMDB adds a marker to the page instead of replacing it."""
    trial = RunningChainTrial(SavedChain(base, 3), DATA_FILE, is_large=True)
    offsets = [page * PAGE_BYTES + ROW_COUNT_OFFSET + 1 for page in sorted(trial._marker_pages)]
    faults = [fault for fault in flips_of(trial.file, offsets, range(3)) for _ in range(6)]
    assert search(trial, faults).violations == []


def test_wrong_flags_of_the_free_list_do_not_crash_every_start_of_the_index(base):
    trial = IndexTrial(SavedBooks(base, 0), is_large=True)
    offsets = FREE_FLAGS_OFFSET, PAGE_BYTES + FREE_FLAGS_OFFSET
    assert search(trial, flips_of(trial.file, offsets, [2])).violations == []
