"""`cluster renew --copy-to` from a current and from an outdated cluster directory."""

import shutil
from pathlib import Path

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.new.authority import Authority, certified_hosts, is_issued_by
from tests.node.cli_stage import run


def renew(directory, *options, target="machines/{name}/tls.pem"):
    return run("cluster", "renew", directory, "--copy-to", target, *options)


def files():
    return {file: file.read_bytes() for file in Path().rglob("*") if file.is_file()}


@pytest.fixture(autouse=True)
def directories(tmp_path, monkeypatch):
    """Creates equal cluster directories for ada and bob, and installs two nodes."""
    monkeypatch.chdir(tmp_path)
    ports = ("--peer-port", "1,2", "--http-port", "3,4")
    run("cluster", "new", "ada", "--nodes", "127.0.0.1,127.0.0.1", *ports)
    for name in ("bob", "machines"):
        shutil.copytree("ada", name)


@pytest.mark.parametrize("target", ["machines/{name}/tls.pem", "machines/{name}"])
@pytest.mark.parametrize("rotates_too", [False, True])
def test_directory_from_before_a_rotation_changes_nothing(target, rotates_too):
    run("cluster", "new-authority", "ada")
    assert 0 == renew("ada", target=target).code
    assert Path("ada/ca.new.crt").read_text() == Path("machines/node2/ca.crt").read_text()
    shutil.copy("bob/node1/tls.pem", "machines/node1")  # one rotated node is enough
    if rotates_too:
        run("cluster", "new-authority", "bob")
    before = files()
    refused = renew("bob", target=target)
    assert (ExitCode.ALREADY_THERE, before) == (refused.code, files())
    assert "machines/node2/tls.pem has a certificate that bob/ca.crt cannot" in refused.error


def test_node_that_missed_the_rotation_needs_replace():
    run("cluster", "new-authority", "ada")
    Path("ada/ca.new.crt").replace("ada/ca.crt")
    assert Path("ada/ca.crt").read_text() == Path("ada/node1/ca.crt").read_text()
    assert "--replace" in renew("ada").error
    assert 0 == renew("ada", "--replace").code
    for ca_file in ("ada/ca.crt", "machines/node1/ca.crt"):
        assert is_issued_by(Path("machines/node1/tls.pem"), Path(ca_file))


def test_older_directory_drops_no_shared_name():
    renew("ada", "--tls-san", "ledger.example")
    assert "also valid for ledger.example" in renew("bob").error
    assert 0 == renew("bob", "--tls-san", "other.example").code
    assert ["127.0.0.1", "other.example"] == certified_hosts(Path("machines/node1/tls.pem"))


def test_expired_and_truncated_certificates_are_renewed(monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr("bitnexus.cluster.new.authority.NODE_DAYS", -0.5)
        authority = Authority.load(Path("ada/ca.crt"), Path("ada/authority.key"))
        Path("machines/node1/tls.pem").write_text(authority.certify("node1", "127.0.0.1"))
    Path("machines/node2/tls.pem").write_text("-----BEGIN")
    assert 0 == renew("ada").code
    for file in ("node1/tls.pem", "node2/tls.pem"):
        assert Path("ada", file).read_text() == Path("machines", file).read_text()


def test_failed_node_stops_no_other_node_and_a_foreign_ca_file_is_kept():
    shutil.rmtree("machines/node1")
    foreign = Authority.create("database").certificate_pem
    Path("machines/node2/ca.crt").write_text(foreign)
    assert "the copy to node1 (" in renew("ada").error
    assert Path("ada/node2/tls.pem").read_text() == Path("machines/node2/tls.pem").read_text()
    assert foreign == Path("machines/node2/ca.crt").read_text()


def test_older_directory_does_not_revert_a_changed_host():
    member, installed = Path("ada/node1/member.json"), Path("machines/node1/tls.pem")
    member.write_text(member.read_text().replace("127.0.0.1:3", "localhost:3"))
    assert (0, ["localhost"]) == (renew("ada").code, certified_hosts(installed))
    before = files()
    for options in ((), ("--tls-san", "ledger.example")):
        refused = renew("bob", *options)
        assert (ExitCode.ALREADY_THERE, before) == (refused.code, files())
    shutil.copy(member, "bob/node1")
    assert (0, ["localhost"]) == (renew("bob").code, certified_hosts(installed))
