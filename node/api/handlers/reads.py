"""Handlers that read the ledger: histories, totals, users, receipts, blocks, proofs, the cluster.

Reads are linearizable unless the request sets `consistency=local`: the leader confirms an index,
and the node waits until it has applied that index. The node always waits for `min_index`.

The size of a proof or signed head is the number of blocks that it covers. If the requested size is
not applied yet, the node waits, because the client may have learned the size from another node.
"""

import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import (
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    Block,
    decode_transaction,
)
from bitnexus.consensus.membership.members import CLUSTER_USER_ID
from bitnexus.node.api.access.authorization import own_status, reject_scoped
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest, ReadBatching
from bitnexus.node.api.handlers.history_query import (
    FROM,
    TO,
    HistoryQuery,
    encode_cursor,
    parse_history_query,
)
from bitnexus.node.api.handlers.pipeline import DEFAULT_TIMEOUT_MS, TIMEOUT
from bitnexus.node.api.handlers.witnessed import WITNESS_PARAMETERS, choose_head
from bitnexus.node.api.messages.problems import (
    ProblemError,
    ProblemKind,
    back_off_s,
    fault_error,
    make_problem,
)
from bitnexus.node.api.messages.query import ChoiceParam, IntParam, Parameter, Query, TextParam
from bitnexus.node.api.messages.reply import Reply, json_reply
from bitnexus.node.api.messages.serializers import (
    BlockItem,
    block_item,
    block_summary,
    cluster_shape,
    history_item,
    lookup_shape,
    members_shape,
    verifiable_block,
)
from bitnexus.node.books.account_views import raise_decline, signers_of
from bitnexus.node.books.read_budget import RETURNED_BYTES, ReadBudget, charge
from bitnexus.node.keys.access import Users
from bitnexus.node.proofs.shapes import AnyProof
from bitnexus.node.proofs.witness.submitter import WitnessedHead
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.node.protocol.input.references import id_of_reference, is_uuid8
from bitnexus.node.protocol.input.user_names import spelling_fault
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import HistoryRow, NodeReceipt, Selection
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.shapes import BlockPage, HistoryPage, TotalsPage, User, UserPage
from bitnexus.node.protocol.totals import Totals
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.limits.fair_scheduling import FairSemaphore, NoSlotError, Slot
from bitnexus.storage.errors import BlockNotFoundError
from bitnexus.storage.index.recent import Place

MAX_PAGE_ROWS: Final = 1000
MAX_BLOCK_PAGE: Final = 100

PIECE_ROWS: Final = 100
"""The number of rows to look up or encode per event-loop iteration (about a millisecond)."""
MAX_PIECES: Final = 50
"""The limit on index look-ups per page. With a `kind` filter, they scan 200,000 transactions."""
_SLICE_BYTES: Final = MAX_TRANSACTION_BYTES
"""The number of transaction bytes to encode per event-loop iteration (up to about 6 ms)."""
_OK: Final = 200
_MAX_INDEX_DIGITS: Final = 19
_HASH: Final = re.compile("[0-9a-fA-F]{64}")

