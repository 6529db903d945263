"""The size of a slice changes when a request is validated, and never the runs."""

from random import Random

import pytest

from bitnexus.consensus.accounts import runs
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import check_operation
from tests.consensus.accounts.memory_books import pay


def history(random):
    """Returns requests, and the positions of the runs among them that are valid."""
    requests = []
    valid = []
    for _ in range(60):
        size = random.choice([1, 1, 2, 3, 9])
        run = [pay(memo="m" * random.choice([1, 300])) for _ in range(size)]
        run = link(run) if size > 1 else run
        position = random.randrange(size)
        match random.choice(["valid", "valid", "malformed", "changed", "missing"]):
            case "malformed":
                run[position] = run[position][:-1]
            case "changed" if size > 1:
                run[position] = run[position].replace(b"EUR", b"USD")
            case "missing":
                del run[position]
            case _:
                valid.append((len(requests), len(requests) + size))
        requests += run
    return requests, valid


@pytest.mark.parametrize("ahead_bytes", [0, 500, 2_000, runs.AHEAD_BYTES])
@pytest.mark.parametrize("seed", range(3))
def test_each_request_is_validated_once_and_only_whole_runs_are_valid(
    monkeypatch, seed, ahead_bytes
):
    monkeypatch.setattr(runs, "AHEAD_BYTES", ahead_bytes)
    requests, valid = history(Random(seed))
    checked = []

    def check(raw):
        checked.append(raw)
        return check_operation(raw)

    found = list(runs.runs_in(requests, 3, check))

    assert valid == [(run.start, run.end) for run in found if run.error is None]
    assert len(requests) == sum(len(run.operations) or 1 for run in found)
    assert requests == checked


def test_a_large_request_is_not_validated_ahead_of_its_turn():
    requests = [pay(), pay(), pay(metadata="m" * runs.AHEAD_BYTES), pay()]
    checked = []

    def check(raw):
        checked.append(raw)
        return check_operation(raw)

    assert [2, 2, 3, 4] == [len(checked) for _ in runs.runs_in(requests, 3, check)]


def test_groups_that_cross_slices_are_not_validated_far_ahead():
    requests = [raw for _ in range(8) for raw in link([pay() for _ in range(70)])]
    checked = []

    def check(raw):
        checked.append(raw)
        return check_operation(raw)

    for run in runs.runs_in(requests, 3, check):
        assert run.error is None
        assert sum(map(len, checked[run.end :])) <= runs.AHEAD_BYTES
