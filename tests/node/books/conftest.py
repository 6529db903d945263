"""Runs the date index on chains of any size."""

import pytest

from bitnexus.node.index import date_handle


@pytest.fixture(scope="module")
def always_indexed():
    """Reads wait for a running process, so that a slow machine does not make them scan."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(date_handle, "MIN_CHAIN_BYTES", 0)
        patch.setattr(date_handle, "POLL_S", 0.05)
        patch.setattr(date_handle, "IDLE_SAVE_S", 0)
        patch.setattr(date_handle, "WAIT_S", 600)
        yield
