"""Staged creation of a directory: its intermediate states, and cleanup after an interrupted run."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from bitnexus.node.system.files.staged import TargetExistsError, staged_directory, write_atomically

CONTENTS = frozenset({"chain", "key", "settings"})
LAST = "settings"

KILLED_AT_A_RENAME = """
import os, sys
from pathlib import Path
from tests.node.system.files.test_staged import fill

renames = int(sys.argv[2])
rename = Path.rename

def count(path, target):
    global renames
    if renames == 0:
        os._exit(9)
    renames -= 1
    return rename(path, target)

Path.rename = count
fill(Path(sys.argv[1]), "old")
"""


def fill(folder, text):
    """Create the directory with all its contents."""
    with staged_directory(folder, contents=CONTENTS, last=LAST) as building:
        (building / "chain").mkdir()
        for name in ("chain/data", "key", "settings"):
            (building / name).write_text(text)


def kill_at_a_rename(folder, renames):
    """Run `fill` in a process that dies after the given number of renames."""
    command = [sys.executable, "-c", KILLED_AT_A_RENAME, str(folder), str(renames)]
    assert 9 == subprocess.run(command, check=False).returncode


def texts(folder):
    """Return the text of every file by path."""
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in files}


def whole(text):
    """Return the contents that `fill` creates."""
    return dict.fromkeys(("chain/data", "key", "settings"), text)


@pytest.mark.parametrize("is_there", [False, True])
def test_directory_is_created_or_filled_without_leftovers(tmp_path, *, is_there):
    folder = tmp_path / "x"
    if is_there:
        folder.mkdir()
    fill(folder, "new")
    assert whole("new") == texts(folder)
    assert ["x"] == [path.name for path in tmp_path.iterdir()]
    assert sorted(CONTENTS) == sorted(path.name for path in folder.iterdir())


def test_existing_directory_is_filled_in_place(tmp_path):
    """It may be a mount point, or the only directory that its user can write."""
    folder = tmp_path / "x"
    folder.mkdir()
    before = folder.stat().st_ino
    with staged_directory(folder, contents=CONTENTS, last=LAST) as building:
        assert folder == building.parent
        (building / LAST).touch()
    assert before == folder.stat().st_ino


@pytest.mark.parametrize("renames", range(3))
def test_next_run_removes_the_leftovers_of_a_killed_run(tmp_path, renames):
    """The part that marks the directory as complete appears last, wherever the run is killed."""
    folder = tmp_path / "x"
    folder.mkdir()
    kill_at_a_rename(folder, renames)
    assert renames == len([path for path in folder.iterdir() if path.name in CONTENTS])
    assert not (folder / LAST).exists()
    fill(folder, "new")
    assert whole("new") == texts(folder)


def test_failed_move_leaves_an_empty_directory(tmp_path, monkeypatch):
    rename = Path.rename

    def refuse_last(path, target):
        if target == tmp_path / LAST:
            raise OSError("no room")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", refuse_last)
    with pytest.raises(OSError, match="no room"):
        fill(tmp_path, "new")
    assert [] == list(tmp_path.iterdir())


def test_complete_or_foreign_files_are_kept(tmp_path):
    """This also holds if a killed run left its empty staging directory."""
    fill(tmp_path, "old")
    (tmp_path / ".partial").mkdir()
    with pytest.raises(TargetExistsError, match="already exists"):
        fill(tmp_path, "new")
    assert whole("old") == texts(tmp_path)
    (tmp_path / LAST).rename(tmp_path / "letters")
    with pytest.raises(TargetExistsError, match="already exists"):
        fill(tmp_path, "new")
    assert {"chain/data", "key", "letters"} == texts(tmp_path).keys()


def test_key_added_next_to_the_leftovers_of_a_killed_run_is_kept(tmp_path):
    """The key has the name of a part, but the killed run had not started to move its parts."""
    (tmp_path / ".partial" / "chain").mkdir(parents=True)
    (tmp_path / "key").write_text("mine")
    with pytest.raises(TargetExistsError, match="already exists"):
        fill(tmp_path, "new")
    assert {"key": "mine"} == texts(tmp_path)


@pytest.mark.parametrize("name", ["key", "letters"])
def test_foreign_file_is_not_taken_for_a_killed_runs_part(tmp_path, name):
    """The run was moving its parts, and either still has that part or never had it."""
    kill_at_a_rename(tmp_path, 0)
    (tmp_path / name).write_text("mine")
    before = texts(tmp_path)
    with pytest.raises(TargetExistsError, match=f"unexpected entry, {name}"):
        fill(tmp_path, "new")
    assert before == texts(tmp_path)


def test_the_root_of_a_new_file_system_is_filled(tmp_path):
    """The root is not quite empty, and may also hold the leftovers of a killed run."""
    (tmp_path / "lost+found").mkdir()
    kill_at_a_rename(tmp_path, 1)
    fill(tmp_path, "new")
    assert whole("new") == texts(tmp_path)
    assert (tmp_path / "lost+found").is_dir()


def test_file_created_meanwhile_is_not_overwritten(tmp_path):
    with ExitStack() as filling:
        building = filling.enter_context(staged_directory(tmp_path, contents=CONTENTS, last=LAST))
        (building / "key").write_text("new")
        (tmp_path / "key").write_text("mine")
        with pytest.raises(TargetExistsError, match="already exists"):
            filling.close()
    assert {"key": "mine"} == texts(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_file_that_is_replaced_keeps_its_owner(tmp_path):
    """Otherwise a node could not read a file that root has rewritten."""
    file = tmp_path / "x"
    file.write_text("old")
    file.chmod(0o600)
    os.chown(file, 1234, 2345)
    write_atomically(file, "new")
    status = file.stat()
    assert (1234, 2345, 0o600) == (status.st_uid, status.st_gid, status.st_mode & 0o777)
    assert "new" == file.read_text()
