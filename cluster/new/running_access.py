"""Reads from a running node whether it requires tokens, and the summary of its access file."""

import msgspec

from bitnexus.cluster.calls import call
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.access_file import AccessFile


class RunningAccess(msgspec.Struct, frozen=True):
    """A part of the response to `GET /api/v1/access`. Only an administrator receives `file`."""

    guarded: bool
    file: AccessFile | None = None


def read_access(url: str, *, timeout_s: float) -> RunningAccess:
    """Return the access settings of the node at `url`. Raises CommandError."""

    async def read(ledger: LedgerClient) -> RunningAccess:
        return await ledger._session.get("/api/v1/access", RunningAccess, {}, is_timed=False)  # noqa: SLF001 - no public method

    return call([url], read, timeout_s=timeout_s)
