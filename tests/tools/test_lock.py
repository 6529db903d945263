"""The lock file recipes: their inputs, and that no URL is written."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools import environment, lock


@pytest.mark.parametrize("name", lock.RECIPES)
def test_a_lock_is_written_with_hashes_and_without_addresses(name):
    """A lock file covers every platform and Python version, and is machine-independent."""
    command = lock.lock_command("uv", lock=name, cache=Path("/scratch"), upgrade=False)

    assert {"--generate-hashes", "--universal", "--no-emit-index-url"} <= set(command)
    assert {"--no-emit-find-links", "--custom-compile-command"} <= set(command)
    assert "--upgrade" not in command
    assert name == command[-1]


def test_the_locks_are_those_that_are_installed():
    assert list(environment.LOCKS) == list(lock.RECIPES)


def test_newer_versions_are_taken_only_when_asked(monkeypatch):
    commands = []

    def note(command, **_):
        commands.append(command)
        return subprocess.CompletedProcess(command, 0)

    monkeypatch.setattr(shutil, "which", lambda _: "/found/uv")
    monkeypatch.setattr(subprocess, "run", note)
    monkeypatch.setattr(sys, "argv", ["tools/lock", "--upgrade"])
    lock.main()

    assert list(lock.RECIPES) == [command[-2] for command in commands]
    assert {"--upgrade"} == {command[-1] for command in commands}


@pytest.mark.parametrize(("uv", "words"), [(None, "needs `uv`"), ("/bin/false", "was not written")])
def test_failure_to_write_a_lock_is_reported(monkeypatch, uv, words):
    """If `uv` is missing or finds no solution, the error is one line."""
    monkeypatch.setattr(shutil, "which", lambda _: uv)
    monkeypatch.setattr(sys, "argv", ["tools/lock"])

    with pytest.raises(SystemExit, match=words):
        lock.main()
