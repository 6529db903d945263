"""The date index finds the lock after which a period changed, without reading the history."""

from random import Random

import pytest

from bitnexus.storage.dates import index as date_index
from bitnexus.storage.dates import tree
from bitnexus.storage.dates.index import LAST_DAY, day_number
from bitnexus.storage.index.outlines import AccountOutline
from tests.node.proofs.reopenings import NAMES, PERIODS, events_in, first_lock, generated
from tests.storage.dates.stage import build, opened

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 40))]


@pytest.mark.parametrize("seed", SEEDS)
def test_result_equals_the_oracle_before_and_after_each_restart(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(date_index, "INLINE_ROWS", 3)
    monkeypatch.setattr(tree, "LEAF_ROWS", 3)
    monkeypatch.setattr(tree, "FANOUT", 2)
    blocks, _ = generated(seed)
    events = events_in(blocks)
    random = Random(seed)

    def check(dates):
        for index in (dates.last_index, random.randint(1, dates.last_index)):
            for name in NAMES:
                record = dates.account(name, 0)
                for first, last in PERIODS:
                    lock = first_lock(events, name, first, last, index)
                    days = day_number(first or ""), day_number(last or LAST_DAY)
                    assert (lock and lock.place) == dates.overridden_lock(record, *days, index)

    for end in range(len(blocks) % 10 + 10, len(blocks) + 1, 10):
        with opened(tmp_path / "dates") as dates:
            for block in blocks[dates.last_index + 1 : end - 5]:
                dates.add(block)
            check(dates)
            build(dates, blocks[:end])
    with opened(tmp_path / "dates") as dates:
        check(dates)


def test_entry_in_the_block_of_a_lock_counts_only_if_it_follows_the_lock(tmp_path):
    with opened(tmp_path / "dates") as dates:
        root = tree.insert(dates.store, [], [tree.make_row((1, 7, 2), amount=1)])
        assert tree.is_changed_after(dates.store, root, (2, 0, 0), (7, 1), 7)
        assert not tree.is_changed_after(dates.store, root, (2, 0, 0), (7, 3), 7)


def test_ten_times_the_history_needs_at_most_one_more_record(tmp_path):
    def records_read(days):
        """Each day is closed, reopened for another account and closed again."""
        with opened(tmp_path / str(days)) as dates:
            for day in range(1, days + 1):
                for position in range(20):
                    version = (day - 1) * 20 + position + 1
                    state = AccountOutline("ada", "EUR", 2, version, 1, 0, 0)
                    dates._add_entries(2 * day, [position], [state], [day] * 20, {})
                for position, through in enumerate((day, 0, day)):
                    dates._closings.add((through, 2 * day + 1, position))
            dates._store_closings()
            dates.save()
        with opened(tmp_path / str(days)) as dates:
            record = dates.account("ada", 0)
            assert dates.overridden_lock(record, days, days, 2 * days + 1) is None
            return dates.store.reads

    assert records_read(3_650) <= records_read(365) + 1
