"""The files that `bitnexus cluster` writes and the input that it refuses. No node runs."""

import shutil
import ssl
import subprocess
import tomllib
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.new.authority import Authority, _handshake, certified_hosts
from bitnexus.node.client.transport.connector import TrustStore
from bitnexus.node.config import load_config
from bitnexus.node.keys.identity import is_unused
from tests.cluster.hosts import NAMESPACE, may_mount
from tests.house_rules import ROOT
from tests.node.cli_stage import run
from tests.programs import require_program
from tests.support.subprocesses import run_captured

NODES = "10.0.0.1,10.0.0.2,10.0.0.3"
INSTALL = """
set -eu
mkdir -p bin lib
cp -a /etc etc
printf '#!/bin/sh\\necho "$0" "$@" >> {base}/calls\\n' | tee bin/systemctl > bin/bitnexus
chmod 755 bin/*
mkdir -p etc/systemd/system
mount --bind bin /usr/local/bin
mount --bind etc /etc
mount --bind lib /var/lib
PATH=/usr/local/bin:$PATH
sh ledger/node1/install-service.sh
cd /var/lib/bitnexus/node
setpriv --reuid=bitnexus --regid=bitnexus --clear-groups \
    cat access.toml identity.key node.toml tls.pem > /dev/null
setpriv --reuid=bitnexus --regid=bitnexus --clear-groups touch chain
cmp bitnexus.service /etc/systemd/system/bitnexus.service
"""


def make(folder, *options, nodes=NODES):
    return run("cluster", "new", "ledger", "--nodes", nodes, "--folder", folder, *options)


def text_of(folder):
    return {
        str(file.relative_to(folder)): file.read_bytes()
        for file in folder.rglob("*")
        if file.is_file()
    }


def test_node_files_contain_no_absolute_path(tmp_path):
    assert 0 == make(tmp_path / "ledger", "--postgres", "dbname=ledger").code
    for name in ("node1", "node2", "node3"):
        folder = tmp_path / "ledger" / name
        settings = tomllib.loads((folder / "node.toml").read_text())
        assert not [value for value in settings.values() if "/" in str(value)]
        assert folder / "access.toml" == load_config(folder).access_file
        others = [
            one.name for one in folder.iterdir() if str(tmp_path).encode() in one.read_bytes()
        ]
        assert [] == others
        assert not (folder / "authority.key").exists()


def test_host_name_may_get_another_address(tmp_path):
    """A node bound to its name's current address would be unreachable after a change."""
    make(tmp_path / "ledger", nodes="a.example,10.0.0.2,c.example")
    configs = [load_config(tmp_path / "ledger" / name) for name in ("node1", "node2", "node3")]
    assert ["::", "10.0.0.2", "::"] == [config.http_host for config in configs]
    peers = "[::]:7001"
    assert [peers, None, peers] == [config.peer_bind for config in configs]


def test_seven_commands_lead_to_three_nodes(tmp_path):
    """The count includes `cluster new` and the commands that it prints."""
    made = make(tmp_path / "ledger")
    after = [line for line in made.stdout.splitlines() if line.startswith("    ")]
    assert 7 >= 1 + len(after)
    page = (tmp_path / "ledger" / "README.md").read_text()
    assert 6 == page.count("scp -rp node")


@pytest.mark.parametrize(
    ("nodes", "options", "cause"),
    [
        ("10.0.0.1,10.0.0.1", (), "10.0.0.1:7001 is used twice, for peers of node1 and for"),
        ("fd00::1,fd00:0::1", (), "[fd00::1]:7001 is used twice"),
        ("10.0.0.1", ("--http-port", "7001"), "used twice, for peers of node1 and for HTTP"),
        ("10.0.0.1,10.0.0.2", ("--http-port", "1,2,3"), "--http-port has 3 ports for 2 nodes"),
        ("10.0.0.1", ("--peer-port", "65536"), "--peer-port: 65536 is not between 1 and 65535"),
        ("10.0.0.1", ("--peer-port", "x"), "--peer-port: 'x' is not a port number"),
        ("10.0.0.1,", (), "'' is not an IP address or host name"),
        ("10.0.0.256", (), "'10.0.0.256' is not an IP address or host name"),
        ("10.0.0.1:7001", (), "'10.0.0.1:7001' is not an IP address or host name"),
        ("::", (), ":: is a wildcard or multicast address"),
        ("127.0.0.1,10.0.0.2", (), "127.0.0.1 is a loopback address"),
        ("10.0.0.1", ("--names", "a,b"), "--names has 2 names for 1 nodes"),
        ("10.0.0.1,10.0.0.2", ("--names", "a,a"), "--names: a is given twice"),
        ("10.0.0.1", ("--names", "../a"), "--names: '../a' must be 1 to 63 characters from a-z"),
        ("10.0.0.1", ("--names", "-a"), "--names: '-a' must be 1 to 63 characters from a-z"),
        ("10.0.0.1", ("--postgres", "host"), "--postgres: "),
        (
            "10.0.0.1",
            ("--postgres", "file:dsn"),
            "--postgres: file: must be followed by an absolute path",
        ),
        ("10.0.0.1", ("--postgres", " "), "postgres_dsn: is empty"),
        ("10.0.0.1", ("--tls-san", "a,,b"), "'' is not an IP address or host name"),
        ("10.0.0.1", ("--ca-key", "x"), "--ca-certificate and --ca-key must be used together"),
    ],
)
def test_bad_input_makes_nothing(tmp_path, nodes, options, cause):
    refused = make(tmp_path / "ledger", *options, nodes=nodes)
    assert ExitCode.USAGE == refused.code
    assert cause in refused.error
    assert [] == list(tmp_path.iterdir())


