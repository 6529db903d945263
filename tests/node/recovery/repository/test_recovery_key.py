"""A restore checks its recovery key before it downloads the chain."""

import shutil

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.block import Sealer, tip_after
from bitnexus.consensus.membership.changes import RecoveryKeyChange, change_transaction
from bitnexus.node.recovery.repository.repository import RECOVERY_KEYS, open_repository
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.node.recovery.repository.stage import back_up
from tests.storage.builders import make_key
from tests.storage.membership_chain import MembershipChain


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A chain that registers key 8 in block 2 and key 9 in block 23."""
    monkeypatch.setattr("bitnexus.cluster.recovery.procedure.responding_members", lambda *_: ())
    member_chain = MembershipChain(3)
    sealer = Sealer(make_key(1), member_chain.genesis.hash, member_chain.random)
    switch = sealer.seal(member_chain.tip, term=1, transactions=(), wall_us=0, version=2)
    member_chain.blocks.append(switch)
    member_chain.tip = tip_after(member_chain.tip, switch)
    for number in (8, 9):
        change = RecoveryKeyChange(bytes(make_key(number).verify_key))
        raw = change_transaction(change, member_chain.roster.latest, change_id=bytes([number]) * 16)
        member_chain.seal([raw])
        for _ in range(20):
            member_chain.record()
    return make_folder(tmp_path / "node", member_chain.blocks, committed=member_chain.tip.index)


def restore(location, tmp_path, number, *options, text=None):
    key = tmp_path / "recovery.key"
    key.write_text(text or bytes(make_key(number)).hex() + "\n")
    key.chmod(0o600)
    peer, http = free_ports(2)
    place = ("--node", "127.0.0.1", "--peer-port", peer, "--http-port", http)
    source = ("--from-backup", location, "--recovery-key", key, "--ignore-postgres")
    source += ("--ignore-repository",)
    return run("cluster", "restore", tmp_path / "new", "--unsafe", *source, *place, *options)


@pytest.mark.parametrize(("number", "until"), [(8, 43), (7, 43), (9, 22), (8, 1)])
def test_a_wrong_key_is_refused_after_three_segments(s3, node, tmp_path, number, until):
    assert back_up(node, s3.location)["new_segments"] > 6
    s3.requests.clear()
    result = restore(s3.location, tmp_path, number, "--until", until)
    assert (ExitCode.REFUSED, True) == (result.code, f"as of block {until}" in result.error)
    assert len({path for _, path in s3.requests if path.endswith(".zst")}) <= 3
    assert not (tmp_path / "new").exists()


def test_a_mark_without_a_registration_is_ignored(node, tmp_path):
    back_up(node, tmp_path / "repository")
    for index in (30, 99):
        open_repository(str(tmp_path / "repository")).mark_registration(index)
    assert 0 == restore(tmp_path / "repository", tmp_path, 9).code


def test_a_repository_without_marks_is_checked_after_the_download(node, tmp_path):
    back_up(node, location := tmp_path / "repository")
    shutil.rmtree(location / RECOVERY_KEYS)
    result = restore(location, tmp_path, 8)
    assert (ExitCode.REFUSED, True) == (result.code, "only after the download" in result.stderr)
    assert 0 == restore(location, tmp_path, 9).code
    back_up(node, location)
    assert {0, 2, 23} == open_repository(str(location)).registrations()


def test_a_key_in_the_format_of_key_new_restores(node, tmp_path):
    back_up(node, location := tmp_path / "repository")
    key = Ed25519PrivateKey.from_private_bytes(bytes(make_key(9)))
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    refused = restore(location, tmp_path, 9, text=pem.replace("PRIVATE", "PUBLIC"))
    assert (ExitCode.CONFIG, True) == (refused.code, "private key in PKCS#8" in refused.error)
    result = restore(location, tmp_path, 9, text=pem)
    assert 0 == result.code
