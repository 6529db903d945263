"""The handler of the account tree. Its cursor is the block's index and the name to start after."""

import re
from typing import Final

from msgspec.structs import replace

from bitnexus.node.api.handlers.account_reads import (
    AT_INDEX,
    LIMIT,
    PAGE_SHARE,
    match_cursor,
    pass_barrier,
)
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.handlers.history_query import parse_time_range, read_moment
from bitnexus.node.api.handlers.reads import (
    AFTER,
    READ_PARAMETERS,
    check_names,
    names_in_scope,
    slot,
)
from bitnexus.node.api.messages.problems import ProblemKind, fault_error
from bitnexus.node.api.messages.query import ChoiceParam, Query, TextParam
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.books.account_tree import TreeQuery
from bitnexus.node.books.group_sums import Period
from bitnexus.node.books.statements import moment_before
from bitnexus.node.protocol.account_types import encode_exact
from bitnexus.storage.dates.index import LAST_DAY

PARAMETERS: Final = (
    TextParam("prefix", "The group to list, with its final `:`. In a flat list, any prefix"),
    ChoiceParam("layout", ("tree", "flat"), "`flat` lists every account, without groups"),
    TextParam("from", "The first booking date of the period"),
    TextParam("to", "The last booking date of the period"),
    AT_INDEX,
    LIMIT,
    AFTER,
    *READ_PARAMETERS,
)
_CURSOR: Final = re.compile(r"([0-9]{1,12})\.((?:[0-9a-f]{2}){0,260})")


async def read_account_tree(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a page of one level of the tree, at the block of the first page."""
    query, cursor = request.query, match_cursor(request, _CURSOR)
    check_names(request, "prefix")
    is_flat = query.choice("layout") == "flat"
    if not (is_flat or (query.text("prefix") or ":").endswith(":")):
        detail = "must end with `:`, such as `customers:`, unless `layout` is `flat`"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.prefix", detail)
    after = bytes.fromhex(cursor[2] if cursor else "").decode(errors="ignore")
    period, timeout_ms = _period(query), query.integer("timeout_ms")
    pinned = int(cursor[1]) if cursor else query.optional_integer("at_index")
    index = await pass_barrier(api, request, pinned)
    books, scope = api.node.books, request.client.users

    async def find(start: str, last: str, limit: int) -> list[str]:
        return await names_in_scope(api, request, books.names, start, last, limit)

    prefix = await query.choose("prefix", lambda text: find(text, "", 1)) or ""
    wanted = TreeQuery(prefix, after, query.integer("limit"), is_flat, scope, period, index)
    async with slot(api.scans if period else api.pages, request, timeout_ms):
        page = await api.tree.page(books, wanted, find, within_s=timeout_ms / 1000 * PAGE_SHARE)
    following = None if page.next is None else f"{index}.{page.next.encode().hex()}"
    return Reply(200, encode_exact(replace(page, next=following)))


def _period(query: Query) -> Period | None:
    first, last = (read_moment(query, one, needs_day=True) for one in ("from", "to"))
    parse_time_range(query)  # rejects a range that ends before it starts
    if first is None and last is None:
        return None
    before = moment_before(first)
    return Period((before and before.day) or "", (last and last.day) or LAST_DAY)
