"""A folder that is filled: what is there at each moment, and what an interrupted run leaves."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from bitnexus.node.files.staged import TargetExistsError, staged_directory, write_atomically

CONTENTS = frozenset({"chain", "key", "settings"})
LAST = "settings"

KILLED_AT_A_RENAME = """
import os, sys
from pathlib import Path
from tests.node.files.test_staged import fill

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
    """Make the folder with all its contents."""
    with staged_directory(folder, contents=CONTENTS, last=LAST) as building:
        (building / "chain").mkdir()
        for name in ("chain/data", "key", "settings"):
            (building / name).write_text(text)


def kill_at_a_rename(folder, renames):
    """As `fill`, in a process that dies after so many renames."""
    command = [sys.executable, "-c", KILLED_AT_A_RENAME, str(folder), str(renames)]
    assert 9 == subprocess.run(command, check=False).returncode


def texts(folder):
    """Every file within, by its path."""
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_text() for path in files}


def whole(text):
    """What `fill` makes."""
    return dict.fromkeys(("chain/data", "key", "settings"), text)


@pytest.mark.parametrize("is_there", [False, True])
def test_a_folder_is_made_or_filled(tmp_path, *, is_there):
    """With nothing left beside or within it."""
    folder = tmp_path / "x"
    if is_there:
        folder.mkdir()
    fill(folder, "new")
    assert whole("new") == texts(folder)
    assert ["x"] == [path.name for path in tmp_path.iterdir()]
    assert sorted(CONTENTS) == sorted(path.name for path in folder.iterdir())


def test_a_folder_that_is_there_is_filled_from_within(tmp_path):
    """It may be a mount point, or all that its user may write."""
    folder = tmp_path / "x"
    folder.mkdir()
    before = folder.stat().st_ino
    with staged_directory(folder, contents=CONTENTS, last=LAST) as building:
        assert folder == building.parent
        (building / LAST).touch()
    assert before == folder.stat().st_ino


@pytest.mark.parametrize("renames", range(3))
def test_the_next_run_takes_away_what_a_killed_one_left(tmp_path, renames):
    """Wherever that was; and the last part, which makes it whole, is not there before."""
    folder = tmp_path / "x"
    folder.mkdir()
    kill_at_a_rename(folder, renames)
    assert renames == len([path for path in folder.iterdir() if path.name in CONTENTS])
    assert not (folder / LAST).exists()
    fill(folder, "new")
    assert whole("new") == texts(folder)


def test_a_part_that_cannot_be_moved_leaves_an_empty_folder(tmp_path, monkeypatch):
    """Those moved before go as well."""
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
    """Also where a killed run had not yet taken away its empty folder."""
    fill(tmp_path, "old")
    (tmp_path / ".partial").mkdir()
    with pytest.raises(TargetExistsError, match="already exists"):
        fill(tmp_path, "new")
    assert whole("old") == texts(tmp_path)
    (tmp_path / LAST).rename(tmp_path / "letters")
    with pytest.raises(TargetExistsError, match="already exists"):
        fill(tmp_path, "new")
    assert {"chain/data", "key", "letters"} == texts(tmp_path).keys()


def test_a_key_put_beside_what_a_killed_run_left_stays(tmp_path):
    """It has the name of a part, but that run was still filling its folder."""
    (tmp_path / ".partial" / "chain").mkdir(parents=True)
    (tmp_path / "key").write_text("mine")
    with pytest.raises(TargetExistsError, match="already exists"):
        fill(tmp_path, "new")
    assert {"key": "mine"} == texts(tmp_path)


@pytest.mark.parametrize("name", ["key", "letters"])
def test_foreign_file_is_not_taken_for_a_killed_runs_part(tmp_path, name):
    """It was renaming its parts, and still has that one, or never had it."""
    kill_at_a_rename(tmp_path, 0)
    (tmp_path / name).write_text("mine")
    before = texts(tmp_path)
    with pytest.raises(TargetExistsError, match=f"unexpected entry, {name}"):
        fill(tmp_path, "new")
    assert before == texts(tmp_path)


def test_the_root_of_a_new_file_system_is_filled(tmp_path):
    """It is not quite empty; also where a run was killed there."""
    (tmp_path / "lost+found").mkdir()
    kill_at_a_rename(tmp_path, 1)
    fill(tmp_path, "new")
    assert whole("new") == texts(tmp_path)
    assert (tmp_path / "lost+found").is_dir()


def test_file_created_meanwhile_is_not_overwritten(tmp_path):
    """Somebody puts a file there while the folder is being filled."""
    with ExitStack() as filling:
        building = filling.enter_context(staged_directory(tmp_path, contents=CONTENTS, last=LAST))
        (building / "key").write_text("new")
        (tmp_path / "key").write_text("mine")
        with pytest.raises(TargetExistsError, match="already exists"):
            filling.close()
    assert {"key": "mine"} == texts(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_file_that_is_replaced_keeps_its_owner(tmp_path):
    """Else a node could not read any more what root has written anew for it."""
    file = tmp_path / "x"
    file.write_text("old")
    file.chmod(0o600)
    os.chown(file, 1234, 2345)
    write_atomically(file, "new")
    status = file.stat()
    assert (1234, 2345, 0o600) == (status.st_uid, status.st_gid, status.st_mode & 0o777)
    assert "new" == file.read_text()