def test_existing_folder_stays_as_it_is(tmp_path):
    make(tmp_path / "ledger")
    before = text_of(tmp_path)
    refused = make(tmp_path / "ledger")
    assert ExitCode.ALREADY_THERE == refused.code
    assert before == text_of(tmp_path)


def test_renewal_leaves_certificates_of_others_alone(tmp_path):
    ledger = tmp_path / "ledger"
    make(ledger)
    own = Authority.create("company").certify("node2", "10.0.0.2")
    (ledger / "node2" / "tls.pem").write_text(own)
    before = text_of(ledger)
    target = tmp_path / "copy-{name}"
    renewed = run("cluster", "renew", ledger, "--copy-to", target, "--json")
    assert {"renewed": ["node1", "node3"], "of_another_authority": ["node2"]} == renewed.document
    changed = {name for name, text in text_of(ledger).items() if text != before[name]}
    assert {"node1/tls.pem", "node3/tls.pem"} == changed
    assert (ledger / "node1/tls.pem").read_bytes() == (tmp_path / "copy-node1").read_bytes()


def test_certificates_are_for_shared_names_too_until_others_are_given(tmp_path):
    ledger = tmp_path / "ledger"
    certificates = [ledger / f"node{number}" / "tls.pem" for number in (1, 2, 3)]
    make(ledger, "--tls-san", "Ledger.example,fd00:0::9")
    first = [certified_hosts(file) for file in certificates]
    assert [[f"10.0.0.{one}", "ledger.example", "fd00::9"] for one in (1, 2, 3)] == first
    assert 0 == run("cluster", "renew", ledger).code
    assert first == [certified_hosts(file) for file in certificates]
    assert 0 == run("cluster", "renew", ledger, "--tls-san", "other.example").code
    assert ["10.0.0.1", "other.example"] == certified_hosts(certificates[0])


def test_an_external_authority_signs(tmp_path):
    company = Authority.create("company")
    (tmp_path / "ca.pem").write_text(company.certificate_pem)
    (tmp_path / "ca.key").write_text(company.key_pem)
    own = ("--ca-certificate", tmp_path / "ca.pem", "--ca-key", tmp_path / "ca.key")
    ledger = tmp_path / "ledger"
    assert 0 == make(ledger, *own).code
    assert company.has_signed(ledger / "node1" / "tls.pem")
    assert not (ledger / "authority.key").exists()
    refused = run("cluster", "renew", ledger)
    assert (ExitCode.INPUT, True) == (refused.code, "--ca-key" in refused.error)
    assert 0 == run("cluster", "renew", ledger, "--ca-key", tmp_path / "ca.key").code


