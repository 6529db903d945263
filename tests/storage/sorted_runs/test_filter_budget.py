"""Lookups and merges in a table that has outgrown its filter budget, with scaled-down parts."""

import tracemalloc
from collections import Counter
from contextlib import closing
from random import Random

import pytest

from bitnexus.storage.sorted_runs import filters, merging, runs
from bitnexus.storage.sorted_runs.runs import CorruptRunError
from tests.storage.sorted_runs.tables import Table, chunks_of, new_records

PART_BYTES = 8_000
RUN_RECORDS = 40_000
FILTER_BYTES = 2 * 4 * RUN_RECORDS + 8
RECORDS = [new_records(Random(run), run * RUN_RECORDS, RUN_RECORDS) for run in range(4)]
PRESENT = {record[:16]: record[16:] for run in RECORDS for record in run[::50]}


@pytest.fixture
def table(tmp_path, monkeypatch):
    """Four runs, whose merge begins with the next commit."""
    monkeypatch.setattr(filters, "PART_CELLS", PART_BYTES // filters.CELL_BYTES)
    monkeypatch.setattr(merging, "_SOURCE_CHUNKS", 2)
    made = Table(tmp_path / "runs")
    with closing(made.environment):
        for records in RECORDS:
            made.add(records)
        yield made


@pytest.fixture
def reads(monkeypatch):
    """Counts the filter parts and the chunks that are verified."""
    counts, keyed_sum = Counter(), runs.keyed_sum

    def counting(key, data):
        counts["parts" if len(data) == PART_BYTES else "chunks"] += 1
        return keyed_sum(key, data)

    monkeypatch.setattr(runs, "keyed_sum", counting)
    return counts


def merge(table):
    """Yield the size of each commit until the merge is complete."""
    while len(table.manifest.runs) > 1:
        yield table.add([])


def look_up_new_keys(table, count):
    random = Random(9)
    assert {} == table.find([random.randbytes(16) for _ in range(count)])


@pytest.mark.parametrize(("share", "searched_runs"), [(1.01, 0), (0.88, 0.5), (0.51, 2), (0, 4)])
def test_a_lookup_searches_only_what_the_budget_leaves_out(table, reads, share, searched_runs):
    table.restart(filter_bytes=int(share * FILTER_BYTES))
    table.environment.read_buffers(table.reader.load_filters)
    assert reads.pop("parts", 0) * PART_BYTES <= share * FILTER_BYTES
    look_up_new_keys(table, 1_000)
    assert pytest.approx(searched_runs, abs=0.08) == reads["chunks"] / 1_000
    assert PRESENT == table.find(list(PRESENT))
    assert 0 == reads["parts"]


def test_an_old_filter_gives_up_its_memory_to_new_runs(table):
    list(merge(table))
    table.restart(filter_bytes=FILTER_BYTES)
    for run in range(4, 7):
        table.add(new_records(Random(run), run * RUN_RECORDS, 10_000))
        assert PRESENT == table.find(list(PRESENT))
        used_bytes = sum(len(one.prefix) for one in table.reader._loaded.values())
        assert FILTER_BYTES - PART_BYTES < used_bytes <= FILTER_BYTES


@pytest.mark.parametrize("share", [2, 0.6, 0])
def test_a_single_key_is_found_whenever_the_runs_or_their_filters_change(table, share):
    table.restart(filter_bytes=int(share * FILTER_BYTES))
    for run in range(4, 9):
        table.add(added := new_records(Random(run), run * RUN_RECORDS, 100))
        for record in (added[0], added[-1], *RECORDS[run % 4][::500]):
            assert {record[:16]: record[16:]} == table.find([record[:16]])
        table.environment.read_buffers(table.reader.load_filters)
        look_up_new_keys(table, 1)


def test_lookups_load_the_filter_of_a_merged_run_gradually(table, reads):
    list(merge(table))
    loaded = []
    for key, place in list(PRESENT.items())[::70]:
        assert {key: place} == table.find([key])
        loaded.append(reads.pop("parts", 0))
    assert [1] * 40 + [0] * 6 == loaded


@pytest.mark.parametrize("budget", [FILTER_BYTES, FILTER_BYTES // 3])
def test_a_merge_stays_within_the_budget_and_writes_the_whole_filter(table, reads, budget):
    table.restart(filter_bytes=budget)
    tracemalloc.start()
    try:
        commits = [(size, tracemalloc.get_traced_memory()[0]) for size in merge(table)]
    finally:
        tracemalloc.stop()
    written, retained = map(max, zip(*commits, strict=True))
    assert written < FILTER_BYTES // 2
    assert retained < budget + FILTER_BYTES // 2

    table.restart(filter_bytes=FILTER_BYTES)
    assert PRESENT == table.find(list(PRESENT))
    reads.clear()
    look_up_new_keys(table, 1_000)
    assert reads.total() < 20


def start_second_pass(table):
    table.restart(filter_bytes=FILTER_BYTES // 3)
    commits = merge(table)
    while stored_parts(table) == 4 * 11:
        next(commits)


def stored_parts(table):
    return table.environment.read(lambda txn: txn.stat(table.reader.filters)["entries"])


def test_a_merge_that_is_interrupted_within_its_filter_leaves_no_part_behind(table):
    start_second_pass(table)
    table.restart()
    list(merge(table))
    assert PRESENT == table.find(list(PRESENT))
    assert 41 == stored_parts(table)


def test_a_chunk_that_disappears_between_two_passes_hides_no_key(table):
    start_second_pass(table)
    gone = chunks_of(table)[7]
    table.write(lambda txn: txn.delete(gone, db=table.reader.chunks))
    with pytest.raises(CorruptRunError, match="run 0 has 39831 records"):
        list(merge(table))


@pytest.mark.parametrize("newest_first", [True, False])
def test_a_scan_skips_the_runs_behind_its_cursor(table, reads, newest_first):
    assert 4 == len(table.manifest.runs)
    reads.clear()
    after = RUN_RECORDS if newest_first else 3 * RUN_RECORDS - 1
    assert [] == table.scan(b"k" * 16, after=after, newest_first=newest_first)
    assert 1 == reads["chunks"]
