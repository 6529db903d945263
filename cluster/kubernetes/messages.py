"""The JSON that `bitnexus kubernetes` exchanges with a waiting pod through `kubectl exec`.

The command and the image can have different versions, so only add fields that have defaults.
"""

from typing import Any, Final

from msgspec import Struct

from bitnexus.node.protocol.shapes import NewMember

CLAIM_FILE: Final = "claim"
"""The file of a volume with the UID of its claim, and that of the last pod that passed the gate."""
HOLD_ANNOTATION: Final = "bitnexus/hold"
"""The annotation of a claim whose node must not start. Each `hold` command sets a new value."""


class Claim(Struct, frozen=True):
    """A PersistentVolumeClaim. `hold` is the value of its annotation, if the claim is held."""

    uid: str
    hold: str | None = None
    is_terminating: bool = False

    @classmethod
    def from_object(cls, claim: dict[str, Any]) -> Claim:
        """Convert an object of the API server."""
        metadata = claim["metadata"]
        hold = metadata.get("annotations", {}).get(HOLD_ANNOTATION)
        return cls(metadata["uid"], hold, "deletionTimestamp" in metadata)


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
    """Requests that the volume may start its key under the claim with this UID and this hold."""

    claim: str
    hold: str | None = None


class GetHold(Struct, frozen=True, tag=True):
    """Requests the claim's hold, and records it on the volume."""


type Request = Describe | MakeGenesis | Join | Trust | GetHold


class Response(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of a request. If `exit_code` is not 0, `error` states the cause."""

    exit_code: int = 0
    error: str = ""
    changed: bool = False
    is_held: bool = False
    """True if the chart's `hold` lists the pod."""
    claim_hold: str | None = None
    """The hold that the claim had when the request began."""
    genesis: str | None = None
    member: NewMember | None = None
