"""Handlers that prove decisions, balances and statements.

A proof discloses only the results of the requested account, which must be in the token's scope. All
pages of a statement are made for one chain size, so the node keeps no state between pages.
"""

import re
import time
from typing import Final

from msgspec.structs import replace

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.node.api.access.authorization import reject_scoped
from bitnexus.node.api.handlers.account_reads import (
    BY,
    is_by_date,
    match_cursor,
    no_account_error,
    own_account,
    own_readings,
)
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.handlers.history_query import (
    FROM,
    TO,
    encode_cursor,
    parse_time_range,
    read_cursor,
    read_moment,
)
from bitnexus.node.api.handlers.reads import (
    AFTER,
    PROOF_PARAMETERS,
    barrier,
    find_provable,
    proof_reply,
    read_size,
    slot,
)
from bitnexus.node.api.handlers.witnessed import choose_head
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.messages.query import ChoiceParam, IntParam, Query, TextParam
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.books.period_reads import dated_period, read_period
from bitnexus.node.proofs.disclosure import owner_of
from bitnexus.node.proofs.make import StatementQuery, WithheldDateError
from bitnexus.node.proofs.period_note import Cursor
from bitnexus.node.proofs.shapes import CURSOR_PATTERN, MAX_PAGE_ENTRIES, StatementPage, period_of
from bitnexus.node.protocol.input.times import Moment
from bitnexus.node.runtime.node import Node
from bitnexus.storage.index.recent import Place

_SHORT_CURSOR: Final = re.compile(CURSOR_PATTERN)
DECISION_PARAMETERS: Final = (
    TextParam(
        "account",
        "The account whose resulting state to disclose. By default, the proof discloses no balance",
    ),
    ChoiceParam(
        "author",
        ("false", "true"),
        "`true` also discloses the name of the token that sent the request, if the chain has it."
        " Needs a token without a scope",
    ),
    *PROOF_PARAMETERS,
)
STATEMENT_PARAMETERS: Final = (
    FROM,
    TO,
    BY,
    ChoiceParam(
        "short",
        ("true", "false"),
        "By booking date, `true` returns only the period's entries. Members attest the balances,"
        " and that no entry is missing. `false` discloses the account's whole history. The default"
        " is `true`",
        has_default=False,
    ),
    ChoiceParam(
        "balance_only",
        ("false", "true"),
        "`true` proves only the balance at `to`, or else now. Without `by` and `short`, the proof"
        " is by recording time. A day is then refused if its amounts by booking date differ",
    ),
    IntParam("limit", 1, MAX_PAGE_ENTRIES, MAX_PAGE_ENTRIES, "The maximum number of entries"),
    AFTER,
    *PROOF_PARAMETERS,
)


