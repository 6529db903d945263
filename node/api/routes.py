"""The one table of calls: what is answered, what OpenAPI documents and what the tests walk."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from prometheus_client.exposition import CONTENT_TYPE_LATEST

from bitnexus.node.api import shapes
from bitnexus.node.api.authorization import Access, read_access
from bitnexus.node.api.changes import (
    CHANGE_PARAMETERS,
    add_member,
    move_member,
    promote_member,
    remove_member,
    transfer_leadership,
)
from bitnexus.node.api.event_position import LAST_EVENT_ID
from bitnexus.node.api.events import EVENT_PARAMETERS, EVENT_STREAM, follow_blocks
from bitnexus.node.api.explorer import HTML, read_checker, read_file, read_page
from bitnexus.node.api.health import read_live, read_metrics, read_ready
from bitnexus.node.api.proof_shapes import Consistency, Proof
from bitnexus.node.api.reads import (
    BLOCKS_PARAMETERS,
    CONSISTENCY_PARAMETERS,
    HEAD_PARAMETERS,
    HEAD_TYPE,
    HISTORY_PARAMETERS,
    KEY_PARAMETERS,
    PROOF_PARAMETERS,
    READ_PARAMETERS,
    TOTALS_PARAMETERS,
    USERS_PARAMETERS,
    read_block,
    read_blocks,
    read_cluster,
    read_consistency,
    read_head,
    read_history,
    read_members,
    read_proof,
    read_receipt,
    read_totals,
    read_transaction_by_id,
    read_transaction_by_key,
    read_users,
)
from bitnexus.node.api.reply import JSON, PROBLEM_JSON, Reply
from bitnexus.node.api.submit import SUBMIT_PARAMETERS, record_batch, record_transactions
from bitnexus.node.rights import Right

if TYPE_CHECKING:
    from bitnexus.node.api.context import ApiContext, Asked, Handler
    from bitnexus.node.api.query import Parameter

_LEDGER: Final = "/api/v1/ledger/"
_MEMBERS: Final = "/api/v1/cluster/members"
_PROBLEM: Final = PROBLEM_JSON.decode("ascii")

TO_READ: Final = frozenset({Right.READ})
TO_RECORD: Final = frozenset({Right.RECORD})
TO_ADMINISTER: Final = frozenset({Right.ADMINISTER})
TO_LOOK_UP: Final = TO_RECORD | TO_READ
TO_KNOW: Final = frozenset(Right)
"""Any client may."""


@dataclass(frozen=True, slots=True)
class Answer:
    """One status a call may answer with; `shapes` are the JSON it may hold, if it is JSON."""

    status: int
    description: str
    shapes: tuple[type, ...] = ()
    media_type: str = JSON.decode("ascii")


@dataclass(frozen=True, slots=True)
class Route:
    """One call. `path_parameters` describes each `{name}` of the path.

    Whoever calls must have one of the rights in `needs`; where these are none, everybody may.
    """

    path: str
    operation_id: str
    summary: str
    handler: Handler
    answers: tuple[Answer, ...]
    method: str = "GET"
    parameters: tuple[Parameter, ...] = ()
    path_parameters: tuple[tuple[str, str], ...] = ()
    header_parameters: tuple[tuple[str, str], ...] = ()
    body: tuple[type, ...] = ()
    is_body_required: bool = True
    needs: frozenset[Right] = TO_READ
    for_users: bool = False
    """Whether a client that is held to some users may call: it then hears of these, or of none."""


def refusal(status: int, description: str, *more_shapes: type) -> Answer:
    """Return an answer of problem details."""
    return Answer(status, description, (shapes.Problem, *more_shapes), _PROBLEM)


_open_route: Final = partial(Route, needs=frozenset())
"""Everybody may call it."""
_change_route: Final = partial(Route, parameters=CHANGE_PARAMETERS, needs=TO_ADMINISTER)


def _changed(*own: Answer) -> tuple[Answer, ...]:
    """Return the answers of a call that changes the cluster, in the order of their statuses."""
    return tuple(sorted((*own, *_OF_ALL_CHANGES), key=lambda answer: answer.status))


_USER: Final = (("user_id", "The user, percent-encoded (a slash too); + is itself"),)
_ID: Final = (("id", "The transaction's id, a UUID"),)
_NAME: Final = (("name", "The member's name"),)

_BAD_REQUEST: Final = refusal(400, "A parameter is unknown, given twice or not as described")
_NOT_FOUND: Final = refusal(404, "There is no such thing")
_NO_LEADER: Final = refusal(503, "No leader confirmed the read in time; Retry-After says when")
_NOT_NOW: Final = refusal(503, "This node cannot answer now; the detail says why")
_UNABLE: Final = (
    "This node has not come so far, no leader confirmed the read, or its disk is damaged there"
)
_ONE_TRANSACTION: Final = (
    Answer(200, "The transaction", (shapes.HistoryItem,)),
    _BAD_REQUEST,
    refusal(404, "No such transaction is committed, or it is outside the token's scope"),
    _NO_LEADER,
)
_BAD_BODY: Final = refusal(400, "The body is not JSON, or a parameter is wrong")
_LATE_BODY: Final = refusal(408, "The body did not arrive in time")
_NO_JSON: Final = refusal(415, "The body is not said to be application/json")
_NEEDLESS_BODY: Final = refusal(400, "A parameter is wrong, or there is a body, which is not taken")
_NO_MEMBER: Final = refusal(404, "There is no such member")
_MADE: Final = Answer(200, "The change is committed", (shapes.MembersChanged,))
_OF_ALL_CHANGES: Final = (
    refusal(307, "Another node leads: Location says where to make the same call"),
    refusal(403, "A web page of another origin, or a client without the right, asked"),
    _LATE_BODY,
    refusal(
        409,
        "Nothing is changed; `reason` says why, and Retry-After, where it is given, that it passes",
    ),
    refusal(413, "The body is too large"),
    _NO_JSON,
    refusal(422, "The change makes no sense; `reason` or `errors` says why"),
    refusal(
        503,
        "Unknown: the change may be made, list the members to find out; or no leader is known, or "
        "this node cannot do it now",
    ),
)


def _read_openapi(api: ApiContext, _asked: Asked) -> Reply:
    return Reply(200, api.openapi)


def _submit_answers(problem: type, *successes: Answer) -> tuple[Answer, ...]:
    """Return the responses of a route that records. `problem` is the shape of a failed outcome."""
    return (
        *successes,
        _BAD_BODY,
        _LATE_BODY,
        refusal(409, "The id is in the chain, or on its way there, with other content", problem),
        refusal(413, "The body, the batch or a transaction is too large"),
        _NO_JSON,
        refusal(422, "The body is JSON that cannot be recorded; `errors` names the place"),
        refusal(
            429,
            "The queue is full, or would take too long: nothing was taken by this call, whatever "
            "became of an earlier one with the same id; Retry-After says when to retry",
            problem,
        ),
        refusal(
            503,
            "Unknown: it may be recorded, retry with the same id; or this node cannot record now",
            problem,
        ),
        refusal(
            507, "Disks are full and nothing was recorded; another node may have room", problem
        ),
    )


# The handler also accepts a batch. OpenAPI omits that form, because generated clients cannot
# distinguish two response shapes of one status.
SUBMIT_ROUTE: Final = Route(
    _LEDGER + "transactions",
    "recordTransactions",
    "Record one transaction",
    record_transactions,
    method="POST",
    parameters=SUBMIT_PARAMETERS,
    header_parameters=(
        ("Idempotency-Key", "Of a transaction without an id: the id follows from user and key"),
    ),
    body=(shapes.NewTransaction,),
    needs=TO_RECORD,
    for_users=True,
    answers=_submit_answers(
        shapes.Problem,
        Answer(201, "Committed. A retry returns the first receipt", (shapes.Receipt,)),
        Answer(202, "Queued, with `wait=accepted`", (shapes.Pending,)),
    ),
)

BATCH_ROUTE: Final = replace(
    SUBMIT_ROUTE,
    path=_LEDGER + "transaction-batches",
    operation_id="recordBatch",
    summary="Record a batch. Each transaction has its own outcome",
    handler=record_batch,
    header_parameters=tuple(
        header for header in SUBMIT_ROUTE.header_parameters if header[0] != "Idempotency-Key"
    ),
    body=(shapes.NewBatch,),
    answers=_submit_answers(
        shapes.BatchRefusal,
        Answer(
            201,
            "All are committed. Receipts are in request order. A repeated id has its first receipt",
            (shapes.BatchAnswer,),
        ),
        Answer(202, "All are queued, with `wait=accepted`", (shapes.BatchAnswer,)),
        Answer(
            207,
            "Some transactions failed, or all failed for different reasons. Their entries have a"
            " `type`",
            (shapes.BatchAnswer,),
        ),
    ),
)


def is_submit(route: Route | None) -> bool:
    """Return whether a route records transactions."""
    return route is SUBMIT_ROUTE or route is BATCH_ROUTE


ROUTES: Final[tuple[Route, ...]] = (
    SUBMIT_ROUTE,
    BATCH_ROUTE,
    Route(
        _LEDGER + "transactions/{user_id}",
        "listTransactions",
        "A user's transactions, newest first, in pages",
        read_history,
        (
            Answer(200, "A page; a user without transactions has none", (shapes.HistoryPage,)),
            _BAD_REQUEST,
            _NOT_FOUND,
            _NO_LEADER,
        ),
        path_parameters=_USER,
        parameters=HISTORY_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "transactions-by-id/{id}",
        "readTransaction",
        "One committed transaction, by its id",
        read_transaction_by_id,
        _ONE_TRANSACTION,
        path_parameters=_ID,
        parameters=READ_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "transactions-by-key/{user_id}",
        "readTransactionByKey",
        "One committed transaction, by its user and idempotency key",
        read_transaction_by_key,
        _ONE_TRANSACTION,
        path_parameters=_USER,
        parameters=KEY_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "totals/{user_id}",
        "addUpAmounts",
        "The sums of a user's amounts by kind and currency, exact",
        read_totals,
        (
            Answer(200, "The sums; a user without amounts has none", (shapes.TotalsPage,)),
            _BAD_REQUEST,
            _NOT_FOUND,
            _NO_LEADER,
        ),
        path_parameters=_USER,
        parameters=TOTALS_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "users",
        "listUsers",
        "The users there are, by the beginning of their names, in pages",
        read_users,
        (
            Answer(
                200, "A page; a client that is held to some users sees those", (shapes.UserPage,)
            ),
            _BAD_REQUEST,
            refusal(
                503, "The list is not ready yet, or no leader confirmed; Retry-After says when"
            ),
        ),
        parameters=USERS_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "receipts/{id}",
        "findReceipt",
        "Whether a transaction is committed; unknown is no promise that it never will be",
        read_receipt,
        (Answer(200, "What is known", (shapes.ReceiptLookup,)), _BAD_REQUEST, _NO_LEADER),
        path_parameters=_ID,
        parameters=READ_PARAMETERS,
        needs=TO_LOOK_UP,
        for_users=True,
    ),
    Route(
        _LEDGER + "blocks",
        "listBlocks",
        "A run of blocks without their transactions, in ascending order",
        read_blocks,
        (Answer(200, "The blocks", (shapes.BlockPage,)), _BAD_REQUEST, _NOT_NOW),
        parameters=BLOCKS_PARAMETERS,
    ),
    Route(
        _LEDGER + "blocks/{index}",
        "readBlock",
        "One committed block with its transactions",
        read_block,
        (Answer(200, "The block", (shapes.BlockDetail,)), _BAD_REQUEST, _NOT_FOUND, _NOT_NOW),
        path_parameters=(("index", "The block's index, its hash in hex, or latest"),),
    ),
    Route(
        _LEDGER + "events",
        "followBlocks",
        "The committed blocks as server-sent events, each once and in order, for ever",
        follow_blocks,
        (
            Answer(
                200,
                "Each event has a block's index as its id. Its data is a BlockDetail, or a"
                " BlockSummary with `transactions=false`. With `user_prefix` or `kind`, the data"
                " is a FilteredBlock, and a `progress` event without transactions reports skipped"
                " blocks. Comments are keep-alives. An `end` event means that the node is"
                " stopping. A `problem` event has problem details: the node has lost its leader or"
                " a block is damaged. Resume at another node with Last-Event-ID",
                (),
                EVENT_STREAM.decode("ascii"),
            ),
            refusal(400, "A parameter or the header is not as described"),
            refusal(403, "The token may not read, or it is scoped to users and there is no filter"),
            refusal(410, "The position is past the end of the chain, or `previous_hash` differs"),
            refusal(
                503, "This node has as many streams as it may, or stops; Retry-After says when"
            ),
        ),
        parameters=EVENT_PARAMETERS,
        header_parameters=(
            (LAST_EVENT_ID, "The index of the last block that was received; it outdoes `from`"),
        ),
        for_users=True,
    ),
    Route(
        _LEDGER + "head",
        "readHead",
        "The signed head of the chain: C2SP tlog-checkpoint text, signed by this node",
        read_head,
        (Answer(200, "The head", (), HEAD_TYPE), _BAD_REQUEST, refusal(503, _UNABLE)),
        parameters=HEAD_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "proofs/{id}",
        "proveTransaction",
        "All that is needed to verify, offline, that a transaction is in the chain",
        read_proof,
        (
            Answer(200, "The proof", (Proof,)),
            _BAD_REQUEST,
            refusal(404, "There is no such transaction, or it is not committed"),
            refusal(503, f"{_UNABLE}, or it was no member yet at that size"),
        ),
        path_parameters=_ID,
        parameters=PROOF_PARAMETERS,
        for_users=True,
    ),
    Route(
        _LEDGER + "consistency",
        "proveConsistency",
        "That the chain of one size is the beginning of the chain of another",
        read_consistency,
        (Answer(200, "The proof", (Consistency,)), _BAD_REQUEST, refusal(503, _UNABLE)),
        parameters=CONSISTENCY_PARAMETERS,
        for_users=True,
    ),
    Route(
        "/api/v1/access",
        "readAccess",
        "Who asks, and what they may do here",
        read_access,
        (Answer(200, "Who it is", (Access,)), refusal(400, "A parameter is unknown")),
        needs=TO_KNOW,
        for_users=True,
    ),
    Route(
        "/api/v1/cluster",
        "readCluster",
        "The cluster as this node sees it",
        read_cluster,
        (Answer(200, "The cluster", (shapes.Cluster,)), _BAD_REQUEST),
        needs=TO_KNOW,
        for_users=True,
    ),
    Route(
        _MEMBERS,
        "listMembers",
        "The members as this node sees them, and who leads",
        read_members,
        (Answer(200, "The members", (shapes.MemberList,)), _BAD_REQUEST),
        needs=TO_KNOW,
        for_users=True,
    ),
    _change_route(
        _MEMBERS,
        "addMember",
        "Add a member: it learns first, and votes once it has caught up",
        add_member,
        _changed(Answer(201, _MADE.description, _MADE.shapes), _BAD_BODY),
        method="POST",
        body=(shapes.NewMember,),
    ),
    _change_route(
        _MEMBERS + "/{name}",
        "removeMember",
        "Remove a member for good: its key never comes back",
        remove_member,
        _changed(_MADE, _NEEDLESS_BODY, _NO_MEMBER),
        method="DELETE",
        path_parameters=_NAME,
    ),
    _change_route(
        _MEMBERS + "/{name}",
        "moveMember",
        "Give a member other addresses; those that are left out stay",
        move_member,
        _changed(_MADE, _BAD_BODY, _NO_MEMBER),
        method="PATCH",
        path_parameters=_NAME,
        body=(shapes.NewAddresses,),
    ),
    _change_route(
        _MEMBERS + "/{name}/promote",
        "promoteMember",
        "Make a learner that has caught up a voter now, which it becomes by itself too",
        promote_member,
        _changed(_MADE, _NEEDLESS_BODY, _NO_MEMBER),
        method="POST",
        path_parameters=_NAME,
    ),
    _change_route(
        "/api/v1/cluster/transfer-leadership",
        "transferLeadership",
        "Hand the leadership to a voter, or to whoever is closest",
        transfer_leadership,
        _changed(Answer(200, "Another member leads", (shapes.NewLeader,)), _BAD_BODY, _NO_MEMBER),
        method="POST",
        body=(shapes.Handover,),
        is_body_required=False,
    ),
    _open_route(
        "/livez",
        "readLive",
        "Whether the node runs",
        read_live,
        (Answer(200, "It does", (shapes.Health,)), _BAD_REQUEST, _NOT_NOW),
    ),
    _open_route(
        "/readyz",
        "readReady",
        "Whether this node has a leader, is up to date and has no stalled dependency",
        read_ready,
        (Answer(200, "It is ready", (shapes.Health,)), _BAD_REQUEST, _NOT_NOW),
    ),
    Route(
        "/metrics",
        "readMetrics",
        "The node's numbers for Prometheus",
        read_metrics,
        (Answer(200, "The numbers", (), CONTENT_TYPE_LATEST), _BAD_REQUEST),
    ),
    _open_route(
        "/openapi.json",
        "readOpenApi",
        "This document",
        _read_openapi,
        (Answer(200, "An OpenAPI 3.1 document"), _BAD_REQUEST),
    ),
    _open_route(
        "/",
        "readExplorer",
        "The explorer, a page for people; it asks for a token where the calls need one",
        read_page,
        (Answer(200, "The page", (), HTML), _BAD_REQUEST),
    ),
    _open_route(
        "/checker.html",
        "readChecker",
        "A page to keep, which checks proofs without any network",
        read_checker,
        (Answer(200, "The page", (), HTML), _BAD_REQUEST),
    ),
    _open_route(
        "/web/{name}",
        "readExplorerFile",
        "A file of the explorer",
        read_file,
        (Answer(200, "The file", (), "*/*"), _BAD_REQUEST, _NOT_FOUND),
        path_parameters=(("name", "As the page names it"),),
    ),
)
