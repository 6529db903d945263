"""After a read has waited for the disk, reads leave the event loop for a while."""

from types import SimpleNamespace

import pytest

from bitnexus.node.books import disk_waits
from bitnexus.node.books.disk_waits import BLOCKED_S, COLD_S, FAST_S, DiskWaits


@pytest.mark.parametrize(
    ("change", "is_cold"),
    [
        pytest.param({"ru_majflt": 1, "now_s": 2 * FAST_S}, True, id="page fault"),
        pytest.param({"ru_inblock": 8, "now_s": 2 * FAST_S}, True, id="pread"),
        pytest.param({"ru_majflt": 1, "now_s": FAST_S / 2}, False, id="fast page fault"),
        pytest.param({"ru_nvcsw": 1, "now_s": 2 * BLOCKED_S}, True, id="lock"),
        pytest.param({"ru_nvcsw": 1, "now_s": BLOCKED_S / 2}, False, id="GIL"),
        pytest.param({"now_s": 2 * BLOCKED_S}, False, id="preemption"),
    ],
)
def test_which_waits_count(monkeypatch, change, is_cold):
    usage = dict.fromkeys(("ru_majflt", "ru_inblock", "ru_nvcsw", "now_s"), 0)
    monkeypatch.setattr(disk_waits, "monotonic", lambda: usage["now_s"])
    monkeypatch.setattr("resource.getrusage", lambda _: SimpleNamespace(**usage))
    waits = DiskWaits()
    waits.begin(within_s=COLD_S)
    for _ in range(3):  # short waits for the GIL do not add up
        usage.update(ru_nvcsw=usage["ru_nvcsw"] + 1, now_s=usage["now_s"] + BLOCKED_S / 2)
        assert not waits.must_stop()
    usage.update({name: usage[name] + added for name, added in change.items()})
    assert is_cold == waits.must_stop()
    assert is_cold == waits.is_cold
    usage["now_s"] += COLD_S
    assert not waits.is_cold
    assert waits.must_stop(), "the series has used its time"
