"""The saved time base: a damaged or unwritable file does not stop the node."""

import time

import pytest
from structlog.testing import capture_logs

from bitnexus.node.runtime.clocks.block_clock import CLOCK_FILE, BlockClock


def block_clock(directory):
    return BlockClock(directory, grace_s=600, last_block_us=lambda: 0)


@pytest.mark.asyncio
async def test_damaged_file_is_replaced_and_a_confirmation_survives_a_restart(
    tmp_path, monkeypatch
):
    (tmp_path / CLOCK_FILE).write_bytes(b'{"boot_id": "\xff')
    with capture_logs() as logs:
        assert 0 == await block_clock(tmp_path).confirm()
    assert ["time_base_not_loaded"] == [line["event"] for line in logs]
    true_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: true_ns() + 3_600 * 10**9)
    assert 3_600 == await block_clock(tmp_path).confirm()
    assert 0 == await block_clock(tmp_path).confirm()


@pytest.mark.asyncio
async def test_failed_saves_are_logged_once(tmp_path):
    clock = block_clock(tmp_path / "missing")
    with capture_logs() as logs:
        await clock.confirm()
        await clock.confirm()
    assert ["time_base_not_saved"] == [line["event"] for line in logs]
