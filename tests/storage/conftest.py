"""Fixtures for a chain on disk or in tmpfs."""

import os
import tempfile
from pathlib import Path

import pytest

from tests.storage.chain_folder import author, opened, path, stored

__all__ = ["author", "opened", "path", "stored"]


@pytest.fixture
def memory(tmp_path):
    """A directory in tmpfs if there is one. A killed process loses no writes even there."""
    shared = Path("/dev/shm")  # noqa: S108 - the test creates its own directory in it
    if not os.access(shared, os.W_OK):
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(dir=shared) as folder:
        yield Path(folder)
