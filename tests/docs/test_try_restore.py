"""The monthly trial of a restore: it passes for a sound chain, and fails for a damaged one."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.archive_stage import make_folder
from tests.storage.chain_folder import edit, flip, key_of
from tests.storage.society import Society

DEPLOY = Path(__file__).resolve().parents[2] / "docs" / "deploy"


@pytest.fixture
def node(tmp_path):
    society = Society(3)
    for _ in range(5):
        society.record()
    return make_folder(tmp_path / "node", society.blocks, committed=5)


def try_restore(node, work):
    work.mkdir()
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        [DEPLOY / "try-restore.sh", node, work],
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert [] == list(work.iterdir())
    return done


def test_a_sound_node_can_be_restored(node, tmp_path):
    done = try_restore(node, tmp_path / "work")
    assert 0 == done.returncode, done.stderr
    assert "valid" in done.stdout


def test_a_damaged_one_is_told(node, tmp_path):
    edit(node / "chain", "bodies", key_of(3), flip(40))
    done = try_restore(node, tmp_path / "work")
    assert 11 == done.returncode
    assert "block 3" in done.stderr


def test_systemd_takes_the_units(tmp_path):
    if shutil.which("systemd-analyze") is None:
        pytest.skip("there is no systemd-analyze")
    for kind in ("service", "timer"):
        text = (DEPLOY / f"bitnexus-try-restore.{kind}").read_text()
        text = text.replace("/usr/local/bin/bitnexus-try-restore", "/bin/true")
        (tmp_path / f"bitnexus-try-restore.{kind}").write_text(text)
    command = ["systemd-analyze", "verify", str(tmp_path / "bitnexus-try-restore.timer")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (0, "") == (done.returncode, done.stderr)
