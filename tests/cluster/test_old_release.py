"""The upgrade tests cannot be skipped unnoticed in CI."""

import pytest

from tests.support.releases import unpack_old_release
from tools.release_commits import COMMITS, PREVIOUS

SKIPPED, FAILED = pytest.skip.Exception, pytest.fail.Exception


@pytest.mark.parametrize(("required", "outcome"), [("", SKIPPED), ("1", FAILED)])
def test_a_missing_release_names_the_remedy(tmp_path, monkeypatch, required, outcome):
    monkeypatch.setenv("BITNEXUS_TEST_REQUIRE_PROGRAMS", required)
    monkeypatch.setitem(COMMITS, PREVIOUS, "1" * 40)
    with pytest.raises((SKIPPED, FAILED), match="git fetch --unshallow") as raised:
        unpack_old_release(tmp_path)
    assert outcome is raised.type
