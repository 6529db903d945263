"""Keys that are derived from names, for tests that sign."""

from hashlib import sha256

from nacl.signing import SigningKey

from bitnexus.consensus.accounts.operations import Signature
from bitnexus.consensus.accounts.signatures import signed_bytes, with_signatures


def key_of(name):
    return bytes(_private_key(name).verify_key)


def signed(raw, *names, cluster_id=bytes(32)):
    message = signed_bytes(cluster_id, raw)
    return with_signatures(
        raw, [Signature(key_of(one), _private_key(one).sign(message).signature) for one in names]
    )


def _private_key(name):
    return SigningKey(sha256(name.encode()).digest())
