"""The output of `bitnexus up` after the cluster has started."""

import shlex
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from bitnexus.cluster.cli.start.up import Reporter, _lines
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.local.supervisor import ClusterView, MemberView, node_command


@pytest.mark.parametrize("as_json", [True, False])
def test_failed_log_write_does_not_prevent_a_restart(*, as_json):
    """The reporter must not raise on a full disk, because its caller restarts the node next."""
    with Path("/dev/full").open("w", encoding="utf-8") as stream:
        reporter = Reporter(stream, as_json=as_json)
        reporter.event("node1 was killed")
        reporter.event("node1 was killed again")


def test_a_node_runs_our_code_wherever_it_is_started(tmp_path):
    """The working directory may contain a package with the same name as one of ours."""
    (tmp_path / "storage").mkdir()
    (tmp_path / "storage" / "__init__.py").write_text("")
    command = node_command(tmp_path / "none")
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ExitCode.CONFIG == ended.returncode, ended.stderr


def lines_of(postgres_dsn):
    """Return the output for a cluster of three nodes from which node2 was removed."""
    names = ("node1", "node2", "node3")
    cluster = SimpleNamespace(
        names=names,
        urls=tuple(f"http://127.0.0.1:800{number}" for number in (1, 2, 3)),
        data_dirs={name: Path(name) for name in names},
        directory=SimpleNamespace(path=Path("/data")),
        postgres_dsn=postgres_dsn,
    )
    members = (MemberView("node1", "leader"), MemberView("node3", "follower"))
    view = ClusterView("node1", "node1", 1, members)
    return [line.plain for line in _lines(cluster, view)]


def test_the_password_of_a_database_is_not_printed():
    lines = lines_of("postgresql://ada:secret@h/db")
    assert "  PostgreSQL  user=ada dbname=db host=h" in lines
    assert "  PostgreSQL  none" in lines_of(None)


@pytest.mark.parametrize("dsn", ["postgresql://ada:secret@h/db", "env:LEDGER_DSN"])
def test_the_psql_command_names_the_database_without_its_password(dsn, monkeypatch):
    monkeypatch.setenv("LEDGER_DSN", "postgresql://ada:secret@h/db")
    (command,) = (shlex.split(line) for line in lines_of(dsn) if "psql" in line)
    assert ["-d", "user=ada dbname=db host=h", "-c"] == command[1:-1]


def test_a_removed_node_is_listed_but_not_counted():
    lines = lines_of(None)
    assert "A cluster of 2 nodes is up." == lines[0]
    assert 1 == sum("node2" in line and "no member" in line for line in lines)
