"""Requests and responses, and the check that a response belongs to its request.

HTTP/1.1 matches responses to requests only by their order. The transport therefore compares the
request id and the subject with the request before it lets another call use the connection.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.client.policy.urls import origin_of

OK: Final = frozenset(range(200, 300))
REQUEST_ID_PREFIX: Final = "bn-"
_CLIENT_REQUEST_ID: Final = re.compile(REQUEST_ID_PREFIX + "[0-9a-f]{16}")
_LEADING: Final = re.compile(
    rb'\{(?:"(?:results|receipts)":\[\{)?"(?:id|account)":"([ !#-\[\]-~]*)"'
)
"""The usual start of a result. Parsing a large batch twice would cost a tenth of its CPU time."""


class RequestError(Exception):
    """An attempt has failed without a response."""


class ConnectError(RequestError):
    """The node has not processed the request."""


class ReadError(RequestError):
    """The connection broke, or the response is invalid. The node may have processed the request."""


class Request(msgspec.Struct, frozen=True):
    """An HTTP request that any node can serve. `is_timed` adds a `timeout_ms` parameter."""

    method: str
    path: str
    body: bytes | None = None
    parameters: Mapping[str, str] = {}
    is_timed: bool = False
    subjects: Sequence[str | None] = ()
    """The ids or accounts that the response may be about. None allows a success that names none."""
    headers: Mapping[str, str] = {}


class Response(msgspec.Struct, frozen=True):
    """An HTTP response from the node at `url`. Header names are in lower case."""

    url: str
    status_code: int
    headers: Mapping[str, str]
    content: bytes = b""
    request_id: str = ""
    """The returned `X-Request-Id`. Use this field, because `headers` has a placeholder."""

    @property
    def host(self) -> str:
        """The host that sent the response."""
        return origin_of(self.url).host

    @property
    def text(self) -> str:
        """The body as text, with invalid UTF-8 replaced."""
        return self.content.decode(errors="replace")


class _Named(msgspec.Struct, gc=False):
    """The fields of any response that name a subject, or that contain the items that do."""

    id: str | None = None
    account: str | None = None
    receipt: _Named | None = None
    results: tuple[msgspec.Raw, ...] = ()
    receipts: tuple[msgspec.Raw, ...] = ()
    accounts: tuple[msgspec.Raw, ...] = ()


_NAMED: Final = msgspec.json.Decoder(_Named)


def is_expected(response: Response, request: Request, request_id: str) -> bool:
    """Return False if a success lacks its subject. Raises ReadError if it is another request's."""
    # An id of another form may be a proxy's own.
    if response.request_id == request_id or not _CLIENT_REQUEST_ID.fullmatch(response.request_id):
        subjects, found = request.subjects, _LEADING.match(response.content)
        if not subjects or (found and found[1].decode() in subjects):
            return True
        if (subject := _subject_of(response.content)) in subjects:
            return True
        if subject is None:
            return response.status_code not in OK
    # The message omits the subject, which may belong to another customer.
    raise ReadError("received the response to another request")


def _subject_of(content: bytes) -> str | None:
    """Return the id or else the account in a body or its first item, or None if it has neither."""
    try:
        named = _NAMED.decode(content)
        if items := named.results or named.receipts or named.accounts:
            named = _NAMED.decode(items[0])
    except DECODE_ERRORS:
        return None
    return (named.receipt or named).id or named.account
