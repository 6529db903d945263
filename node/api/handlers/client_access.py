"""The handler of `GET /api/v1/access`, which shows a client its own rights."""

from typing import Annotated, Final

from msgspec import UNSET, Meta, UnsetType

from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.messages.reply import Reply, json_reply
from bitnexus.node.keys.access import ANYBODY
from bitnexus.node.protocol.access_file import AccessFile
from bitnexus.node.protocol.json_types import Shape
from bitnexus.node.protocol.rights import Right

_OK: Final = 200
_SHOWN_RIGHTS: Final = tuple(dict.fromkeys([Right.READ, *Right]))


class Access(Shape, frozen=True, kw_only=True):
    """The name, rights and user scope of the client that sent the request."""

    guarded: Annotated[bool, Meta(description="True if this node requires tokens")]
    name: Annotated[str, Meta(description="The client's name in the access file")] | None
    may: list[Right]
    users: Annotated[
        list[str], Meta(description="User ids, or prefixes ending in *. Empty means all users")
    ]
    file: AccessFile | UnsetType = UNSET


def read_access(api: ApiContext, request: ApiRequest) -> Reply:
    """Respond with the name, rights and user scope of the request's token."""
    client = request.client
    is_guarded = client is not ANYBODY
    file = api.access_file() if Right.ADMINISTER in client.rights else None
    access = Access(
        guarded=is_guarded,
        name=client.name if is_guarded else None,
        may=[right for right in _SHOWN_RIGHTS if right in client.may],
        users=[] if client.users is None else client.users.patterns,
        file=file or UNSET,
    )
    return json_reply(_OK, access)
