"""Saves the simulated members the cost of verifying signatures that their own process has made."""

from collections.abc import Iterator
from contextlib import contextmanager

from nacl import bindings


@contextmanager
def remember_signatures() -> Iterator[None]:
    """Make PyNaCl accept a signature without computation if it has made exactly that signature.

    Any other combination of key, signature and message is verified as usual, so no result changes.
    """
    sign, verify = bindings.crypto_sign, bindings.crypto_sign_open
    messages: dict[tuple[bytes, bytes], bytes] = {}

    def sign_and_remember(message: bytes, sk: bytes) -> bytes:
        signed = sign(message, sk)
        messages[signed, bindings.crypto_sign_ed25519_sk_to_pk(sk)] = message
        return signed

    def verify_unless_known(signed: bytes, pk: bytes) -> bytes:
        return messages.get((signed, pk)) or verify(signed, pk)

    bindings.crypto_sign = sign_and_remember
    bindings.crypto_sign_open = verify_unless_known
    try:
        yield
    finally:
        bindings.crypto_sign = sign
        bindings.crypto_sign_open = verify