_CONSISTENCY: Final = ChoiceParam(
    "consistency",
    ("linearizable", "local"),
    "`linearizable` includes every write acknowledged before the request. `local` reads this node's"
    " applied state, which may be stale",
)
_MIN_INDEX: Final = IntParam(
    "min_index",
    0,
    (1 << 63) - 1,
    None,
    "Wait until this block is applied. Pass the index of a receipt or a `read_index` to get"
    " read-your-writes and monotonic reads across nodes with consistency=local",
)
AFTER: Final = TextParam("after", "The `next` cursor of the previous page")
KIND: Final = TextParam("kind", "Only transactions of exactly this kind")
READ_PARAMETERS: Final[tuple[Parameter, ...]] = (_CONSISTENCY, _MIN_INDEX, TIMEOUT)
KEY_PARAMETERS: Final[tuple[Parameter, ...]] = (
    TextParam(
        "key",
        "The idempotency key, without quotes, percent-encoded",
        is_required=True,
    ),
    *READ_PARAMETERS,
)
HISTORY_PARAMETERS: Final[tuple[Parameter, ...]] = (
    IntParam("limit", 1, MAX_PAGE_ROWS, 100, "The maximum number of transactions"),
    AFTER,
    ChoiceParam("order", ("desc", "asc"), "`desc` returns the newest first"),
    FROM,
    TO,
    KIND,
    *READ_PARAMETERS,
)
BLOCKS_PARAMETERS: Final[tuple[Parameter, ...]] = (
    IntParam(
        "first", 0, (1 << 63) - 1, None, "The first block index. Defaults to the latest blocks"
    ),
    IntParam("limit", 1, MAX_BLOCK_PAGE, 20, "The maximum number of blocks"),
)
MAX_PAGE_USERS: Final = 1000
USERS_PARAMETERS: Final[tuple[Parameter, ...]] = (
    TextParam("prefix", "Only users whose id starts with this prefix (case-sensitive)"),
    AFTER,
    IntParam("limit", 1, MAX_PAGE_USERS, 100, "The maximum number of users"),
    *READ_PARAMETERS,
)
MAX_ADDED: Final = 50_000
"""The limit on transactions summed per response. Summing this many takes about two seconds."""
MAX_ADDED_BYTES: Final = 64 << 20
MAX_SUMS: Final = 1_000
"""The limit on combinations of kind and currency per response. The last step may exceed it."""
_PAYLOAD_DECODER: Final = msgspec.msgpack.Decoder()
TOTALS_PARAMETERS: Final[tuple[Parameter, ...]] = (
    FROM,
    TO,
    KIND,
    IntParam(
        "limit",
        1,
        MAX_ADDED,
        None,
        "The maximum number of transactions to sum. If there are more, follow `next`."
        f" Without `limit`, a range of more than {MAX_ADDED:,} transactions, {MAX_SUMS:,} sums or"
        f" {MAX_ADDED_BYTES >> 20} MiB is rejected",
    ),
    AFTER,
    *READ_PARAMETERS,
)
HEAD_TYPE: Final = "text/plain; charset=utf-8"
_MAX_SIZE: Final = (1 << 63) - 1
_HOW: Final = "Defaults to all applied blocks. The node waits if it has applied fewer"
_SIZE: Final = IntParam(
    "size",
    1,
    _MAX_SIZE,
    None,
    f"The number of blocks to cover. {_HOW}. A node that was not yet a member at this size responds"
    " to a request for a proof with 503, because the proof could not show that its key belongs to a"
    " member. Send the request to a member that joined earlier, or omit `size` and link your saved"
    " head to the proof's head with `/consistency`",
)
_QUORUM: Final = ChoiceParam(
    "quorum",
    ("node", "majority"),
    "`majority` adds the signature of every voter that responds. If too few voters sign, the"
    " response is 503 `no-majority`, and `detail` names the missing voters",
)
HEAD_PARAMETERS: Final[tuple[Parameter, ...]] = (_SIZE, _QUORUM, *WITNESS_PARAMETERS, TIMEOUT)
PROOF_PARAMETERS: Final[tuple[Parameter, ...]] = (
    _SIZE,
    _QUORUM,
    *WITNESS_PARAMETERS,
    *READ_PARAMETERS,
)
CONSISTENCY_PARAMETERS: Final[tuple[Parameter, ...]] = (
    IntParam("from", 1, _MAX_SIZE, None, "The older chain size, in blocks", is_required=True),
    IntParam("to", 1, _MAX_SIZE, None, f"The newer chain size, in blocks. {_HOW}"),
    TIMEOUT,
)
CLUSTER_HISTORY_PARAMETERS: Final[tuple[Parameter, ...]] = (
    TextParam("member", "The public key of a current or former member, in hex"),
    TextParam("signature", "That member's signature of the request text, in hex"),
)