async def read_decision_proof(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the proof of a decision, which may be a decline."""
    allowed, scope = own_readings(request), request.client.users
    if with_author := request.query.choice("author") == "true":
        reject_scoped(request.client, "it cannot read authors. Request the proof without `author`")
    receipt, is_decision, head = await find_provable(api, request)
    if not is_decision:
        detail = "the transaction is a record without a condition. Its proof is at /proofs/{id}"
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, detail))
    async with slot(api.pages, request, request.query.integer("timeout_ms")):
        account = await _disclosed_account(api.node, receipt.id, allowed) if allowed else None
        proof = await api.node.proving.decision(
            receipt, head.size, account, scope=scope, with_author=with_author
        )
    return await proof_reply(api, request, proof, head)


async def _disclosed_account(node: Node, operation_id: bytes, allowed: list[str]) -> str:
    decision = decode_decision((await node.lookup(operation_id)).decision or b"")
    owners = [name for name in map(owner_of, decision.results) if name is not None]
    named = [*owners, *(posting.account for posting in decision.postings)]
    named += await node.books.transfers.parties(decision)
    if (account := next((name for name in allowed if name in named), None)) is None:
        detail = f"{allowed[0]!r:.300} is not an account of this operation"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.account", detail)
    return account


async def read_statement_proof(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a page of a statement proof, or with a balance proof."""
    began_s, name, query = time.monotonic(), own_account(request), request.query
    from_us, to_us = period_of(*parse_time_range(query))
    balance_only = query.choice("balance_only") == "true"
    if balance_only and from_us is not None:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.from", "a balance has only `to`")
    after = query.text("after")
    if after is not None and query.optional_integer("size") is None:
        detail = "is required with `after`. Pass the `size` of the first page"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.size", detail)
    is_default_balance = balance_only and not any(map(query.optional_choice, ("by", "short")))
    days = None if is_default_balance else _days(query)
    is_short = days is not None and query.optional_choice("short") != "false"
    await barrier(api.node, request)
    size = await read_size(api, request, "size", began_s=began_s)
    head = await choose_head(api, request, size, least_size=size, began_s=began_s)
    wanted = StatementQuery(name, head.size, request.client.users, from_us, to_us, balance_only)
    timeout_ms = query.integer("timeout_ms")
    if is_default_balance and (at := read_moment(query, "to")) and at.day:
        async with slot(api.scans, request, timeout_ms):
            await _require_one_balance(api.node.books, name, head.size - 1, at)
    if days is not None:
        # This can wait for the date index or scan the account, so it must not hold a page's slot.
        scan_slot = slot(api.scans, request, timeout_ms)
        dates = await dated_period(api.node.books, wanted, *days, scan_slot)
        wanted = wanted._replace(from_us=None, to_us=None, dates=dates)
    async with slot(api.scans if is_short else api.pages, request, timeout_ms):
        page = await (_short_page if is_short else _consecutive_page)(api.node, request, wanted)
    if page is None:
        raise no_account_error(name, head.size - 1)
    return await proof_reply(api, request, page, head)


async def _require_one_balance(books: AccountReader, name: str, index: int, at: Moment) -> None:
    """Refuse a day whose amounts depend on `by`, because other reads select it by booking date."""
    if (booked := await books.account(name, index=index, day=at.day)) is None:
        return
    last_index, _ = await books.pin(index, at, by_date=False)
    recorded = await books.account(name, index=last_index)
    balance, held = (recorded.balance, recorded.held) if recorded else (0, 0)
    if (balance, held) != (booked.balance, booked.held):
        form = f".{booked.decimals}f"
        detail = (
            f"is required, because the amounts at the end of {at.day} differ. The recorded balance"
            f" is {balance:{form}} with {held:{form}} held, and the balance by booking date is"
            f" {booked.balance:f} with {booked.held:f} held. Pass `time` for a proof of funds, or"
            " `date`"
        )
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.by", detail)


def _days(query: Query) -> tuple[str | None, str | None] | None:
    """Return the booking dates of a period, or None if it is selected by recording time."""
    after = query.text("after")
    if after and query.optional_choice("by") is None and query.optional_choice("short") != "false":
        by_date = _SHORT_CURSOR.fullmatch(after) is not None  # a cursor keeps its selection
    else:
        by_date = is_by_date(query, "from", "to")
    if not by_date:
        return None
    first, last = (read_moment(query, name, needs_day=True) for name in ("from", "to"))
    return first and first.day, last and last.day


async def _short_page(
    node: Node, request: ApiRequest, wanted: StatementQuery
) -> StatementPage | None:
    found = match_cursor(request, _SHORT_CURSOR)
    after = None if found is None else Cursor.parse(found[0])
    period = await read_period(node.books, wanted, after, request.query.integer("limit"))
    return None if period is None else await node.proving.short_statement(wanted, period)


async def _consecutive_page(
    node: Node, request: ApiRequest, wanted: StatementQuery
) -> StatementPage | None:
    """Return a page of consecutive versions, or None if the account does not exist."""
    query = request.query
    after, limit = read_cursor(query.text("after"), wanted.account), query.integer("limit")
    if wanted.balance_only and wanted.dates is None:
        limit = min(limit, 2)  # the last entry and the next
    places = await _places(node, wanted, after, limit + 1)
    if not places and after is not None:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.after", "is beyond `size`")
    if not places:
        return None
    try:
        page, last = await node.proving.statement(
            wanted, places[:limit], has_more=len(places) > limit
        )
    except WithheldDateError as error:
        raise fault_error(ProblemKind.FORBIDDEN, "query.by", str(error)) from None
    return replace(page, next=last and encode_cursor(last, wanted.account))


async def _places(
    node: Node, wanted: StatementQuery, after: Place | None, count: int
) -> list[Place]:
    """Return at least `count` places, if that many exist, from the opening entry or the cursor."""
    places: list[Place] = []
    if after is None:
        after = Place(min(await node.first_block_at(wanted.start_us), wanted.size), 0)
        places = node.books.places(wanted.account, after=after, limit=1, newest_first=True)
        after = places[0] if places else Place(0, 0)
    places += node.books.places(wanted.account, after=after, limit=count, newest_first=False)
    return [place for place in places if place.index < wanted.size]
