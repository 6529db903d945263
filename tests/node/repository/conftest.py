"""Fixtures for the tests of backup repositories."""

import pytest

from bitnexus.node.repository import writer
from tests.node.archive_stage import make_folder
from tests.s3_fixture import s3, s3_port
from tests.storage.membership_chain import MembershipChain

__all__ = ["s3", "s3_port"]


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    """Make segments of about three blocks."""
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 1_000)


@pytest.fixture
def society():
    society = MembershipChain(3)
    for _ in range(30):
        society.record()
    return society


@pytest.fixture
def node_at(tmp_path, society):
    """Return a function that creates a data directory whose commit index is its argument."""

    def make(committed):
        return make_folder(tmp_path / f"node{committed}", society.blocks, committed=committed)

    return make