async def read_history(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a page of a user's transactions."""
    query = request.query
    history = parse_history_query(request, newest_first=query.choice("order") == "desc")
    timeout_ms = query.integer("timeout_ms")
    async with slot(api.barriers, request, timeout_ms):
        read_index = await barrier(api.node, request)
    limit = query.integer("limit")
    async with slot(api.pages, request, timeout_ms):
        wanted = await _selection(api, request, history)
        items, last = await _history_page(api, request, wanted, limit)
        notice = UNSET if items else await _explain_empty(api.node, request, read_index)
        cursor = None if last is None else encode_cursor(last, wanted.user_id)
        page = HistoryPage(transactions=items, next=cursor, read_index=read_index, notice=notice)
        return json_reply(_OK, page)


async def _explain_empty(node: Node, request: ApiRequest, read_index: int) -> str | UnsetType:
    """Return a notice if an account has the user's name. Raises ProblemError for a malformed name.

    A token's scope covers users and accounts alike, so the client may read that account.
    """
    name = request.path["user_id"]
    await refuse_other_spelling(node, name)
    if request.query.text("after") or await node.books.decisions.state(name, read_index) is None:
        return UNSET
    return (
        "This route covers only plain records. For the transfers of the account with this name, "
        f"use GET /api/v1/ledger/accounts/{quote(name, safe=':')}/entries"
    )


async def _selection(api: ApiContext, request: ApiRequest, history: HistoryQuery) -> Selection:
    """Return the positions that a query selects, with the reading of `kind` that the user has."""

    async def has_kind(kind: str) -> bool:
        wanted = Selection(history.user_id, newest_first=True, kind=kind)
        rows, _ = await _history_page(api, request, wanted, 1)
        return bool(rows)

    kind = await request.query.choose("kind", has_kind)
    return await replace(history, kind=kind).selection(api.node)


async def read_receipt(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the status of a transaction, and its receipt if it is committed.

    Raises DeclinedError for a decline. The `record` right alone does not disclose a balance.
    """
    node, client, identifier = api.node, request.client, read_id(request.path)
    await barrier(node, request)
    async with api.lookups.take(request.source):
        status = await own_status(client, node, await node.lookup(identifier))
    sees_balances = bool(client.may - {Right.RECORD, Right.ADMINISTER, Right.LOCK, Right.FORCE})
    raise_decline(status, client.users if sees_balances else (), node.account_at_hand)
    return json_reply(_OK, lookup_shape(status))


def _is_unscoped_and_valid(request: ApiRequest) -> bool:
    with suppress(ProblemError):
        return request.client.users is None and bool(read_id(request.path))
    return False


def _receipts_at_hand(node: Node, requests: Sequence[ApiRequest]) -> list[Reply | None]:
    return [
        None if status is None or status.decision else json_reply(_OK, lookup_shape(status))
        for status in node.receipts_at_hand([read_id(request.path) for request in requests])
    ]


RECEIPT_BATCHING: Final = ReadBatching(_is_unscoped_and_valid, _receipts_at_hand)


async def read_transaction_by_id(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the committed transaction that has the id in the path."""
    identifier = read_id(request.path)
    await barrier(api.node, request)
    async with api.lookups.take(request.source):
        return await _transaction_reply(api, request, identifier, request.client.users)


async def read_transaction_by_key(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the transaction that the user in the path recorded under an idempotency key."""
    user_id, key = request.path["user_id"], request.query.text("key")
    if not key:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.key", "is required")

    async def is_recorded(key: str) -> bool:
        return (await api.node.lookup(id_of_reference(user_id, key))).receipt is not None

    await barrier(api.node, request)
    key = await request.query.choose("key", is_recorded) or key
    async with api.lookups.take(request.source):
        return await _transaction_reply(api, request, id_of_reference(user_id, key), {user_id})


async def _transaction_reply(
    api: ApiContext, request: ApiRequest, identifier: bytes, users: Users | set[str] | None
) -> Reply:
    """Respond with a transaction if it belongs to one of `users`, or else with 404."""
    status = await api.node.lookup(identifier)
    receipt, raw = status.receipt, None
    signers: tuple[str, ...] = ()
    decision = None if status.decision is None else decode_decision(status.decision)
    if decision is not None:
        raw, signers = decision.record, tuple(signers_of(decision))
    elif receipt is not None:
        raw = (await api.node.block(receipt.index)).transactions[receipt.position]
    if receipt and raw and (users is None or decode_transaction(raw).user_id in users):
        place = Place(receipt.index, receipt.position)
        author = None if decision is None else decision.author
        row = HistoryRow(place, raw, receipt.timestamp_us, signers, author)
        return json_reply(_OK, history_item(row, with_author=request.client.users is None))
    text = uuid_text(identifier)
    where = "" if request.client.users is None else " in the token's scope"
    detail = f"no committed transaction{where} was found for the id {text}"
    if decision is not None and await api.node.books.transfers.is_visible(decision, users):
        what, route = "an opening or a change of an account", f"receipts/{text}"
        if decision.status is not None:
            what, route = (
                "a transfer",
                f"transfers/{text}, `bitnexus transfer ID` or `get_transfer`",
            )
        elif decision.reason is not None:
            what = "a declined request"
        detail = f"{text} is {what}, not a plain record. Read it with /api/v1/ledger/{route}"
    elif "id" in request.path:
        detail = _with_key_advice(detail, identifier)
    raise ProblemError(make_problem(ProblemKind.NOT_FOUND, detail, transaction_id=text))


def _with_key_advice(detail: str, unknown_id: bytes) -> str:
    """Add advice to an error if the id was derived from text, which may be a record's key."""
    if not is_uuid8(unknown_id):
        return detail
    return (
        f"{detail}. To find a plain record by its key, use `bitnexus transaction --user USER"
        " --key KEY` or /api/v1/ledger/transactions-by-key/USER?key=KEY"
    )


async def read_block(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with one block and its transactions."""
    async with slot(api.pages, request):
        block = await _find_block(api.node, request.path["index"])
        return json_reply(_OK, verifiable_block(block, await _block_items(api, request, block)))


async def _block_items(api: ApiContext, request: ApiRequest, block: Block) -> list[BlockItem]:
    """Encode a block's transactions, yielding to the event loop if there are many."""
    raws, items, left_bytes = block.transactions, [], 0
    is_large = len(raws) > PIECE_ROWS or sum(map(len, raws)) > _SLICE_BYTES
    for position, raw in enumerate(raws):
        if is_large and (left_bytes < len(raw) or position % PIECE_ROWS == 0):
            await api.fair.take(request.source)
            left_bytes = _SLICE_BYTES
        left_bytes -= len(raw)
        items.append(block_item(block, position).as_json())
    return items


async def _find_block(node: Node, text: str) -> Block:
    """Return the block for an index, a hash or "latest". Raises ProblemError or a node error."""
    if text == "latest":
        return await node.block(node.applied_index)
    if text.isascii() and text.isdigit() and len(text) <= _MAX_INDEX_DIGITS:
        return await node.block(int(text))
    if _HASH.fullmatch(text) is None:
        detail = "must be a block index, a block hash in hex, or `latest`"
        raise fault_error(ProblemKind.INVALID_REQUEST, "path.index", detail)
    block = await node.find_block(bytes.fromhex(text))
    if block is None:
        detail = "this node has not applied a block with this hash"
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, detail))
    return block


async def read_blocks(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with consecutive blocks in ascending order, without their transactions."""
    limit = request.query.integer("limit")
    first = request.query.optional_integer("first")
    if first is not None and first > api.node.applied_index:
        with suppress(BlockNotFoundError):
            await api.node.block(first)  # waits if the node is about to apply that block
    last_index = api.node.applied_index
    if first is None:
        first = max(0, last_index - limit + 1)
    indexes = range(first, min(first + limit - 1, last_index) + 1)
    async with slot(api.pages, request):
        blocks = [block_summary(await api.node.block(index)) for index in indexes]
        return json_reply(_OK, BlockPage(blocks=blocks, last_index=last_index))


def read_cluster(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with this node's view of the cluster status."""
    is_administrator = Right.ADMINISTER in request.client.rights
    return json_reply(_OK, cluster_shape(api.node.status(), with_settings=is_administrator))


def read_members(api: ApiContext, _request: ApiRequest) -> Reply:
    """Respond with this node's view of the members."""
    return json_reply(_OK, members_shape(api.node.status()))


def read_cluster_history(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the incarnations, and with the evidence of a recovery if a member signed."""
    member, signature = (_from_hex(request, one.name) for one in CLUSTER_HISTORY_PARAMETERS)
    return json_reply(_OK, api.node.cluster_history(member, signature))


def _from_hex(request: ApiRequest, name: str) -> bytes:
    try:
        return bytes.fromhex(request.query.text(name) or "")
    except ValueError:
        raise fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", "must be hex") from None


async def barrier(node: Node, request: ApiRequest) -> int:
    """Run `wait_readable` for one request."""
    request.trace.enter("leader")
    index = await wait_readable(node, request.query)
    request.trace.enter("work")
    return index


async def wait_readable(node: Node, query: Query) -> int:
    """Wait until this node satisfies `consistency` and `min_index`. Return the read index.

    Raises NoLeaderError or BehindError on timeout.
    """
    timeout_s = query.integer("timeout_ms") / 1000
    began_s = time.monotonic()
    index = node.applied_index
    if query.choice("consistency") == "linearizable":
        index = await node.read_barrier(timeout_s=timeout_s)
    wanted = query.optional_integer("min_index")
    if wanted is None or wanted <= index:
        return index
    left_s = max(0.0, began_s + timeout_s - time.monotonic())
    return await node.wait_applied(wanted, timeout_s=left_s)


def read_id(path: Mapping[str, str]) -> bytes:
    """Parse the UUID or the text id in a request path. Raises ProblemError."""
    try:
        return id_to_bytes(path["id"])
    except ValueError as error:
        raise fault_error(ProblemKind.INVALID_REQUEST, "path.id", str(error)) from None


async def refuse_other_spelling(node: Node, user_id: str) -> None:
    """Raise ProblemError if a user id is malformed, unless that user already has transactions."""
    fault = spelling_fault(user_id)
    if fault is None:
        return
    if not (await node.select(Selection(user_id, newest_first=True), limit=1)).rows:
        raise fault_error(ProblemKind.INVALID_REQUEST, "path.user_id", fault)


def slot(slots: FairSemaphore, request: ApiRequest, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> Slot:
    """Hold one of `slots` while building a large response. Raises ProblemError on timeout."""
    return _RequestSlot(slots, request, timeout_ms)


class _RequestSlot(Slot):
    """A slot that records its wait in the request's trace, and reports a timeout as a problem."""

    def __init__(self, slots: FairSemaphore, request: ApiRequest, timeout_ms: int) -> None:
        super().__init__(slots, request.source, timeout_ms / 1000)
        self._trace = request.trace

    async def __aenter__(self) -> None:
        self._trace.enter("queue")
        try:
            await super().__aenter__()
        except NoSlotError as error:
            detail = f"too many concurrent large reads: {error}; retry, or try another node"
            problem = make_problem(ProblemKind.UNAVAILABLE, detail, retry_after_s=back_off_s())
            raise ProblemError(problem) from None
        self._trace.enter("work")


async def _history_page(
    api: ApiContext, request: ApiRequest, wanted: Selection, limit: int
) -> tuple[list[Any], Place | None]:
    """Return up to `limit` encoded rows, and the position to resume at, or None at the end."""
    items: list[Any] = []
    budget, last = ReadBudget(RETURNED_BYTES), None
    for _ in range(MAX_PIECES):
        # An extra row shows whether another page follows.
        part = await api.node.select(wanted, limit=min(PIECE_ROWS, limit + 1 - len(items)))
        for row in part.rows:
            if len(items) == limit or budget.is_spent:
                return items, last
            await charge(len(row.transaction))
            items.append(budget.encode(history_item(row, with_author=request.client.users is None)))
            last = row.place
        if part.after is None:
            return items, None
        wanted = replace(wanted, after=part.after)
        await api.fair.take(request.source)
    return items, wanted.after


class _UserRange(NamedTuple):
    """A user id prefix to search for, or an exact id if `is_exact` is true."""

    text: str
    is_exact: bool


async def read_users(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a page of users. For a scoped token, search only within its scope."""
    query = request.query
    check_names(request, "prefix", "after")
    timeout_ms, limit = query.integer("timeout_ms"), query.integer("limit")
    async with slot(api.barriers, request, timeout_ms):
        read_index = await barrier(api.node, request)
    async with slot(api.pages, request, timeout_ms):
        afters = query.readings("after")
        names = await find_names(api, request, api.node.users, afters, limit + 2)
    names = [name for name in names if name != CLUSTER_USER_ID]
    users = [User(user_id=name) for name in names[:limit]]
    following = names[limit - 1] if len(names) > limit else None
    return json_reply(_OK, UserPage(users=users, next=following, read_index=read_index))


def check_names(request: ApiRequest, *parameters: str) -> None:
    """Raise ProblemError unless each of the parameters can be a name or a prefix."""
    for parameter in parameters:
        text = request.query.text(parameter) or ""
        if "\0" in text or len(text.encode()) > MAX_USER_ID_BYTES:
            detail = f"must have at most {MAX_USER_ID_BYTES} bytes, and no NUL character"
            raise fault_error(ProblemKind.INVALID_REQUEST, f"query.{parameter}", detail)


def _user_ranges(users: Users | None, prefix: str) -> list[_UserRange]:
    """Intersect `prefix` with a token's scope. Return sorted ranges that do not overlap."""
    if users is None or prefix.startswith(users.prefixes):
        return [_UserRange(prefix, is_exact=False)]
    longer = {one for one in users.prefixes if one.startswith(prefix)}
    apart = [
        one for one in longer if not any(one != other and one.startswith(other) for other in longer)
    ]
    ids = [one for one in users.ids if one.startswith(prefix) and not one.startswith((*apart,))]
    return sorted(
        [
            *(_UserRange(one, is_exact=False) for one in apart),
            *(_UserRange(one, is_exact=True) for one in ids),
        ]
    )


async def find_names(
    api: ApiContext,
    request: ApiRequest,
    names: Callable[..., list[str]],
    afters: Sequence[str],
    limit: int,
    narrow: Callable[[str], str] = str,
) -> list[str]:
    """Return up to `limit` users or accounts that are in the token's scope and match `prefix`.

    `afters` are the readings of the name to continue after. A cursor is the name of an earlier
    page, so the reading that exists is the right one. `narrow` may lengthen the prefix.
    """

    async def first_with(prefix: str) -> list[str]:
        return await names_in_scope(api, request, names, prefix, "", 1)

    prefix = await request.query.choose("prefix", first_with) or ""
    after, *others = afters or ("",)
    if others and await first_with(after) != [after] and await first_with(others[0]) == others:
        after = others[0]
    return await names_in_scope(api, request, names, narrow(prefix), after, limit)


async def names_in_scope(
    api: ApiContext,
    request: ApiRequest,
    names: Callable[..., list[str]],
    prefix: str,
    after: str,
    limit: int,
) -> list[str]:
    """Return up to `limit` users or accounts in the token's scope, in steps that call `names`."""
    found: list[str] = []
    for wanted in _user_ranges(request.client.users, prefix):
        last = after
        while len(found) < limit:
            await api.fair.take(request.source)
            count = 1 if wanted.is_exact else min(PIECE_ROWS, limit - len(found))
            part = names(wanted.text, after=last, limit=count)
            found += [name for name in part if not wanted.is_exact or name == wanted.text]
            if wanted.is_exact or len(part) < count:
                break
            last = part[-1]
    return found


async def read_totals(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a user's totals by kind and currency, up to and including `read_index`."""
    history = parse_history_query(request, newest_first=False)
    query, user_id = request.query, history.user_id
    timeout_ms, limit = query.integer("timeout_ms"), query.optional_integer("limit")
    async with slot(api.barriers, request, timeout_ms):
        read_index = await barrier(api.node, request)
    async with slot(api.pages, request, timeout_ms):
        wanted = await _selection(api, request, history)
        end = Place(read_index + 1, 0)
        wanted = replace(wanted, until=min(wanted.until or end, end))
        totals, following = await _add_up(api, request, wanted, limit or MAX_ADDED)
        has_records = totals or totals.without_amount
        notice = UNSET if has_records else await _explain_empty(api.node, request, read_index)
    if following is not None and limit is None:
        advice = "Narrow `from` and `to`, or set `limit` and follow `next`."
        detail = f"{_describe_exceeded_limit(totals)} {advice}"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.limit", detail)
    page = TotalsPage(
        user_id=user_id,
        totals=totals.listed(),
        without_amount=totals.without_amount,
        next=None if following is None else encode_cursor(following, user_id),
        read_index=read_index,
        notice=notice,
    )
    return json_reply(_OK, page)


def _describe_exceeded_limit(totals: Totals) -> str:
    """Return a sentence that names the limit at which `_add_up` stopped."""
    if len(totals) > MAX_SUMS:
        return f"The range has more than {MAX_SUMS:,} combinations of kind and currency."
    count = totals.without_amount + sum(total.transactions for total in totals.listed())
    if count < MAX_ADDED:
        return f"The search reached its scan limit after {count:,} matching transactions."
    return f"The range has more than {MAX_ADDED:,} transactions."


async def _add_up(
    api: ApiContext, request: ApiRequest, wanted: Selection, limit: int
) -> tuple[Totals, Place | None]:
    """Sum up to `limit` transactions. Also return the position to resume at, or None if done."""
    totals = Totals()
    left, budget = limit, ReadBudget(MAX_ADDED_BYTES)
    for _ in range(MAX_ADDED // PIECE_ROWS):
        await api.fair.take(request.source)
        part = await api.node.select(wanted, limit=min(PIECE_ROWS, left))
        for row in part.rows:
            await charge(len(row.transaction))
            transaction = decode_transaction(row.transaction)
            totals.add(transaction.kind, _PAYLOAD_DECODER.decode(transaction.payload))
        if part.after is None:
            return totals, None
        wanted = replace(wanted, after=part.after)
        left -= len(part.rows)
        if not left or len(totals) > MAX_SUMS or budget.is_spent:
            break
    rest = await api.node.select(wanted, limit=1)
    return totals, wanted.after if rest.rows or rest.after is not None else None


async def read_head(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a signed head for the requested number of blocks."""
    began_s = time.monotonic()
    size = await read_size(api, request, "size", began_s=began_s)
    head = await choose_head(api, request, size, least_size=size, began_s=began_s)
    if (timeout_s := _cosigning_timeout(request)) is None:
        note = await api.node.proving.head(head.size)
    else:
        note = await api.node.cosigning.note(head.size, timeout_s=timeout_s)
    return Reply(_OK, head.added_to(note).encode(), HEAD_TYPE.encode("ascii"))


async def read_proof(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the inclusion proof of a committed record without a condition."""
    receipt, is_decision, head = await find_provable(api, request)
    if is_decision:
        detail = (
            "the id belongs to a transfer, an account change or a conditional or signed record. "
            "Request /proofs/{id}/decision, or call `decision_proof` in Python"
        )
        raise ProblemError(make_problem(ProblemKind.NOT_FOUND, detail))
    async with slot(api.pages, request, request.query.integer("timeout_ms")):
        proof = await api.node.proving.transaction(receipt, head.size)
    return await proof_reply(api, request, proof, head)


async def proof_reply(
    api: ApiContext, request: ApiRequest, proof: AnyProof, head: WitnessedHead
) -> Reply:
    """Respond with a proof, after adding the requested signatures of members and witnesses."""
    if (timeout_s := _cosigning_timeout(request)) is not None:
        proof = await api.node.cosigning.cosign(proof, timeout_s=timeout_s)
    return json_reply(_OK, replace(proof, head=head.added_to(proof.head)))


def _cosigning_timeout(request: ApiRequest) -> float | None:
    """Return how long to wait for a majority's signatures, or None if they are not requested."""
    query = request.query
    return query.integer("timeout_ms") / 1000 if query.choice("quorum") == "majority" else None


async def find_provable(
    api: ApiContext, request: ApiRequest
) -> tuple[NodeReceipt, bool, WitnessedHead]:
    """Return the receipt of the id in the path, whether it is a decision, and the proof's head."""
    began_s = time.monotonic()
    identifier = read_id(request.path)
    await barrier(api.node, request)
    size = await read_size(api, request, "size", began_s=began_s)
    async with api.lookups.take(request.source):
        status = await api.node.lookup(identifier)
        status = await own_status(request.client, api.node, status)
    if status.receipt is None:
        reject_scoped(request.client, "no committed transaction in its scope has this id")
        detail = f"the transaction is not committed: its status is {status.state}"
        raise ProblemError(
            make_problem(ProblemKind.NOT_FOUND, _with_key_advice(detail, identifier))
        )
    receipt, index, is_decision = status.receipt, status.receipt.index, bool(status.decision)
    del status  # thousands of waiting requests must not hold a decision each
    # The transaction may have been applied after the latest size was read above.
    if request.query.optional_integer("size") is None:
        size = max(size, index + 1)
    if size <= index:
        detail = f"must be greater than {index}, the index of the transaction's block"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.size", detail)
    # Clients fetch the current head as the proof of block 0, so an older head does not suffice.
    head = await choose_head(
        api, request, size, least_size=index + 1 if index else size, began_s=began_s
    )
    return receipt, is_decision, head


async def read_consistency(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with a proof that the chain at size `from` is a prefix of the chain at size `to`."""
    old_size = request.query.optional_integer("from")
    if old_size is None:
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.from", "is required")
    began_s = time.monotonic()
    new_size = await read_size(api, request, "to", began_s=began_s)
    if new_size < old_size and request.query.optional_integer("to") is None:
        # The client got the older head from a node that is ahead of this node.
        new_size = await _wait_applied(api, request, old_size, began_s=began_s)
    if new_size < old_size:
        detail = f"must not be greater than the newer size, {new_size}"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.from", detail)
    return json_reply(_OK, await api.node.proving.consistency(old_size, new_size))


async def read_size(api: ApiContext, request: ApiRequest, name: str, *, began_s: float) -> int:
    """Return the chain size in parameter `name` (default: the latest), once it is applied."""
    size = request.query.optional_integer(name)
    latest = api.node.applied_index + 1
    if size is None:
        return latest
    if size > latest:
        await _wait_applied(api, request, size, began_s=began_s)
    return size


async def _wait_applied(api: ApiContext, request: ApiRequest, size: int, *, began_s: float) -> int:
    """Wait until `size` blocks are applied and return the applied size. Raises BehindError."""
    ends_s = began_s + request.query.integer("timeout_ms") / 1000
    left_s = max(0.0, ends_s - time.monotonic())
    return await api.node.wait_applied(size - 1, timeout_s=left_s) + 1
