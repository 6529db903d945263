"""The server side of CurveZMQ (RFC 26) for one connection, without I/O.

    client: HELLO      proves that the client has the server's public key
    server: WELCOME    a transient public key, and a cookie that contains its secret key
    client: INITIATE   returns the cookie, and vouches for the client's long-term key
    server: READY      both sides now send MESSAGE commands under the transient keys

Between HELLO and INITIATE the server keeps only the cookie key. Each connection has its own cookie
key. With a shared key, a recorded handshake and its messages could be replayed on a new connection.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final, NamedTuple

import nacl.exceptions
from nacl.bindings import (
    crypto_box_afternm,
    crypto_box_beforenm,
    crypto_box_open_afternm,
    crypto_scalarmult_base,
    crypto_secretbox,
    crypto_secretbox_open,
)

if TYPE_CHECKING:
    from collections.abc import Callable

KEY_BYTES: Final = 32
BOX_OVERHEAD_BYTES: Final = 16
"""The size of a box's authenticator."""
HELLO: Final = b"\x05HELLO"
INITIATE: Final = b"\x08INITIATE"
MESSAGE: Final = b"\x07MESSAGE"
HELLO_BYTES: Final = 200
MESSAGE_OVERHEAD_BYTES: Final = len(MESSAGE) + 8 + BOX_OVERHEAD_BYTES + 1
"""The size of a MESSAGE's name, nonce, authenticator and flags."""
INITIATE_OVERHEAD_BYTES: Final = 257
"""The size of an INITIATE without its metadata."""

_WELCOME: Final = b"\x07WELCOME"
_READY: Final = b"\x05READY"
_COOKIE_BYTES: Final = 96
_VOUCH_BOX_BYTES: Final = 80
_LONG_NONCE_BYTES: Final = 16
_SHORT_NONCE_BYTES: Final = 8
_HELLO_VERSION: Final = b"\x01\x00"
_HELLO_SIGNATURE: Final = bytes(64)
_LAST_NONCE: Final = 2**64 - 1


class CurveError(Exception):
    """The peer sent a command that is malformed or fails authentication."""


class ReplayedError(CurveError):
    """A nonce did not increase, which indicates a replayed message."""


class KeyPair(NamedTuple):
    """A Curve25519 key pair, 32 bytes each."""

    public: bytes
    secret: bytes

    @classmethod
    def of(cls, secret: bytes) -> KeyPair:
        """Derive the key pair from a secret key."""
        return cls(crypto_scalarmult_base(secret), secret)


