"""The part of `GET /api/v1/access` with which a command detects an outdated access file."""

from typing import Annotated

from msgspec import Meta

from bitnexus.node.protocol.json_types import Hash, Shape


class AccessFile(Shape, frozen=True, kw_only=True):
    """A summary of the node's access file, which only an administrator receives."""

    digest: Annotated[str, Meta(description="Equal for files with equal tokens and rights")]
    revoked: Annotated[list[Hash], Meta(description="The SHA-256 of each revoked token")]
