"""`bitnexus doctor` finds what is wrong with a node, and says what to do."""

import pytest

from bitnexus.cluster.new.authority import Authority
from bitnexus.node import VERSION
from bitnexus.node.cli import doctor
from bitnexus.node.cli.errors import ExitCode
from bitnexus.node.config import NODE_FILE, dump_toml
from bitnexus.node.http.listening import listen
from bitnexus.node.outcomes import MemberHealth, MemberState, Verdict, VerdictState
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.real_nodes import cluster_folders, free_ports


@pytest.fixture
def folder(tmp_path):
    """Of a node that does not run."""
    (config,) = cluster_folders(tmp_path, 1)
    configure(config.data_dir, http_port=free_ports(1)[0])
    return config.data_dir


def configure(folder, **keys):
    """Write its `node.toml`."""
    (folder / NODE_FILE).write_text(dump_toml({"name": "node1", **keys}))


def findings(folder, code):
    """What is found, by what was looked at; the last of each."""
    result = run("doctor", folder, "--json")
    assert code == result.code
    assert (code is ExitCode.OK) == result.document["well"]
    return {one["check"]: one for one in result.document["findings"]}


def healthy_node():
    node = FakeNode()
    node.verdict = Verdict(VerdictState.HEALTHY, "The only node is well")
    node.health = MemberHealth(MemberState.IN_STEP, version=VERSION)
    return node


def test_a_node_that_is_well_exits_with_0(folder):
    with serving(healthy_node()) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        found = findings(folder, ExitCode.OK)
        text = run("doctor", folder).stdout
    assert "The only node is well" == found["cluster"]["text"]
    assert f"all run {VERSION}" == found["versions"]["text"]
    assert "well     cluster: The only node is well\n" in text


def test_doctor_shows_the_problems_a_node_reports(folder):
    node = healthy_node()
    node.verdict = Verdict(VerdictState.DEGRADED, "node2 silent for 40 s")
    node.alarms = ("SILENT: node2",)
    node.health = MemberHealth(MemberState.IN_STEP, version="0.1.0")
    with serving(node) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        found = findings(folder, ExitCode.FAILED)
    assert ("trouble", "node2 silent for 40 s") == (
        found["cluster"]["state"],
        found["cluster"]["text"],
    )
    assert "SILENT: node2" == found["alarm"]["text"]
    assert "node1 runs 0.1.0" in found["versions"]["text"]


def test_a_node_that_does_not_run_could_or_could_not(folder):
    found = findings(folder, ExitCode.FAILED)
    assert "does not answer: start it" in found["node"]["text"]
    assert "well" == found["ports"]["state"]
    (port,) = free_ports(1)
    configure(folder, http_port=port, peer_bind=f"127.0.0.1:{port}")
    with listen("other", "127.0.0.1", port):
        found = findings(folder, ExitCode.FAILED)
    assert f"port {port} is in use by another process" in found["ports"]["text"]
    assert "this node itself, if it hangs" in found["ports"]["text"]


@pytest.mark.parametrize(("library", "state"), [(object(), "well"), (None, "advice")])
def test_doctor_reports_the_compiled_part_even_without_a_node(
    tmp_path, monkeypatch, library, state
):
    monkeypatch.setattr(doctor.compiled, "LIBRARY", library)
    assert state == findings(tmp_path, ExitCode.FAILED)["compiled"]["state"]


def test_a_directory_without_a_node_is_a_configuration_problem(tmp_path, folder):
    found = findings(tmp_path, ExitCode.FAILED)
    assert ["configuration", "compiled"] == list(found)
    assert found["configuration"]["text"].endswith(f"name the folder of a node, such as {folder}")
    (folder / "identity.key").unlink()
    assert "identity.key" in findings(folder, ExitCode.FAILED)["configuration"]["text"]


def test_files_certificate_and_disk_are_looked_at(folder, monkeypatch):
    (folder / "tls.pem").write_text(Authority.create("test").certify("node1", "127.0.0.1"))
    (folder / "tls.pem").chmod(0o644)
    configure(folder, http_port=1, tls_certificate="tls.pem", reserve_bytes=1 << 60)
    monkeypatch.setattr(doctor, "sync_time_us", lambda _folder: 80_000)
    found = findings(folder, ExitCode.FAILED)
    assert "chmod 600" in found["files"]["text"]
    assert "valid for 799 more days" == found["certificate"]["text"]
    assert "free or add space" in found["disk"]["text"]
    assert ("advice", True) == (found["fsync"]["state"], "80.0 ms" in found["fsync"]["text"])
