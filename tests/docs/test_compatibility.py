"""Every released entry of the public API still works."""

import pytest

from tools import public_api
from tools.public_api import LIST, broken_entries, current_entries

RELEASED = LIST.read_text("utf-8").splitlines()


def test_no_released_entry_is_broken():
    broken = broken_entries(RELEASED, current_entries())
    assert not broken, "\n".join(["These released entries no longer work:", *broken])


def test_the_list_has_every_kind_of_entry():
    kinds = (
        "alarm command environment exit-code json metric problem pytest python right route setting"
    )
    assert set(kinds.split()) == {entry.split()[0] for entry in RELEASED}


@pytest.mark.parametrize(
    ("new", "is_compatible"),
    [
        ("f(a, b=1, c=None, *, d, e=2, g=3)", True),
        ("f(a=None, b=1, d=None, *, e=2)", True),
        ("f(b, a=1, *, d, e=2)", False),
        ("f(a, *, b=1, d, e=2)", False),
        ("f(a, b=1, *, d)", False),
        ("f(a, b=1, *, d, e=3)", False),
        ("f(a, b, *, d, e=2)", False),
        ("f(a, b=1, *, d, e=2, g)", False),
        ("f", False),
        ("other(a, b=1, *, d, e=2)", False),
    ],
)
def test_a_signature_may_only_accept_more_calls(new, is_compatible):
    broken = broken_entries(["python f(a, b=1, *, d, e=2)"], {f"python {new}"})
    assert is_compatible == (not broken)


def test_a_missing_option_is_reported():
    assert ["command up --demo"] == broken_entries(["command up --demo"], {"command up"})


def test_a_release_adds_no_benchmark_to_the_list(monkeypatch):
    new = {"command up --new", "command bench --only=new", "command bench accounts --only=new"}
    monkeypatch.setattr(public_api, "current_entries", lambda: {*RELEASED, *new})
    assert {*RELEASED, "command up --new"} == set(public_api.updated_list().splitlines())
