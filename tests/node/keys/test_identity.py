"""A node's key: what is on disk, what is refused, and the CURVE keys derived from it."""

import os
import stat

import pytest
import zmq
from nacl.signing import SigningKey
from zmq.utils import z85

from bitnexus.node.keys.identity import (
    Identity,
    IdentityError,
    create_identity,
    curve_public_z85,
    is_unused,
    load_identity,
    mark_used,
    unused_file,
)
from bitnexus.node.protocol.input.signing import FileSigner

SEED = bytes(range(32))
PUBLIC_KEY = "03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8"
CURVE_PUBLIC = b"m/*$&H^-y+t0OZ/ISr/LFYZlVkyTnmN9xTcTAhI+"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "identity.key"


def test_file_of_key_new_can_be_a_recovery_key(path):
    assert FileSigner.create(path).public_key == load_identity(path).public_key.hex()


def write(path, content, mode=384):
    """Write a key file with the given content and mode."""
    path.write_bytes(content)
    path.chmod(mode)
    return path


def test_identity_round_trips(path):
    assert create_identity(path) == load_identity(path)


def test_new_identities_are_distinct(tmp_path):
    first, second = create_identity(tmp_path / "a"), create_identity(tmp_path / "b")
    assert first.public_key != second.public_key


def test_the_file_is_the_seed_in_hex_and_a_newline(path):
    """The file format is fixed, so that a key can be copied manually."""
    identity = create_identity(path)
    assert bytes(identity.signing_key).hex().encode() + b"\n" == path.read_bytes()


def test_a_known_seed_has_known_keys(path):
    """The derivations must never change, because members identify each other by these keys."""
    identity = load_identity(write(path, SEED.hex().encode() + b"\n"))
    assert PUBLIC_KEY == identity.public_key.hex()
    assert CURVE_PUBLIC == identity.curve_public_z85


@pytest.mark.parametrize("umask", [0o000, 0o777])
def test_only_the_owner_may_read_the_file(path, umask):
    """The mode is 0600 regardless of the umask."""
    before = os.umask(umask)
    try:
        create_identity(path)
    finally:
        os.umask(before)
    assert 0o600 == stat.S_IMODE(path.stat().st_mode)


def test_an_identity_is_never_overwritten(path):
    identity = create_identity(path)
    with pytest.raises(IdentityError, match="an identity already exists"):
        create_identity(path)
    assert identity == load_identity(path)


def test_file_and_folder_are_synced(path, monkeypatch):
    """A key that a genesis file names must survive a power cut."""
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(stat.S_IFMT(os.fstat(fd).st_mode)))
    create_identity(path)
    assert [stat.S_IFREG, stat.S_IFDIR] * 2 == synced, "the key, and that it is unused"


def test_a_failed_write_leaves_no_file(path, monkeypatch):
    """A full disk leaves nothing that would block the next try."""

    def full(fd):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(IdentityError, match=r"identity\.key: cannot write .* No space left"):
        create_identity(path)
    assert not path.exists()


def test_a_missing_folder_is_one_clear_error(tmp_path):
    with pytest.raises(IdentityError, match=r"gone/identity\.key: cannot write .* No such file"):
        create_identity(tmp_path / "gone" / "identity.key")


def test_a_missing_file_is_one_clear_error(path):
    with pytest.raises(
        IdentityError, match=r"identity\.key: cannot read .* No such file.*replace the node"
    ):
        load_identity(path)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o602, 0o610, 0o777])
def test_a_file_open_to_others_is_refused(path, mode):
    write(path, SEED.hex().encode() + b"\n", mode)
    with pytest.raises(IdentityError, match=f"mode {mode:04o} exposes the key to other users"):
        load_identity(path)


def test_a_group_that_the_folder_gives_to_its_files_may_read_the_key(path):
    """Kubernetes sets this group at each mount. Access by other users is still refused."""
    write(path, SEED.hex().encode() + b"\n", 0o660)
    path.parent.chmod(0o2770)
    load_identity(path)
    path.chmod(0o664)
    with pytest.raises(IdentityError, match="mode 0664 exposes the key to other users"):
        load_identity(path)


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\n",
        SEED,
        SEED.hex().encode(),
        SEED.hex().encode() + b"\r\n",
        SEED.hex().encode() + b"\n\n",
        SEED.hex().encode() + b"\nmore",
        b" " + SEED.hex().encode() + b"\n",
        SEED.hex().upper().encode() + b"\n",
        SEED.hex()[:-1].encode() + b"\n",
        b"g" + SEED.hex()[1:].encode() + b"\n",
        "٣".encode() * 64 + b"\n",
        b"\xff" * 65,
    ],
    ids=repr,
)
def test_malformed_content_is_refused(path, content):
    with pytest.raises(IdentityError, match="not an identity"):
        load_identity(write(path, content))


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir])
def test_pipe_or_folder_as_key_file_is_refused_at_once(path, make):
    """Opening a pipe must not block the node."""
    make(path, 0o700)
    with pytest.raises(IdentityError, match="not a regular file"):
        load_identity(path)


def test_curve_keys_fit_each_other():
    """What peers derive from the public key is the public half of the derived secret key."""
    identity = Identity.of(SigningKey(SEED))
    assert zmq.curve_public(identity.curve_secret_z85) == identity.curve_public_z85
    assert curve_public_z85(identity.public_key) == identity.curve_public_z85
    assert 32 == len(z85.decode(identity.curve_public_z85))


@pytest.mark.parametrize(
    "public_key",
    [b"", bytes(31), bytes(32), bytes(33), b"\xff" * 32, b"\x01" + bytes(31)],
    ids=repr,
)
def test_a_key_that_is_not_a_curve_point_is_refused(public_key):
    with pytest.raises(IdentityError, match="not an Ed25519 public key"):
        curve_public_z85(public_key)


def test_repr_hides_the_secrets():
    identity = Identity.of(SigningKey(SEED))
    assert SEED.hex() not in repr(identity)
    assert repr(identity.curve_secret_z85) not in repr(identity)
    assert "signing_key" not in repr(identity)


def test_secret_of_the_index_belongs_to_one_key():
    """The secret must be stable, or the index would be rebuilt at every start."""
    secret = Identity.of(SigningKey(SEED)).index_secret
    assert secret == Identity.of(SigningKey(SEED)).index_secret
    assert secret not in {SEED, Identity.of(SigningKey(SEED[::-1])).index_secret}


def test_a_key_is_unused_until_a_node_has_run_under_it(path):
    """The marker does not apply to another key that replaces the file."""
    create_identity(path)
    assert is_unused(path)
    fresh = path.read_bytes()
    path.write_bytes(SEED.hex().encode() + b"\n")
    assert not is_unused(path)
    path.write_bytes(fresh)
    mark_used(path)
    assert not is_unused(path)


def test_unreadable_marker_of_an_unused_key_is_an_error(path):
    create_identity(path)
    unused_file(path).unlink()
    unused_file(path).mkdir()
    with pytest.raises(IdentityError, match=r"identity\.key\.unused: cannot be read: Is a dir"):
        is_unused(path)