def company_authority(base, *, without=(), critical=True, issuer="company", extra=None):
    """Write a CA certificate and its key; return the options that name them."""
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    extensions = {
        "constraints": (x509.BasicConstraints(ca=True, path_length=None), critical),
        "usage": (x509.KeyUsage(*[False] * 5, *[True] * 2, *[False] * 2), True),
        "key id": (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
    } | ({"extra": (extra, True)} if extra else {})
    names = [x509.Name.from_rfc4514_string(f"CN={name}") for name in (issuer, "company")]
    day = timedelta(days=1)
    draft = x509.CertificateBuilder(*names, key.public_key(), 1, now - day, now + day)
    for name, extension in extensions.items():
        if name not in without:
            draft = draft.add_extension(*extension)
    authority = Authority([draft.sign(key, hashes.SHA256())], key)
    (base / "ca.pem").write_text(authority.certificate_pem)
    (base / "ca.key").write_text(authority.key_pem)
    return "--ca-certificate", base / "ca.pem", "--ca-key", base / "ca.key"


ONLY_EXAMPLE = x509.NameConstraints([x509.DNSName("example")], None)


@pytest.mark.parametrize(
    ("flaw", "cause"),
    [
        ({"without": ["usage"]}, "key usage"),
        ({"without": ["key id"]}, "Subject Key Identifier"),
        ({"critical": False}, "not marked critical"),
        ({"issuer": "absent root"}, "unable to get issuer"),
        ({"extra": ONLY_EXAMPLE}, "permitted subtree"),
    ],
)
def test_authority_that_strict_clients_reject_is_refused(tmp_path, flaw, cause):
    refused = make(tmp_path / "ledger", *company_authority(tmp_path, **flaw), nodes="a.test")
    assert (ExitCode.INPUT, True) == (refused.code, cause in refused.error), refused.stderr
    assert ["ca.key", "ca.pem"] == sorted(one.name for one in tmp_path.iterdir())


def test_renewal_keeps_the_certificate_if_clients_would_reject_the_new_one(tmp_path):
    own = company_authority(tmp_path, extra=ONLY_EXAMPLE)
    assert 0 == make(tmp_path / "ledger", *own, nodes="a.example").code
    before = text_of(tmp_path / "ledger")
    refused = run("cluster", "renew", tmp_path / "ledger", *own[2:], "--tls-san", "lb.test")
    assert (ExitCode.INPUT, before) == (refused.code, text_of(tmp_path / "ledger"))


def test_cluster_with_a_lax_authority_can_still_renew(tmp_path, monkeypatch):
    own = company_authority(tmp_path, without=["usage"])
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(Authority, "check_handshake", lambda *_, **__: None)
        assert 0 == make(tmp_path / "ledger", *own).code
    assert 0 == run("cluster", "renew", tmp_path / "ledger", *own[2:], "--tls-san", "a").code


@pytest.mark.parametrize("flaw", [{"without": ["usage"]}, {"without": ["key id"]}])
def test_client_still_trusts_a_lax_authority_and_no_other(tmp_path, flaw):
    _, ca_file, _, key_file = company_authority(tmp_path, **flaw)
    (tmp_path / "node.pem").write_text(Authority.load(ca_file, key_file).certify("a", "a.test"))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "node.pem")
    trust = TrustStore(ca_file)
    _handshake(trust.context, server, "a.test")
    trust.reload()
    _handshake(trust.context, server, "a.test")
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        _handshake(trust.context, server, "b.test")
    company_authority(tmp_path)
    trust.reload()
    with pytest.raises(ssl.SSLCertVerificationError):
        _handshake(trust.context, server, "a.test")


def test_renewal_fails_if_the_expiry_of_the_authority_prevents_an_extension(tmp_path, monkeypatch):
    own = company_authority(tmp_path)
    with monkeypatch.context() as earlier:
        earlier.setattr("bitnexus.cluster.new.authority.NODE_DAYS", 0.5)
        make(tmp_path / "ledger", *own)
    first, second = (run("cluster", "renew", tmp_path / "ledger", *own[2:]) for _ in range(2))
    assert (0, True) == (first.code, "last less than 800 days" in first.stderr)
    assert (ExitCode.INPUT, True) == (second.code, "not extended, because their CA" in second.error)


def test_git_add_picks_up_nothing(tmp_path):
    make(tmp_path / "ledger")
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    assert b"" == subprocess.check_output(["git", "add", "--dry-run", "."], cwd=tmp_path)


def test_docker_build_picks_up_no_private_file(tmp_path):
    make(tmp_path / "ledger")
    patterns = (ROOT / "docs/deploy/Dockerfile.dockerignore").read_text().splitlines()
    private = [one for one in tmp_path.rglob("*.*") if not one.stat().st_mode & 0o077]
    sent = {one.name for one in private if not any(map(one.match, patterns))}
    assert {"identity.key.unused"} == sent  # it holds the public key


def test_cluster_is_made_on_a_fresh_volume(tmp_path):
    (tmp_path / "lost+found").mkdir()
    assert 0 == make(tmp_path).code
    assert "node1" == load_config(tmp_path / "node1").name


@pytest.mark.parametrize("is_copied", [True, False])
def test_printed_copy_commands_spend_the_local_copy(tmp_path, is_copied):
    make(tmp_path, nodes="10.0.0.1")
    lines = (tmp_path / "README.md").read_text().splitlines()
    by_hand, as_service = (line for line in lines if line.startswith("scp"))
    assert by_hand == as_service.replace("root@", "")
    script = f"scp() {{ return {int(not is_copied)}; }}; {by_hand}"
    subprocess.run(["sh", "-c", script], cwd=tmp_path, check=is_copied)
    assert is_copied != is_unused(tmp_path / "node1" / "identity.key")


