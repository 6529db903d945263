"""Sorted runs compared with a dict: merges, interruptions, small commits and commit cost."""

from contextlib import closing
from itertools import product
from random import Random

import pytest

import bitnexus.storage.sorted_runs.filters
import bitnexus.storage.sorted_runs.merging
from bitnexus.storage.sorted_runs.columns import columns_of, count_through
from bitnexus.storage.sorted_runs.merging import MERGED_RUNS, SMALL_RUN
from bitnexus.storage.sorted_runs.runs import CHUNK_RECORDS, CorruptRunError, DuplicateKeyError
from tests.storage.sorted_runs.tables import TABLE, Table, chunks_of, new_records, place


@pytest.fixture(params=[True, False], ids=["filtered", "unfiltered"])
def table(tmp_path, request):
    made = Table(tmp_path / "runs", filtered=request.param)
    with closing(made.environment):
        yield made


def test_every_key_is_found_at_its_place_whatever_was_merged_or_interrupted(table, monkeypatch):
    """The test makes 300 commits, some empty, and restarts at random with another filter budget."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.filters, "PART_CELLS", 100)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", 8)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_MERGED_AT_LEAST", 1)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_MERGED_PER_RECORD", 4)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_SOURCE_CHUNKS", 1)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_DELETED_CHUNKS", 3)
    random = Random(5)
    model = {}
    for step in range(300):
        records = new_records(random, len(model), random.choice((0, 1, 5, 40, 400)))
        table.add(records)
        model |= {record[:16]: record[16:] for record in records}
        if random.random() < 0.03:
            table.restart(filter_bytes=random.choice((0, 1_000, 5_000, 20_000, 1 << 20)))
        if step % 20 == 0:
            some = random.sample(sorted(model), min(len(model), 200))
            absent = [random.randbytes(16) for _ in range(200)]
            assert {key: model[key] for key in some} == table.find([*some, *absent])

    assert model == table.find(list(model))
    assert sum(run.records for run in table.manifest.runs) == len(model)
    assert max(run.level for run in table.manifest.runs) > 2


def test_keys_in_order_are_found_in_the_runs_that_may_hold_them(table, monkeypatch):
    """Runs of ascending keys do not overlap, and the first and last key of each are found."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", 0)
    keys = [number.to_bytes(16, "big") for number in range(0, 2_000, 2)]
    for start in range(0, len(keys), 50):
        table.add([key + place(7) for key in keys[start : start + 50]])
    for key in keys:
        assert {key: place(7)} == table.find([key])
    assert {} == table.find([number.to_bytes(16, "big") for number in range(1, 2_000, 2)])
    assert {} == table.find([])


def test_many_keys_are_sieved_only_where_a_run_has_a_key_between_them(table, monkeypatch):
    """One out-of-order id, such as that of genesis, extends a run's range over all later ids."""
    sieved = []
    make_sieve = bitnexus.storage.sorted_runs.runs.make_sieve
    monkeypatch.setattr(
        "bitnexus.storage.sorted_runs.runs.make_sieve",
        lambda keys: sieved.append(keys) or make_sieve(keys),
    )
    held = {number.to_bytes(16, "big") for number in (*range(0, 40_000, 100), 1 << 127)}
    table.add([key + place(7) for key in held])
    for first in [first + step for first in range(0, 40_200, 100) for step in (0, 1, 80, 81)]:
        keys = [number.to_bytes(16, "big") for number in range(first, first + 20)]
        sieved.clear()
        assert held & set(keys) == table.find(keys).keys()
        assert bool(held & set(keys)) == bool(sieved)


def test_records_are_counted_through_any_border():
    values = (1, 3, (1 << 64) - 2)
    rows = [b"".join(map(place, row)) for row in product(values, repeat=3)]
    for border in product((0, 2, (1 << 64) - 1, *values), repeat=3):
        raw = b"".join(map(place, border))
        expected = sum(row <= raw for row in rows)
        assert expected == count_through(columns_of(b"".join(rows)), columns_of(raw))


