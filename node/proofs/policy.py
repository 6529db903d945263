"""The verifier's policy: whose signatures a head needs before a proof is accepted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.node.input.identifiers import to_hash

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.node.input.identifiers import HashLike

MAX_POLICY_BYTES: Final = 64 << 10


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    cluster_id: str
    keys: tuple[str, ...] = ()
    threshold: int | None = None
    accepted_recoveries: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, init=False)
class Policy:
    """The signatures that a verifier requires. `Policy(cluster_id)` is a majority of the voters.

    The voters are the genesis members, followed through each membership change that a majority of
    the previous voters has signed. With `keys`, the policy instead requires `threshold` of exactly
    these members (by default, a majority of them). A forced recovery fails either policy unless
    `accepted_recoveries` contains the hash of its block.
    """

    cluster_id: bytes
    keys: frozenset[bytes]
    threshold: int | None
    """The number of `keys` that must sign, or None if no keys are pinned."""
    accepted_recoveries: frozenset[bytes]

    def __init__(
        self,
        cluster_id: HashLike,
        *,
        keys: Iterable[HashLike] = (),
        threshold: int | None = None,
        accepted_recoveries: Iterable[HashLike] = (),
    ) -> None:
        """Take the id, the keys and the hashes as hex or bytes. Raises ValueError."""
        pinned = _hashes("keys", keys)
        if threshold is None:
            threshold = majority_of(len(pinned)) if pinned else None
        elif type(threshold) is not int or not 1 <= threshold <= len(pinned):
            detail = f"must be from 1 to the number of distinct keys ({len(pinned)})"
            raise ValueError(f"threshold {detail}, not {threshold!r:.80}")
        (cluster,) = _hashes("cluster_id", [cluster_id])
        accepted = _hashes("accepted_recoveries", accepted_recoveries)
        object.__setattr__(self, "cluster_id", cluster)
        object.__setattr__(self, "keys", pinned)
        object.__setattr__(self, "threshold", threshold)
        object.__setattr__(self, "accepted_recoveries", accepted)

    @classmethod
    def from_json(cls, text: str | bytes) -> Policy:
        """Parse a policy file, whose fields are the constructor's arguments. Raises ValueError."""
        if len(text) > MAX_POLICY_BYTES:
            raise ValueError(f"the policy is larger than {MAX_POLICY_BYTES} bytes")
        try:
            document = msgspec.json.decode(text, type=_Document)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        return cls(**msgspec.structs.asdict(document))


def majority_of(count: int) -> int:
    """Return the smallest number that is more than half of `count`."""
    return count // 2 + 1


def _hashes(name: str, values: Iterable[HashLike]) -> frozenset[bytes]:
    try:
        return frozenset(map(to_hash, values))
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
