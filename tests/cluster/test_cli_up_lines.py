"""What `bitnexus up` says once a cluster is up."""

import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from bitnexus.cluster.cli.up import Reporter, _lines
from bitnexus.cluster.local.supervisor import ClusterView, MemberView, node_command
from bitnexus.node.cli.errors import ExitCode


@pytest.mark.parametrize("as_json", [True, False])
def test_failed_log_write_does_not_prevent_a_restart(*, as_json):
    """The disk with the log is full: whoever reports a node's end goes on and starts it again."""
    with Path("/dev/full").open("w", encoding="utf-8") as stream:
        reporter = Reporter(stream, as_json=as_json)
        reporter.event("node1 was killed")
        reporter.event("node1 was killed again")


def test_a_node_runs_our_code_wherever_it_is_started(tmp_path):
    """The folder that somebody is in may have a package of the same name."""
    (tmp_path / "storage").mkdir()
    (tmp_path / "storage" / "__init__.py").write_text("")
    command = node_command(tmp_path / "none")
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ExitCode.CONFIG == ended.returncode, ended.stderr


def lines_of(postgres_dsn):
    """What is said of a cluster of three, the second of which was removed."""
    names = ("node1", "node2", "node3")
    cluster = SimpleNamespace(
        names=names,
        urls=tuple(f"http://127.0.0.1:800{number}" for number in (1, 2, 3)),
        client_urls=(None,) * 3,
        data_dirs={name: Path(name) for name in names},
        postgres_dsn=postgres_dsn,
    )
    members = (MemberView("node1", "leader"), MemberView("node3", "follower"))
    view = ClusterView("node1", "node1", 1, members)
    return [line.plain for line in _lines(cluster, view)]


def test_the_password_of_a_database_is_not_printed():
    """Only where it is."""
    lines = lines_of("postgresql://ada:secret@h/db")
    assert "  PostgreSQL  user=ada dbname=db host=h" in lines
    assert "  PostgreSQL  none" in lines_of(None)


def test_a_node_that_was_removed_is_none_of_the_cluster():
    """Its process may run and its folder be there: it is listed, and not counted."""
    lines = lines_of(None)
    assert "A cluster of 2 nodes is up." == lines[0]
    assert 1 == sum("node2" in line and "no member" in line for line in lines)
