"""A read yields to the event loop after a step of bytes or of time."""

from contextvars import Context

import pytest

from bitnexus.node.books import read_budget
from bitnexus.node.books.read_budget import STEP_BYTES, STEP_S, charge, charge_decoded


@pytest.mark.parametrize(
    ("row_bytes", "row_s", "expected"),
    [(1, 0, []), (STEP_BYTES // 4, 0, [3, 7]), (1, STEP_S * 0.4, [3, 6, 9])],
    ids=["small rows", "large rows", "slow disk"],
)
def test_rows_at_which_a_read_yields(monkeypatch, row_bytes, row_s, expected):
    now_s, yielded, task = 100.0, [], Context()
    monkeypatch.setattr(read_budget, "monotonic", lambda: now_s)

    def read(row):
        nonlocal now_s
        now_s += row_s
        for _ in charge(row_bytes).__await__():
            yielded.append(row)
            now_s += 1  # the time of other tasks does not count

    for row in range(10):
        task.run(read, row)
    assert expected == yielded


@pytest.mark.parametrize(("size_bytes", "expected"), [(STEP_BYTES - 1, 0), (STEP_BYTES, 1)])
def test_the_next_charge_yields_once_after_a_decoded_step(monkeypatch, size_bytes, expected):
    monkeypatch.setattr(read_budget, "monotonic", lambda: 100.0)

    def count_yields():
        charge_decoded(size_bytes)
        return len([*charge(0).__await__(), *charge(0).__await__()])

    assert expected == Context().run(count_yields)
