"""A file that cannot be inspected is never taken for a missing file."""

import errno
import os
from pathlib import Path

import pytest

from bitnexus.node.recovery.repository.objects import DirectoryObjects, RepositoryUnavailableError
from bitnexus.node.system.files.saved_alarms import ALARMS_DIRECTORY, load_alarms
from bitnexus.storage.paths import entries, exists, in_subdirectories, is_dir, is_file, is_symlink

CHECKS = [exists, is_file, is_dir, is_symlink]


def fail_within(monkeypatch, directory, code):
    """Make `stat` fail for the contents of a directory, as file modes cannot do for root."""
    real = os.stat

    def stat(path, **options):
        if directory in Path(path).parents:
            raise OSError(code, os.strerror(code), str(path))
        return real(path, **options)

    monkeypatch.setattr(os, "stat", stat)


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("name", ["file", "directory", "link", "loop", "none", "file/none", "\0"])
def test_check_agrees_with_pathlib_if_nothing_fails(tmp_path, check, name):
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "loop").symlink_to("loop")
    assert getattr(tmp_path / name, check.__name__)() == check(tmp_path / name)


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO])
def test_check_raises_other_errors(tmp_path, monkeypatch, check, code):
    fail_within(monkeypatch, tmp_path, code)
    with pytest.raises(OSError, match=os.strerror(code)):
        check(tmp_path / "file")


def test_entries_match_whole_names(tmp_path):
    for name in ("chain.old", "chain", "old-chain"):
        (tmp_path / name).touch()
    assert [tmp_path / "chain", tmp_path / "chain.old"] == entries(tmp_path, "chain*")
    assert [] == entries(tmp_path / "none", "*")


def test_search_skips_a_forbidden_subdirectory_but_not_a_failing_one(tmp_path, monkeypatch):
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "node.toml").touch()
    fail_within(monkeypatch, tmp_path / "a", errno.EACCES)
    assert [tmp_path / "b/node.toml"] == in_subdirectories(tmp_path, "node.toml")
    fail_within(monkeypatch, tmp_path / "b", errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        in_subdirectories(tmp_path, "node.toml")


def test_unreadable_alarms_are_not_ignored(tmp_path, monkeypatch):
    fail_within(monkeypatch, tmp_path / ALARMS_DIRECTORY, errno.EACCES)
    with pytest.raises(PermissionError):
        load_alarms(tmp_path)


def test_unreadable_repository_entry_is_not_listed_as_an_object(tmp_path, monkeypatch):
    (tmp_path / "segments.old").mkdir()
    fail_within(monkeypatch, tmp_path, errno.EIO)
    with pytest.raises(RepositoryUnavailableError):
        list(DirectoryObjects(tmp_path).names(""))
