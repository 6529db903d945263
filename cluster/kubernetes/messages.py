"""The JSON that `bitnexus kubernetes` exchanges with a waiting pod through `kubectl exec`.

The command and the image can have different versions, so only add fields that have defaults.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from msgspec import Struct

from bitnexus.node.protocol.shapes import NewMember

CLAIM_FILE: Final = "claim"
"""The file of a volume with the UID of its claim, and that of the last pod that checked it."""


class Describe(Struct, frozen=True, tag=True):
    """Requests the volume's genesis, or its member if the volume is new."""


class MakeGenesis(Struct, frozen=True, tag=True):
    """Requests the genesis of a new ledger, or that of the ledger in the repository `backup`."""

    members: list[NewMember]
    backup: str | None


class Join(Struct, frozen=True, tag=True, kw_only=True):
    """Requests that the pod joins the ledger with a new key."""

    token: str
    replaces: bool
    adopts: bool
    save_tail: str | None


class Trust(Struct, frozen=True, tag=True):
    """Requests that the volume may start its key under the claim with this UID."""

    claim: str


Request: TypeAlias = Describe | MakeGenesis | Join | Trust


class Response(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a request. If `exit_code` is not 0, `error` states the cause."""

    exit_code: int = 0
    error: str = ""
    changed: bool = False
    is_held: bool = False
    genesis: str | None = None
    member: NewMember | None = None
