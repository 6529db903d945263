"""The requests that exercise each read route, for the tests of costs, scopes and schemas.

The requests fit any ledger for which a test supplies the `Subjects`.
"""

import json
from typing import NamedTuple
from urllib.parse import quote

from bitnexus.node.api.handlers.explorer import load_explorer
from bitnexus.node.api.routes import ROUTES

ROUTE_OF = {route.operation_id: route for route in ROUTES}
READS = [route for route in ROUTES if route.method == "GET"]


class Subjects(NamedTuple):
    """The data that the requests read."""

    payer: str
    payee: str
    """The two accounts of `hold`."""
    searched: str
    """A customer whose whole history a search reads."""
    name_lists: list[list[str]]
    hold: str
    """An open hold with follow-ups."""
    reversal: str
    member: str
    """A member of an atomic group."""
    reference: str
    day: str
    user: str
    kind: str
    key: str
    record: str
    """The id of the plain record that has `user`, `kind` and `key`."""
    blocks: list[int]
    """Blocks to read whole. The last block must follow the opening of the accounts."""


class Case(NamedTuple):
    """A request, and the statuses that it may get. `subject` fills the parameter in the path."""

    subject: object = None
    query: dict = {}  # noqa: RUF012 - never changed
    body: object = None
    statuses: tuple[int, ...] = (200, 201)


def read_cases(of):
    """Return the cases of each GET route by its operation id."""
    period, dated = {"from": of.day, "to": of.day}, {"by": "date", "at": of.day}
    past = {"at_index": of.blocks[-1]}
    ranges = [
        {"order": "asc"},
        {"order": "desc"},
        *(period | {"by": by} for by in ("time", "date")),
    ]
    filters = [{}, {"prefix": of.payer[:1], "match": "*:**", "contains": "absent"}]
    states = [{"metadata.": "absent"}, {"min_balance": "9" * 38}, {"max_balance": "9" * 38}]
    records = [{}, {"kind": of.kind, "from": "2000-01-01", "to": "2999-01-01"}]
    searches = [{"metadata.": "absent"}, {"memo": "absent"}, {"min_amount": "9" * 38}, period]
    lookup = {"reference": of.reference}
    streams = [{}, {"user_prefix": ""}]
    names = [{"names": json.dumps(one, separators=(",", ":"))} for one in of.name_lists]

    def cases(subject=None, *queries):
        return [Case(subject, query) for query in queries or [{}]]

    return {
        "listAccounts": cases(None, *filters, *states, past)
        + [Case(None, q, None, (200, 413)) for q in names],
        "readAccount": cases(of.payer, {}, past, dated, {"at": "2999-01-01", "by": "time"}),
        "listEntries": cases(of.payer, *ranges),
        "getStatement": cases(of.payer, *ranges[1:], past | {"by": "time", "time_zone": "UTC"}),
        "proveStatement": cases(of.payer, {}, period | {"by": "date"}, {"balance_only": "true"})
        + cases(of.payer, period | {"by": "date", "short": "false"}),
        "listHolds": cases(of.payer),
        "listIncomingHolds": cases(of.payee),
        "sampleBalances": cases(of.payer),
        "listActivity": cases(
            None, {}, {"outcome": "declined"}, {"account": of.payee}, {"under": of.payer}
        )
        + cases(None, *({"under": of.searched} | one for one in searches)),
        "findTransfers": cases(None, lookup, lookup | {"follow_ups": "all"}),
        "readTransfer": cases(of.hold) + cases(of.reversal),
        "listFollowUps": cases(of.hold, {}, {"outcome": "any"}),
        "readGroup": cases(of.member),
        "listPeriodLocks": cases(),
        "readTrialBalance": cases(None, *filters, past, dated),
        "readAccountTree": cases(None, {}, period, past | {"layout": "flat", "prefix": ""}),
        "listTransactions": cases(of.user, {}, records[1] | {"order": "asc"}),
        "readTransaction": cases(of.record),
        "readTransactionByKey": cases(of.user, {"key": of.key}),
        "addUpAmounts": cases(of.user, *records),
        "listUsers": cases(None, {"prefix": of.user[:1]}),
        "findReceipt": cases(of.record) + cases(of.reversal),
        "listBlocks": cases(None, {}, {"first": 0}),
        "readBlock": [Case(index) for index in of.blocks],
        "followBlocks": [Case(None, q | {"from": i}) for i in of.blocks for q in streams]
        + cases(None, {"from": of.blocks[-1], "transactions": "false"}),
        "proveTransaction": cases(of.record),
        "proveDecision": cases(of.reversal, {"account": of.payer}),
        "proveConsistency": cases(None, {"from": 1, "to": of.blocks[-1]}),
        "readExplorerFile": cases(min(load_explorer().files)),
    } | {name: cases() for name in _WITHOUT_SUBJECT}


_WITHOUT_SUBJECT = (
    *("readHead", "readAccess", "readCluster", "listMembers", "readClusterHistory", "readLive"),
    *("readReady", "readMetrics", "readOpenApi", "readExplorer", "readChecker", "listTokens"),
)


def build_request(http, route, case, headers=None):
    """Return the httpx request of a case, with the route's largest `limit` and `timeout_ms`."""
    path = route.path.format_map(
        {n: quote(str(case.subject), "") for n, _ in route.path_parameters}
    )
    largest = {
        one.name: one.high for one in route.parameters if one.name in {"limit", "timeout_ms"}
    }
    query = "&".join(f"{n}={quote(str(v), ':,[]')}" for n, v in (largest | case.query).items())
    return http.build_request(route.method, f"{path}?{query}", json=case.body, headers=headers)


async def send(http, request):
    """Return a response's status, size and first bytes. A stream ends with its first event."""
    response = await http.send(request, stream=True)
    is_stream = response.headers["content-type"].startswith("text/event-stream")
    size_bytes, start, tail = 0, b"", b""
    async for chunk in response.aiter_raw():
        size_bytes, start = size_bytes + len(chunk), start or chunk[:500]
        if is_stream and b"}\n\n" in (tail := tail[-2:] + chunk):
            break
    await response.aclose()
    return response.status_code, size_bytes, start
