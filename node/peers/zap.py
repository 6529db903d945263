"""Authenticates incoming peer connections with ZAP, the ZeroMQ Authentication Protocol.

libzmq sends one request per connection, after the CURVE handshake has proved that the client owns
its key (RFC 27/ZAP, RFC 26/CURVEZMQ). This module does no I/O; the transport owns the socket.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from zmq.utils import z85

from bitnexus.consensus.messages import MemberId
from bitnexus.node.keys.identity import curve_public_z85

ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
ZAP_DOMAIN: Final = b"peers"
_VERSION: Final = b"1.0"
_FIXED_FRAMES: Final = 6


class ZapReply(NamedTuple):
    """The frames of a ZAP reply, in wire order."""

    version: bytes
    request_id: bytes
    status_code: bytes
    status_text: bytes
    user_id: bytes
    metadata: bytes

    @property
    def admitted(self) -> bool:
        """True if the connection is accepted."""
        return self.status_code == b"200"


class ZapAuthenticator:
    """Accepts only the CURVE keys of the configured members."""

    def __init__(self) -> None:
        self._user_ids: dict[bytes, bytes] = {}

    def admit_only(self, members: Iterable[MemberId]) -> None:
        """Accept only these members from now on. Existing connections stay open.

        Raises `IdentityError` if a member id is not an Ed25519 public key.
        """
        self._user_ids = {
            z85.decode(curve_public_z85(member)): user_id(member).encode() for member in members
        }

    def answer(self, request: Sequence[bytes]) -> ZapReply:
        """Return the reply to a ZAP request. If accepted, it carries the member's User-Id."""
        assert len(request) >= _FIXED_FRAMES, "the ZAP request has too few frames (RFC 27)"
        version, request_id, _domain, _address, _routing_id, mechanism = request[:_FIXED_FRAMES]
        assert version == _VERSION, f"unsupported ZAP version {version!r}"
        credentials = request[_FIXED_FRAMES:]
        admitted = None
        if mechanism == b"CURVE" and len(credentials) == 1:
            admitted = self._user_ids.get(credentials[0])
        if admitted is None:
            return ZapReply(_VERSION, request_id, b"400", b"not a member", b"", b"")
        return ZapReply(_VERSION, request_id, b"200", b"OK", admitted, b"")


def user_id(member: MemberId) -> str:
    """Return the ZAP User-Id for a member's connections, which is its id in hex."""
    return member.hex()
