"""The raftos fixture for the tests in this directory."""

import pytest

from tests.control import raftos_adapter
from tests.programs import report_missing


@pytest.fixture
def raftos(tmp_path):
    """The patched library, with its logs in the test's temporary directory."""
    try:
        library = raftos_adapter.patched_raftos()
    except raftos_adapter.ControlNotInstalledError:
        report_missing("raftos with `./tools/dev test` or `uv sync`")
    raftos_adapter.configure(library, log_path=str(tmp_path))
    return library
