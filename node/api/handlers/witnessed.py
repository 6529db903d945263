"""The query parameters that request a head with the cosignatures of witnesses."""

import time
from typing import Final

from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.messages.problems import ProblemKind, fault_error
from bitnexus.node.api.messages.query import IntParam, TextParam
from bitnexus.node.proofs.cosignatures import MAX_WITNESSES
from bitnexus.node.proofs.witness.submitter import WitnessedHead

WITNESS_PARAMETERS: Final = (
    IntParam(
        "witnesses",
        0,
        MAX_WITNESSES,
        0,
        "Wait for a head that this many witnesses have cosigned. After `timeout_ms`, the response"
        " is 503 `not-witnessed`",
    ),
    TextParam("witness_ids", "Count only these witnesses: key ids in hex, separated by commas"),
)


async def choose_head(
    api: ApiContext, request: ApiRequest, size: int, *, least_size: int, began_s: float
) -> WitnessedHead:
    """Return the head of `size` blocks, or a witnessed head of at least `least_size` if requested.

    Raises ProblemError for a request that this node can never satisfy, and NotWitnessedError.
    """
    query = request.query
    count, named = query.integer("witnesses"), query.text("witness_ids")
    if count == 0:
        if named is not None:
            raise fault_error(ProblemKind.INVALID_REQUEST, "query.witness_ids", "needs `witnesses`")
        return WitnessedHead(size)
    if query.optional_integer("size") is not None:
        detail = "cannot be combined with witnesses, because they cosign only some sizes"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.size", detail)
    witnessing = api.node.witnessing
    among = set(witnessing.ids)
    if named is not None:
        among &= set(named.lower().split(","))
    if len(among) < count:
        detail = (
            f"is {count}, but this node submits heads to {len(among)} of the requested witnesses. "
            "Ask its operator to add the missing witnesses to `witnesses` in node.toml"
        )
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.witnesses", detail)
    left_s = max(0.0, began_s + query.integer("timeout_ms") / 1000 - time.monotonic())
    return await witnessing.witnessed(least_size, count=count, among=among, timeout_s=left_s)
