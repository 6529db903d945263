"""The server side of one ZeroMQ connection, without I/O. Supports ZMTP 3.0 and 3.1 with CURVE.

    session = Session(keys, allows=..., entropy=os.urandom)
    send(session.take_output())           # the greeting
    for message in session.receive(data): # complete, decrypted single-frame messages
        ...
    send(session.take_output())           # WELCOME, READY, PONG and queued messages

Input may be split at any byte. Input that violates RFC 23, 26 or 37, or exceeds a limit, raises
ZmtpError. The caller must then send the remaining output and close the connection. Limits are
checked before buffering: frame sizes at the header, and multipart messages at their first part.

The peer must be a DEALER. Its authenticated key identifies it, and a claimed identity is ignored.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto, unique
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.zmq_port.curve import (
    HELLO_BYTES,
    INITIATE_OVERHEAD_BYTES,
    MESSAGE_OVERHEAD_BYTES,
    CurveError,
    CurveServer,
    ReplayedError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.node.api.zmq_port.curve import KeyPair

MAX_METADATA_BYTES: Final = 1024
"""The size limit for the client's handshake metadata."""

_GREETING_BYTES: Final = 64
_SIGNATURE_BYTES: Final = 10
_MAJOR: Final = 3
_MINOR: Final = 1
_MECHANISM: Final = b"CURVE".ljust(20, b"\0")
GREETING: Final = (
    b"\xff" + bytes(8) + b"\x7f" + bytes((_MAJOR, _MINOR)) + _MECHANISM + b"\x01" + bytes(31)
)
assert len(GREETING) == _GREETING_BYTES

# Frame flags (RFC 23). Inside a MESSAGE (RFC 26), the COMMAND flag is 2.
_MORE: Final = 0x01
_LONG: Final = 0x02
_COMMAND: Final = 0x04
_INNER_COMMAND: Final = 0x02
_SHORT_HEADER: Final = 2
_LONG_HEADER: Final = 9
_MAX_SHORT: Final = 255

_PING: Final = b"\x04PING"
_PONG: Final = b"\x04PONG"
_MAX_CONTEXT_BYTES: Final = 16
_TENTHS_PER_S: Final = 10
_SOCKET_TYPE: Final = b"socket-type"
_OWN_METADATA: Final = b"\x0bSocket-Type" + len(b"ROUTER").to_bytes(4, "big") + b"ROUTER"


@unique
class ZmtpViolation(StrEnum):
    """A protocol violation by the peer, for which the connection is dropped."""

    GREETING = "greeting"
    """The peer does not use ZMTP 3."""
    MECHANISM = "mechanism"
    """The peer requested a security mechanism other than CURVE."""
    FRAME = "frame"
    """A frame has invalid flags or an invalid size, or a command is unexpected."""
    TOO_LARGE = "too_large"
    """A frame exceeds the size limit."""
    HANDSHAKE = "handshake"
    """The peer has the wrong server key, or cannot prove that it owns its key."""
    KEY = "key"
    """The peer's key is not an allowed client key."""
    METADATA = "metadata"
    """The peer is not a DEALER, or its metadata is malformed."""
    MULTIPART = "multipart"
    """A message has more than one part."""
    FORGED = "forged"
    """A message failed authentication."""
    REPLAYED = "replayed"
    """A nonce did not increase."""


class ZmtpError(Exception):
    """The peer violated the protocol, and the connection must be closed."""

    def __init__(self, fault: ZmtpViolation, detail: str = "", *, is_advised: bool = False) -> None:
        super().__init__(f"{fault}: {detail}" if detail else str(fault))
        self.fault = fault
        self.is_advised = is_advised
        """True if the peer was sent an error message and needs time to read it."""


class _State(Enum):
    GREETING = auto()
    HELLO = auto()
    INITIATE = auto()
    WRONG_SOCKET = auto()
    """The peer is a REQ socket, which can receive the error only after it sends a request."""
    OPEN = auto()
    CLOSED = auto()