class CurveServer:
    """One connection's CURVE state. Call `welcome`, `initiation` and `ready` in this order."""

    def __init__(self, keys: KeyPair, entropy: Callable[[int], bytes]) -> None:
        """`keys` is the server's long-term key pair. `entropy(n)` returns n random bytes."""
        self._keys = keys
        self._entropy = entropy
        self._cookie_key = b""
        self._shared = b""
        self._peer_nonce = 0
        self._own_nonce = 0

    def welcome(self, hello: bytes) -> bytes:
        """Verify a HELLO and return the WELCOME. Raises CurveError."""
        if len(hello) != HELLO_BYTES or not hello.startswith(HELLO + _HELLO_VERSION):
            raise CurveError("expected a CurveZMQ 1.0 HELLO command")
        transient, nonce, box = hello[80:112], hello[112:120], hello[120:]
        shared = _shared_key(transient, self._keys.secret)
        if _opened(box, b"CurveZMQHELLO---" + nonce, shared) != _HELLO_SIGNATURE:
            raise CurveError("the HELLO's box does not contain 64 zeros")
        self._peer_nonce = int.from_bytes(nonce, "big")
        own = KeyPair.of(self._entropy(KEY_BYTES))
        self._cookie_key = self._entropy(KEY_BYTES)
        cookie_nonce = self._entropy(_LONG_NONCE_BYTES)
        cookie = cookie_nonce + crypto_secretbox(
            transient + own.secret, b"COOKIE--" + cookie_nonce, self._cookie_key
        )
        long_nonce = self._entropy(_LONG_NONCE_BYTES)
        box = crypto_box_afternm(own.public + cookie, b"WELCOME-" + long_nonce, shared)
        return _WELCOME + long_nonce + box

    def initiation(self, initiate: bytes) -> tuple[bytes, bytes]:
        """Verify an INITIATE and return the client's key and metadata. Raises CurveError."""
        if len(initiate) < INITIATE_OVERHEAD_BYTES or not initiate.startswith(INITIATE):
            raise CurveError("expected an INITIATE command")
        cookie, nonce, box = initiate[9:105], initiate[105:113], initiate[113:]
        transient, own_secret = self._open_cookie(cookie)
        self._note_nonce(nonce)
        shared = _shared_key(transient, own_secret)
        content = _opened(box, b"CurveZMQINITIATE" + nonce, shared)
        client_key, rest = content[:KEY_BYTES], content[KEY_BYTES:]
        vouch_nonce, rest = rest[:_LONG_NONCE_BYTES], rest[_LONG_NONCE_BYTES:]
        vouch_box, metadata = rest[:_VOUCH_BOX_BYTES], rest[_VOUCH_BOX_BYTES:]
        vouch = _opened(vouch_box, b"VOUCH---" + vouch_nonce, _shared_key(client_key, own_secret))
        # The vouch includes this server's key, so that another server cannot relay it.
        if not hmac.compare_digest(vouch, transient + self._keys.public):
            raise CurveError("the vouch is not for this connection")
        self._shared = shared
        return client_key, metadata

    def ready(self, metadata: bytes) -> bytes:
        """Return the READY that completes the handshake."""
        nonce = self._next_nonce()
        return _READY + nonce + self._sealed(metadata, b"CurveZMQREADY---" + nonce)

    def opened(self, message: bytes | memoryview) -> bytes:
        """Decrypt a MESSAGE and return its flags byte and content. Raises CurveError."""
        if len(message) < MESSAGE_OVERHEAD_BYTES or message[:8] != MESSAGE:
            raise CurveError("not a MESSAGE")
        nonce = bytes(message[8:16])
        self._note_nonce(nonce)
        # PyNaCl only concatenates the box with its padding, so a memoryview works.
        return _opened(message[16:], b"CurveZMQMESSAGEC" + nonce, self._shared)

    def message(self, content: bytes) -> bytes:
        """Encrypt a flags byte and content as a MESSAGE."""
        nonce = self._next_nonce()
        return MESSAGE + nonce + self._sealed(content, b"CurveZMQMESSAGES" + nonce)

    def _open_cookie(self, cookie: bytes) -> tuple[bytes, bytes]:
        """Return the client's transient public key and our transient secret key. Call only once."""
        assert len(cookie) == _COOKIE_BYTES
        key, self._cookie_key = self._cookie_key, b""
        nonce = b"COOKIE--" + cookie[:_LONG_NONCE_BYTES]
        try:
            content = crypto_secretbox_open(cookie[_LONG_NONCE_BYTES:], nonce, key)
        except nacl.exceptions.CryptoError as error:
            raise CurveError("the cookie does not belong to this connection") from error
        return content[:KEY_BYTES], content[KEY_BYTES:]

    def _note_nonce(self, nonce: bytes) -> None:
        number = int.from_bytes(nonce, "big")
        if number <= self._peer_nonce:
            raise ReplayedError("the nonce did not increase")
        self._peer_nonce = number

    def _next_nonce(self) -> bytes:
        assert self._own_nonce < _LAST_NONCE, "the 64-bit nonce is exhausted"
        self._own_nonce += 1
        return self._own_nonce.to_bytes(_SHORT_NONCE_BYTES, "big")

    def _sealed(self, content: bytes, nonce: bytes) -> bytes:
        return crypto_box_afternm(content, nonce, self._shared)


def _shared_key(public: bytes, secret: bytes) -> bytes:
    try:
        return crypto_box_beforenm(public, secret)
    except nacl.exceptions.CryptoError as error:  # a point of small order
        raise CurveError("the client's public key is invalid") from error


def _opened(box: bytes | memoryview, nonce: bytes, shared: bytes) -> bytes:
    try:
        return crypto_box_open_afternm(box, nonce, shared)  # type: ignore[arg-type] # see `opened`
    except nacl.exceptions.CryptoError as error:
        raise CurveError("the box failed authentication") from error
