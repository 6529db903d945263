"""A child process finds modules in the same order as its parent."""

import subprocess
import sys

from bitnexus.node.system import children


def test_a_backport_next_to_the_package_does_not_hide_the_standard_library(tmp_path, monkeypatch):
    (tmp_path / "enum.py").write_text("raise ImportError('this backport is for Python 2')")
    (tmp_path / "installed.py").write_text("import enum; print(enum.StrEnum.__name__)")
    monkeypatch.setattr(children, "_PROJECT", str(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    with children.spawn("installed", [], [None, subprocess.PIPE, None]) as child:
        assert b"StrEnum\n" == child.stdout.read()