class Session:
    """The ZMTP state machine of one connection. The caller enforces timeouts."""

    def __init__(
        self,
        keys: KeyPair,
        *,
        allows: Callable[[bytes], bool],
        entropy: Callable[[int], bytes],
        max_message_bytes: int,
        advice: bytes = b"a client is a DEALER",
    ) -> None:
        """`allows` returns whether the client with a 32-byte public key may connect.

        `advice` is the error message that is sent to a socket that is not a DEALER.
        """
        self._advice = advice
        self.client_key: bytes | None = None
        """The client's public key, once it is authenticated."""
        self.ttl_s: float | None = None
        """The idle timeout that the peer requested in its last PING (RFC 37)."""
        self.speaks_ping = False
        self.frames_taken = 0
        self._allows = allows
        self._curve = CurveServer(keys, entropy)
        self._max_message_bytes = max_message_bytes
        self._state = _State.GREETING
        self._buffer = bytearray()
        self.expected_bytes = 0
        """The size of the partly received frame including its header, or 0 if there is none."""
        self._output: list[bytes] = [GREETING]

    @property
    def is_open(self) -> bool:
        """True if the handshake is complete and no error has occurred."""
        return self._state is _State.OPEN

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes received so far for an incomplete frame."""
        return len(self._buffer)

    def receive(self, data: bytes) -> list[bytes]:
        """Process input and return the complete messages. Raises ZmtpError."""
        if self._state is _State.CLOSED:
            return []
        if self._buffer:
            self._buffer += data
            source: bytes | bytearray = self._buffer
        else:
            source = data
        messages: list[bytes] = []
        try:
            with memoryview(source) as view:
                used = self._take_all(view, messages)
        except ZmtpError:
            self._state = _State.CLOSED
            self._buffer = bytearray()
            raise
        if source is self._buffer:
            del self._buffer[:used]
        else:
            self._buffer += data[used:]
        return messages

    def queue(self, message: bytes) -> None:
        """Queue a single-frame message for the peer. The session must be open."""
        assert self._state is _State.OPEN, "the session must be open"
        self._queue_inner(0, message)

    def queue_ping(self) -> None:
        """Queue a PING. The session must be open, and the peer must support ZMTP 3.1."""
        assert self._state is _State.OPEN
        assert self.speaks_ping
        self._queue_inner(_INNER_COMMAND, _PING + bytes(2))

    def take_output(self) -> bytes:
        """Remove and return the bytes that are waiting to be sent."""
        if not self._output:
            return b""
        output = self._output[0] if len(self._output) == 1 else b"".join(self._output)
        self._output.clear()
        return output

    # Greeting and frames

    def _take_all(self, view: memoryview, messages: list[bytes]) -> int:
        """Process all complete frames, and return the number of bytes consumed."""
        used = 0
        if self._state is _State.GREETING:
            used = self._take_greeting(view)
            if not used:
                return 0
        while True:
            header, size, flags = self._read_header(view, used)
            self.expected_bytes = header + size if header else 0
            end = used + header + size
            if not header or end > len(view):
                return used
            self.expected_bytes = 0
            self.frames_taken += 1
            self._take_frame(flags, view[used + header : end], messages)
            used = end

    def _take_greeting(self, view: memoryview) -> int:
        """Check the greeting, even if it is partial, to reject other protocols immediately."""
        if len(view) and view[0] != GREETING[0]:
            raise ZmtpError(ZmtpViolation.GREETING, "no ZMTP signature")
        if len(view) >= _SIGNATURE_BYTES and view[_SIGNATURE_BYTES - 1] != GREETING[9]:
            raise ZmtpError(ZmtpViolation.GREETING, "no ZMTP signature")
        if len(view) > _SIGNATURE_BYTES and view[_SIGNATURE_BYTES] < _MAJOR:
            raise ZmtpError(ZmtpViolation.GREETING, "the client's ZMTP version is older than 3")
        if len(view) < _GREETING_BYTES:
            return 0
        if view[12:32] != _MECHANISM:
            raise ZmtpError(ZmtpViolation.MECHANISM)
        # A peer with a later major version downgrades (RFC 23 §3.2) and supports PING.
        self.speaks_ping = view[10] > _MAJOR or view[11] >= _MINOR
        self._state = _State.HELLO
        return _GREETING_BYTES

    def _read_header(self, view: memoryview, start: int) -> tuple[int, int, int]:
        """Return a frame's header size, body size and flags, or zeros if it is incomplete."""
        there = len(view) - start
        if there < _SHORT_HEADER:
            return 0, 0, 0
        flags = view[start]
        if flags not in {0, _LONG, _COMMAND, _LONG | _COMMAND}:
            fault = (
                ZmtpViolation.MULTIPART if flags in {_MORE, _LONG | _MORE} else ZmtpViolation.FRAME
            )
            raise ZmtpError(fault, f"flags {flags:#04x}")
        if not flags & _LONG:
            header, size = _SHORT_HEADER, view[start + 1]
        elif there < _LONG_HEADER:
            return 0, 0, 0
        else:
            header, size = _LONG_HEADER, int.from_bytes(view[start + 1 : start + 9], "big")
        if size > self._max_frame_bytes():
            raise ZmtpError(ZmtpViolation.TOO_LARGE, f"a frame of {size} bytes exceeds the limit")
        return header, size, flags

    def _max_frame_bytes(self) -> int:
        match self._state:
            case _State.HELLO:
                return HELLO_BYTES
            case _State.INITIATE:
                return INITIATE_OVERHEAD_BYTES + MAX_METADATA_BYTES
            case _:
                return self._max_message_bytes + MESSAGE_OVERHEAD_BYTES

    def _take_frame(self, flags: int, body: memoryview, messages: list[bytes]) -> None:
        if self._state is _State.WRONG_SOCKET:
            self._advise(b"")
        elif self._state is _State.OPEN:
            # RFC 26 defines MESSAGE as a command, but libzmq omits the flag. Accept both.
            self._take_message(body, messages)
        elif not flags & _COMMAND:
            raise ZmtpError(ZmtpViolation.FRAME, "received a message during the handshake")
        elif self._state is _State.HELLO:
            self._take_hello(bytes(body))
        else:
            assert self._state is _State.INITIATE
            self._take_initiate(bytes(body))

    def _advise(self, *envelope: bytes) -> None:
        """Send the peer an error message about its socket type, then raise ZmtpError."""
        for part in envelope:
            self._queue_inner(_MORE, part)
        self._queue_inner(0, self._advice)
        raise ZmtpError(
            ZmtpViolation.METADATA, "the client must be a DEALER socket", is_advised=True
        )

    # The handshake

    def _take_hello(self, body: bytes) -> None:
        try:
            welcome = self._curve.welcome(body)
        except CurveError as error:
            raise ZmtpError(ZmtpViolation.HANDSHAKE, str(error)) from error
        self._output.append(_frame(_COMMAND, welcome))
        self._state = _State.INITIATE

    def _take_initiate(self, body: bytes) -> None:
        try:
            client_key, metadata = self._curve.initiation(body)
        except ReplayedError as error:
            raise ZmtpError(ZmtpViolation.REPLAYED, str(error)) from error
        except CurveError as error:
            raise ZmtpError(ZmtpViolation.HANDSHAKE, str(error)) from error
        if not self._allows(client_key):
            # Send status 400 like a ZAP handler (RFC 27), which libzmq reports to its user.
            self._output.append(_frame(_COMMAND, b"\x05ERROR\x03400"))
            raise ZmtpError(ZmtpViolation.KEY, client_key.hex())
        kind = _properties(metadata).get(_SOCKET_TYPE)
        self._output.append(_frame(_COMMAND, self._curve.ready(_OWN_METADATA)))
        if kind == b"REQ":
            self._state = _State.WRONG_SOCKET
            return
        if kind != b"DEALER":
            self._advise()
        self.client_key = client_key
        self._state = _State.OPEN

    # Messages

    def _take_message(self, body: memoryview, messages: list[bytes]) -> None:
        try:
            content = self._curve.opened(body)
        except ReplayedError as error:
            raise ZmtpError(ZmtpViolation.REPLAYED, str(error)) from error
        except CurveError as error:
            raise ZmtpError(ZmtpViolation.FORGED, str(error)) from error
        flags = content[0]
        if flags == 0:
            messages.append(content[1:])
        elif flags == _INNER_COMMAND:
            self._take_command(content[1:])
        else:
            fault = ZmtpViolation.MULTIPART if flags == _MORE else ZmtpViolation.FRAME
            raise ZmtpError(fault, f"invalid flags {flags:#04x} in a MESSAGE")

    def _take_command(self, body: bytes) -> None:
        """Handle PING and PONG (RFC 37). A DEALER sends no other command."""
        if body.startswith(_PING) and 0 <= len(body) - 7 <= _MAX_CONTEXT_BYTES:
            ttl = int.from_bytes(body[5:7], "big")
            self.ttl_s = ttl / _TENTHS_PER_S if ttl else None
            self._queue_inner(_INNER_COMMAND, _PONG + body[7:])
        elif not body.startswith(_PONG) or len(body) - len(_PONG) > _MAX_CONTEXT_BYTES:
            raise ZmtpError(ZmtpViolation.FRAME, "unexpected command from a DEALER")

    def _queue_inner(self, flags: int, content: bytes) -> None:
        self._output.append(_frame(0, self._curve.message(bytes((flags,)) + content)))


def _frame(flags: int, body: bytes) -> bytes:
    if len(body) <= _MAX_SHORT:
        return bytes((flags, len(body))) + body
    return bytes((flags | _LONG,)) + len(body).to_bytes(8, "big") + body


def _properties(metadata: bytes) -> dict[bytes, bytes]:
    """Parse handshake metadata into properties with lower-case names. Raises ZmtpError."""
    found: dict[bytes, bytes] = {}
    place = 0
    while place < len(metadata):
        name_end = place + 1 + metadata[place]
        value_start = name_end + 4
        value_end = value_start + int.from_bytes(metadata[name_end:value_start], "big")
        if name_end == place + 1 or value_end > len(metadata) or value_start > len(metadata):
            raise ZmtpError(ZmtpViolation.METADATA, "a property is truncated")
        found[metadata[place + 1 : name_end].lower()] = metadata[value_start:value_end]
        place = value_end
    return found
