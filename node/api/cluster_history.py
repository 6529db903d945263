"""The handler that reports a node's incarnations to callers from any history of its cluster."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from bitnexus.node.api.problem_kinds import ProblemKind, fault_error
from bitnexus.node.api.query import TextParam
from bitnexus.node.api.reply import json_reply

if TYPE_CHECKING:
    from bitnexus.node.api.context import ApiContext, ApiRequest
    from bitnexus.node.api.query import Parameter
    from bitnexus.node.api.reply import Reply

CLUSTER_HISTORY_PARAMETERS: Final[tuple[Parameter, ...]] = (
    TextParam("member", "The public key of a current or former member, in hex"),
    TextParam("signature", "That member's signature of the request text, in hex"),
)


def read_cluster_history(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the incarnations, and with the evidence of a recovery if a member signed."""
    member, signature = (_from_hex(request, one.name) for one in CLUSTER_HISTORY_PARAMETERS)
    return json_reply(HTTPStatus.OK.value, api.node.cluster_history(member, signature))


def _from_hex(request: ApiRequest, name: str) -> bytes:
    try:
        return bytes.fromhex(request.query.text(name) or "")
    except ValueError:
        raise fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", "must be hex") from None