def test_bytes_across_two_records_are_no_key(table):
    """The end of one record and the start of the next may together equal the key."""
    key = b"\x09" * 8 + b"\x05" * 8
    before = [b"\x01" * 16 + key[:8], key[8:] + bytes(16), b"\xff" * 24]
    table.add(before)
    assert {} == table.find([key])
    table.add([key + place(7)])
    assert {key: place(7)} == table.find([key])


def test_the_places_of_a_key_come_in_order_from_all_runs(table, monkeypatch):
    """The test covers both directions, any cursor, and keys with more rows than a chunk holds."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", 8)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_MERGED_AT_LEAST", 1)
    table.filtered = False  # with filters keys are unique
    table.restart()
    random = Random(6)
    keys = [bytes([number]) * 16 for number in (0, 7, 8, 255)]
    model = {key: [] for key in keys}
    number = 0
    for _ in range(60):
        records = []
        for _ in range(random.randrange(60)):
            key = random.choice(keys[1:])
            model[key].append(number)
            records.append(key + place(number))
            number += 1
        table.add(sorted(records))

    assert max(map(len, model.values())) > CHUNK_RECORDS
    for key, places in model.items():
        assert places == table.scan(key, after=None, newest_first=False)
        assert places[::-1] == table.scan(key, after=None, newest_first=True)
        for after in random.sample(range(number), 20):
            later = [one for one in places if one > after]
            earlier = [one for one in reversed(places) if one < after]
            assert later == table.scan(key, after=after, newest_first=False)
            assert earlier == table.scan(key, after=after, newest_first=True)


def test_runs_stay_few_and_nothing_is_left_over(table, monkeypatch):
    """After 500 commits there are few runs, and no chunks of interrupted merges remain."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", 0)
    random = Random(7)
    for commit in range(500):
        table.add(new_records(random, 10 * commit, 10))
        if commit % 50 == 0:
            table.restart()
    table.add([])

    manifest = table.manifest
    assert len(manifest.runs) <= 4 * MERGED_RUNS
    assert manifest.scrap == ()
    numbers = {run.number for run in manifest.runs}
    assert numbers == numbers_stored(table)


def test_single_transactions_make_no_run_each(table):
    """A small last run is rewritten together with the new records."""
    random = Random(8)
    for commit in range(SMALL_RUN - 1):
        table.add(new_records(random, commit, 1))
    assert [(0, SMALL_RUN - 1)] == [(run.level, run.records) for run in table.manifest.runs]


