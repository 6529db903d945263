"""A client that repeats the mistakes after which a node must free memory. Its calls block."""

import json
import socket
import ssl
import struct
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPSConnection
from typing import Final
from urllib.parse import urlsplit

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import BenchError

_DERIVED_ID: Final = "0190a5d0-c8e2-8cc0-8a9b-1d2e3f405162"
"""A scoped token may not use this id. The node refuses it only after decoding the whole batch."""
_PAYOUT: Final = {
    "from": payments.NAME % 0,
    "to": payments.NAME % 1,
    "amount": "1",
    "currency": "EUR",
    "metadata": {"invoice": "x" * 10_000},
}
_IDS: Final = [*(f"0190a5d0-c8e2-7cc0-8a9b-{number:012}" for number in range(99)), _DERIVED_ID]
_BATCH: Final = json.dumps({"transfers": [_PAYOUT | {"id": text} for text in _IDS]}).encode()
_TIMEOUT_S: Final = 60
_PATIENCE_S: Final = 0.002


class CarelessClient:
    """Calls one node of `secured`, with a new connection each time."""

    def __init__(self, url: str, token: str, ca_file: str) -> None:
        self._address = urlsplit(url).netloc
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self._tls = ssl.create_default_context(cafile=ca_file)

    def send_forbidden_batch(self) -> None:
        """Send a batch of 1 MB. Raises BenchError unless the response is 403."""
        with closing(self._post(self._tls)) as connection:
            if (status := connection.getresponse().status) != HTTPStatus.FORBIDDEN:
                raise BenchError(f"a forbidden batch received the status {status}")

    def abandon_batch(self) -> None:
        """Send the same batch, and reset the connection while the node decodes it."""
        with closing(self._post(self._tls)) as connection, suppress(TimeoutError):
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.sock.settimeout(_PATIENCE_S)
            connection.sock.recv(1)

    def fail_handshake(self) -> None:
        """Connect without the cluster's CA."""
        with suppress(ssl.SSLCertVerificationError):
            self._post(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).close()
            raise BenchError("a TLS handshake succeeded without the CA")

    def _post(self, tls: ssl.SSLContext) -> HTTPSConnection:
        connection = HTTPSConnection(self._address, timeout=_TIMEOUT_S, context=tls)
        connection.request("POST", "/api/v1/ledger/transfers/batch", _BATCH, self._headers)
        return connection
