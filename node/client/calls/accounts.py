"""`AccountReader`: reads accounts by name, alone or in a shared request."""

from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from bitnexus.node.client.calls.arguments import LEDGER_PATH, path_segment, query_of
from bitnexus.node.client.calls.coalescing import Coalescer
from bitnexus.node.client.calls.session import Session
from bitnexus.node.client.errors import RejectedError, UsageError
from bitnexus.node.client.policy.failover import Call
from bitnexus.node.client.policy.messages import Request
from bitnexus.node.client.policy.outcomes import decode_body
from bitnexus.node.client.policy.urls import quote
from bitnexus.node.protocol.account_types import Account, AccountPage

ACCOUNTS: Final = LEDGER_PATH + "accounts"
MAX_NAMES_BYTES: Final = 4000
"""The space for `names` in a query, which a node limits to 4,096 bytes."""
_NEWEST: Final = frozenset({"consistency", "min_index"})
_TOO_LARGE: Final = 413


class AccountReader:
    """The account reads of one client."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._coalescers = {
            (consistency, has_min_index): Coalescer(
                session.transport, self._read_one, self._read_many, max_bytes=MAX_NAMES_BYTES
            )
            for consistency in ("linearizable", "local")
            for has_min_index in (False, True)  # reads that wait for a block must not delay others
        }

    def account(self, name: str, query: dict[str, str]) -> Awaitable[Account]:
        """Return one account. Only a valid read of the newest state may share a request."""
        path, call = f"{ACCOUNTS}/{path_segment(name)}", self._session.call()
        request = Request("GET", path, None, query, is_timed=True, subjects=[name])
        may_share = self._session.transport.shares_requests and query.keys() <= _NEWEST
        if may_share and type(name) is str:
            consistency, min_index = query.get("consistency", ""), query.get("min_index", "0")
            coalescer = self._coalescers.get((consistency, min_index != "0"))
            if coalescer and min_index.isascii() and min_index.isdigit():
                size_bytes = 3 * (len(msgspec.json.encode(name)) + 1)  # percent-encoded, in a list
                return coalescer.call(request, size_bytes, call)
        return self._read_one(request, call)

    async def by_names(self, names: Iterable[str], query: dict[str, str]) -> dict[str, Account]:
        """Return the accounts that exist and may be read, all as of one block."""
        pending = split_names(names)
        found: dict[str, Account] = {}
        index = None
        while pending:
            part = pending.pop(0)
            text = msgspec.json.encode(part).decode()
            wanted = {"names": text} | query | query_of(at_index=index)
            try:
                page = await self._session.get(ACCOUNTS, AccountPage, wanted, *part, None)
            except RejectedError as error:
                if error.problem.status != _TOO_LARGE or len(part) == 1:
                    raise
                half = len(part) // 2
                pending[:0] = [part[:half], part[half:]]
            else:
                found |= {account.account: account for account in page.accounts}
                index = page.read_index
        return found

    async def _read_one(self, request: Request, call: Call) -> Account:
        return decode_body(await self._session.transport.exchange(request, call), Account)

    async def _read_many(self, reads: Sequence[Request], call: Call) -> Sequence[Account | None]:
        """Read accounts with the same consistency. A read that the page cannot serve is sent alone.

        The page omits missing and forbidden accounts. The request has no `min_index`, so that one
        read never makes the others wait for a block.
        """
        names = [read.subjects[0] for read in reads]
        consistency = reads[0].parameters["consistency"]
        query = {"names": msgspec.json.encode(names).decode(), "consistency": consistency}
        request = Request("GET", ACCOUNTS, None, query, is_timed=True, subjects=[*names, None])
        page = decode_body(await self._session.transport.exchange(request, call), AccountPage)
        left = page.accounts[::-1]
        found = [left.pop() if left and left[-1].account == name else None for name in names]
        return [
            account if int(read.parameters.get("min_index", 0)) <= page.read_index else None
            for read, account in zip(reads, found, strict=True)
        ]


def split_names(names: Iterable[str]) -> list[list[str]]:
    """Split distinct names into the fewest lists that fit into `names`. Raises UsageError.

    A name that does not fit alone is dropped, because no account has such a long name.
    """
    distinct = list(dict.fromkeys(names))
    with suppress(UnicodeEncodeError):
        if distinct and len(quote(msgspec.json.encode(distinct).decode())) <= MAX_NAMES_BYTES:
            return [distinct]
    parts: list[list[str]] = []
    free_bytes = 0
    for name in distinct:
        try:
            size_bytes = len(quote(msgspec.json.encode(name).decode() + ","))
        except UnicodeEncodeError as error:
            raise UsageError(f"{name!r} cannot be encoded as UTF-8") from error
        if size_bytes > MAX_NAMES_BYTES:
            continue
        if size_bytes > free_bytes:
            parts.append([])
            free_bytes = MAX_NAMES_BYTES
        parts[-1].append(name)
        free_bytes -= size_bytes
    return parts
