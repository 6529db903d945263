"""Fixtures for the tests of backup repositories."""

import pytest

from bitnexus.node.recovery.repository import writer
from tests.node.archive_stage import make_folder
from tests.storage.membership_chain import MembershipChain


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    """Make segments of about three blocks."""
    monkeypatch.setattr(writer, "SEGMENT_BYTES", 1_000)


@pytest.fixture
def member_chain():
    return MembershipChain(3, records=30)


@pytest.fixture
def node_at(tmp_path, member_chain):
    """Return a function that creates a data directory whose commit index is its argument."""

    def make(committed):
        return make_folder(tmp_path / f"node{committed}", member_chain.blocks, committed=committed)

    return make
