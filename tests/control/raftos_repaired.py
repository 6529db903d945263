"""Repairs of single raftos defects, which show the defect that causes each violation.

Each repair is a context manager for the patched library. The repairs are not meant for users of
raftos, because its other defects remain.
"""

from contextlib import contextmanager
from unittest import mock

from tests.control.raftos_node import Disk


@contextmanager
def writes_are_durable(_raftos):
    """Make a power cut lose nothing, as if raftos called fsync after every write."""
    with mock.patch.object(Disk, "cut_power", return_value=None):
        yield


@contextmanager
def votes_are_kept(raftos):
    """Keep a vote for its whole term, also as a follower and after a restart."""
    storage = raftos.state.FileStorage
    write = storage.__setitem__

    def begin(follower):
        if not follower.storage.exists("term"):
            follower.storage.update({"term": 0, "voted_for": None})

    def set_item(self, name, value):
        if name == "term" and self.exists("term") and self["term"] < value:
            write(self, "voted_for", None)
        write(self, name, value)

    with (
        mock.patch.object(raftos.state.Follower, "init_storage", begin),
        mock.patch.object(storage, "__setitem__", set_item),
    ):
        yield
