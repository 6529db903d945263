"""Finds the request, transaction or account that a response is about, without decoding all of it.

HTTP/1.1 matches responses to requests only by their order. The transport therefore compares the
request id and the subject with the request before it lets another call use the connection.
"""

from __future__ import annotations

import os
import re
from typing import Final

import msgspec

from bitnexus.consensus.payload import DECODE_ERRORS


class _Named(msgspec.Struct, gc=False):
    """The fields of any response that name a subject, or that contain the items that do."""

    id: str | None = None
    account: str | None = None
    receipt: _Named | None = None
    results: tuple[msgspec.Raw, ...] = ()
    receipts: tuple[msgspec.Raw, ...] = ()
    accounts: tuple[msgspec.Raw, ...] = ()


_NAMED: Final = msgspec.json.Decoder(_Named)
_LEADING_ID: Final = re.compile(rb'\{(?:"(?:results|receipts)":\[\{)?"id":"([0-9a-f-]{36})"')
"""The usual start of a result. Parsing a large batch twice would cost a tenth of its CPU time."""
_CLIENT_REQUEST_ID: Final = re.compile(r"bn-[0-9a-f]{16}")


def new_request_id() -> str:
    """Return a random request id. It comes from the kernel, because a fork copies a generator."""
    return "bn-" + os.urandom(8).hex()


def is_foreign_id(returned: str, sent: str) -> bool:
    """Return True for the id of another request. An id of another form may be a proxy's own."""
    return returned != sent and _CLIENT_REQUEST_ID.fullmatch(returned) is not None


def subject_of(content: bytes) -> str | None:
    """Return the id or else the account in a body or its first item, or None if it has neither."""
    if found := _LEADING_ID.match(content):
        return found[1].decode()
    try:
        named = _NAMED.decode(content)
        if items := named.results or named.receipts or named.accounts:
            named = _NAMED.decode(items[0])
    except DECODE_ERRORS:
        return None
    return (named.receipt or named).id or named.account