def test_install_script_refuses_a_spent_copy(tmp_path):
    make(tmp_path)
    (tmp_path / "node1" / "identity.key.unused").unlink()
    script = (tmp_path / "node1" / "install-service.sh").read_text()
    (tmp_path / "node1" / "checks.sh").write_text(script.partition('[ "$(id -u)"')[0])
    done = subprocess.run(["sh", "node1/checks.sh"], cwd=tmp_path, capture_output=True, check=False)
    assert (1, True) == (done.returncode, b"bitnexus member replace" in done.stderr)


def test_wrong_authority_makes_nothing(tmp_path):
    company = Authority.create("company")
    (tmp_path / "leaf.pem").write_text(company.certify("a", "a.example"))
    (tmp_path / "other.pem").write_text(company.certificate_pem)
    for certificate, key, cause in (
        ("leaf.pem", "leaf.pem", "is not a CA certificate"),
        ("other.pem", "leaf.pem", "does not match"),
        ("absent.pem", "leaf.pem", "No such file"),
    ):
        own = ("--ca-certificate", tmp_path / certificate, "--ca-key", tmp_path / key)
        refused = make(tmp_path / "ledger", *own)
        assert (ExitCode.INPUT, True) == (refused.code, cause in refused.error), refused.stderr
    assert not (tmp_path / "ledger").exists()


def test_only_a_cluster_folder_is_renewed_or_extended(tmp_path):
    for command in (("renew", tmp_path), ("add", tmp_path, "--node", "10.0.0.4")):
        refused = run("cluster", *command)
        assert ExitCode.FOLDER_FOREIGN == refused.code
    assert [] == list(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["renew", "new-authority"])
def test_node_without_a_directory_is_not_skipped_silently(tmp_path, command):
    make(tmp_path, nodes="10.0.0.1,2001:db8::2,db.example")
    assert "" == run("cluster", "renew", tmp_path).stderr
    shutil.rmtree(tmp_path / "node2")
    assert "issued for [2001:db8::2]:8001, because" in run("cluster", command, tmp_path).stderr


def test_repeated_new_authority_keeps_the_unfinished_rotation(tmp_path):
    make(tmp_path)
    assert ExitCode.OK == run("cluster", "new-authority", tmp_path).code
    before = text_of(tmp_path)
    again = run("cluster", "new-authority", tmp_path)
    assert (ExitCode.ALREADY_THERE, True) == (again.code, "rotation is unfinished" in again.error)
    assert before == text_of(tmp_path)
    assert ExitCode.OK == run("cluster", "new-authority", tmp_path, "--replace").code
    assert before["authority.key"] != text_of(tmp_path)["authority.key"]
    (tmp_path / "ca.new.crt").rename(tmp_path / "ca.crt")
    assert ExitCode.OK == run("cluster", "new-authority", tmp_path).code


def test_new_authority_keeps_a_certificate_of_another_authority(tmp_path):
    make(tmp_path)
    (tmp_path / "node2/tls.pem").write_text(Authority.create("other").certify("node2", "10.0.0.2"))
    before = text_of(tmp_path)
    refused = run("cluster", "new-authority", tmp_path)
    assert (ExitCode.ALREADY_THERE, True) == (refused.code, "node2/tls.pem" in refused.error)
    assert before == text_of(tmp_path)


def test_there_is_one_unit_file():
    """The unit file in docs is a link to the file that `cluster new` copies."""
    units = [ROOT / place / "bitnexus.service" for place in ("cluster/new", "docs")]
    assert units[0].samefile(units[1])


def test_systemd_accepts_the_unit(tmp_path):
    require_program("systemd-analyze")
    text = (ROOT / "docs" / "bitnexus.service").read_text()
    file = tmp_path / "bitnexus.service"
    file.write_text(text.replace("/usr/local/bin/bitnexus", shutil.which("true")))
    done = run_captured(["systemd-analyze", "verify", file])
    assert (0, "") == (done.returncode, done.stderr)


@pytest.mark.skipif(not may_mount(), reason="needs root and mount namespaces")
def test_installed_service_may_read_its_files(tmp_path):
    """Runs in a mount namespace with copies of /etc and /var/lib, and a fake systemctl."""
    make(tmp_path / "ledger")
    script = INSTALL.replace("{base}", str(tmp_path))
    done = run_captured([*NAMESPACE, "sh", "-c", script], cwd=tmp_path)
    assert (0, "") == (done.returncode, done.stderr)
    calls = (tmp_path / "calls").read_text()
    assert "systemctl enable --now bitnexus\n" in calls
    assert not (tmp_path / "ledger" / "node1").exists()