def test_no_commit_waits_for_a_whole_merge(table, monkeypatch):
    """A commit's size depends on its records and the number of levels, not on the table's size."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_MERGED_PER_RECORD", 2)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_MERGED_AT_LEAST", 0)
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_SOURCE_CHUNKS", 1)
    random = Random(9)
    count = 8 * CHUNK_RECORDS
    sizes = [table.add(new_records(random, count * commit, count)) for commit in range(150)]

    levels = max(run.level for run in table.manifest.runs)
    assert levels == 3
    cells_bytes = 2 * count * (1 + MERGED_RUNS**3)
    assert max(sizes) <= 24 * count * (1 + 3 * levels) + cells_bytes
    assert 24 * count * MERGED_RUNS**levels > 24 * count * (1 + 3 * levels) * 6


def test_a_key_that_was_added_twice_is_found_when_its_runs_are_merged(tmp_path, monkeypatch):
    """The duplicates may be in one chunk or two, and in any runs."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", 0)
    for position in (0, 77, 2 * CHUNK_RECORDS - 1):
        random = Random(position)
        table = Table(tmp_path / str(position))
        with closing(table.environment):
            batches = [new_records(random, 99 * run, CHUNK_RECORDS // 2 + 1) for run in range(4)]
            merged = sorted(record for batch in batches for record in batch)
            doubled = merged[position][:16]
            other = next(batch for batch in batches if merged[position] not in batch)
            other[0] = doubled + place(9_999)
            for batch in batches:
                table.add(sorted(batch))
            with pytest.raises(DuplicateKeyError, match=doubled.hex()):
                table.add([])


@pytest.mark.parametrize("value", [b"", b"short", bytes(24)])
def test_chunk_that_does_not_match_its_key_is_refused(table, value):
    records = new_records(Random(1), 0, CHUNK_RECORDS)
    table.add(records)
    (key,) = chunks_of(table)
    table.write(lambda txn: txn.put(key, value, db=table.reader.chunks))
    with pytest.raises(CorruptRunError):
        table.find([records[0][:16]])
    with pytest.raises(CorruptRunError):
        table.scan(records[0][:16], after=None, newest_first=True)


def flip_bit(table, database, key, offset):
    """Flip one bit of a stored value."""
    found = table.environment.databases[database]

    def work(txn):
        raw = bytearray(txn.get(key, b"", db=found))
        raw[offset] ^= 0x10
        txn.put(key, bytes(raw), db=found)

    table.write(work)


@pytest.mark.parametrize("table", [True], indirect=True)
def test_corrupt_filter_is_detected(table):
    """An id hidden by a flipped bit could be sealed a second time."""
    records = new_records(Random(1), 0, CHUNK_RECORDS)
    table.add(records)
    for offset in range(0, CHUNK_RECORDS * 2, 7):
        table.restart()
        flip_bit(table, TABLE + "-filters", bytes(8), offset)
        with pytest.raises(CorruptRunError, match="filter"):
            table.find([records[0][:16]])
        flip_bit(table, TABLE + "-filters", bytes(8), offset)
    assert table.find([records[0][:16]]) == {records[0][:16]: records[0][16:]}


@pytest.mark.parametrize("table", [True], indirect=True)
def test_a_filter_that_is_gone_or_cut_off_is_damage(table):
    records = new_records(Random(1), 0, CHUNK_RECORDS)
    table.add(records)
    for value in (b"", b"odd"):
        table.write(lambda txn, value=value: txn.put(bytes(8), value, db=table.reader.filters))
        table.restart()
        with pytest.raises(CorruptRunError, match="filter"):
            table.find([records[0][:16]])


def test_corrupt_byte_in_a_chunk_is_detected(table):
    """A lookup reports the damage instead of missing the key."""
    records = new_records(Random(1), 0, CHUNK_RECORDS)
    table.add(records)
    (key,) = chunks_of(table)
    for number, record in enumerate(records[:-1]):
        flip_bit(table, TABLE, key, 24 * number + number % 24)
        with pytest.raises(CorruptRunError):
            table.find([record[:16]])
        flip_bit(table, TABLE, key, 24 * number + number % 24)


@pytest.mark.parametrize("offset", [0, 5, 12, 40, 60])
def test_corrupt_list_of_runs_is_detected(table, offset):
    """A run that appears to end before a key would hide that key."""
    records = new_records(Random(1), 0, CHUNK_RECORDS)
    table.add(records)
    flip_bit(table, "meta", TABLE.encode(), offset)
    with pytest.raises(CorruptRunError, match="list of runs"):
        table.find([records[0][:16]])


@pytest.mark.parametrize(
    ("small_run", "runs", "added"),
    [(0, MERGED_RUNS, 0), (SMALL_RUN, 1, 1)],
    ids=["merged", "small, and written anew"],
)
def test_missing_chunk_is_detected_when_its_run_is_copied(
    table, monkeypatch, small_run, runs, added
):
    """Otherwise the new run would be self-consistent, and the loss would never be detected."""
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "SMALL_RUN", small_run)
    random = Random(1)
    for run in range(runs):
        table.add(new_records(random, 9_999 * run, 3 * CHUNK_RECORDS))
    gone = chunks_of(table)[1]
    table.write(lambda txn: txn.delete(gone, db=table.reader.chunks))
    with pytest.raises(CorruptRunError, match="records"):
        table.add(new_records(random, 99_999, added))


def numbers_stored(table):
    """Return the numbers of all runs that have a stored chunk."""

    def work(txn):
        with txn.cursor(table.environment.databases[TABLE]) as cursor:
            return {int.from_bytes(key[:4], "big") for key in cursor.iternext(values=False)}

    return table.environment.read(work)


def test_garbage_does_not_accumulate_under_large_commits(table, monkeypatch):
    monkeypatch.setattr(bitnexus.storage.sorted_runs.merging, "_DELETED_CHUNKS", 3)
    random, chunks = Random(10), 8
    for commit in range(40):
        table.add(new_records(random, 9_999 * commit, chunks * CHUNK_RECORDS))
    assert len(chunks_of(table)) < 1.5 * 40 * chunks
