"""The verifier's policy: whose signatures a head needs before a proof is accepted."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

from bitnexus.node.proofs.cosignatures import MAX_WITNESSES, VerifierKey, parse_vkey
from bitnexus.node.protocol.input.identifiers import HashLike, to_hash
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.system.files.text import decode_text

MAX_POLICY_BYTES: Final = 64 << 10


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    cluster_id: str
    keys: tuple[str, ...] = ()
    threshold: int | None = None
    accepted_recoveries: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()
    witness_threshold: int | None = None


@dataclass(frozen=True, slots=True, init=False)
class Policy:
    """The signatures that a verifier requires. `Policy(cluster_id)` is a majority of the voters.

    The voters are the genesis members, followed through each membership change that a majority of
    the previous voters has signed. With `keys`, the policy instead requires `threshold` of exactly
    these members (by default, a majority of them). A forced recovery fails either policy unless
    `accepted_recoveries` contains the hash of its block.

    With `witnesses`, the head also needs the cosignatures of `witness_threshold` of these vkeys (by
    default, a majority of them).
    """

    cluster_id: bytes
    keys: frozenset[bytes]
    threshold: int | None
    """The number of `keys` that must sign, or None if no keys are pinned."""
    accepted_recoveries: frozenset[bytes]
    witnesses: tuple[VerifierKey, ...]
    witness_threshold: int | None

    def __init__(
        self,
        cluster_id: HashLike,
        *,
        keys: Iterable[HashLike] = (),
        threshold: int | None = None,
        accepted_recoveries: Iterable[HashLike] = (),
        witnesses: Iterable[str | VerifierKey] = (),
        witness_threshold: int | None = None,
    ) -> None:
        """Take the id, the keys and the hashes as hex or bytes. Raises ValueError."""
        pinned = _hashes("keys", keys)
        threshold = _threshold("threshold", threshold, "keys", len(pinned))
        outside = _witnesses(witnesses)
        required = _threshold("witness_threshold", witness_threshold, "witnesses", len(outside))
        (cluster,) = _hashes("cluster_id", [cluster_id])
        accepted = _hashes("accepted_recoveries", accepted_recoveries)
        object.__setattr__(self, "cluster_id", cluster)
        object.__setattr__(self, "keys", pinned)
        object.__setattr__(self, "threshold", threshold)
        object.__setattr__(self, "accepted_recoveries", accepted)
        object.__setattr__(self, "witnesses", outside)
        object.__setattr__(self, "witness_threshold", required)

    @classmethod
    def from_json(cls, text: str | bytes) -> Policy:
        """Parse a policy file's content, which has the constructor's fields. Raises ValueError."""
        if len(text) > MAX_POLICY_BYTES:
            raise ValueError(f"the policy is larger than {MAX_POLICY_BYTES} bytes")
        text = text.removeprefix("\ufeff") if isinstance(text, str) else decode_text(text)
        try:
            document = msgspec.json.decode(text, type=_Document)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        names = json.loads(text, object_pairs_hook=lambda pairs: [name for name, _ in pairs])
        if repeated := [name for name in _Document.__struct_fields__ if names.count(name) > 1]:
            raise ValueError(f"the field `{repeated[0]}` occurs more than once")
        return cls(**msgspec.structs.asdict(document))


def majority_of(count: int) -> int:
    """Return the smallest number that is more than half of `count`."""
    return count // 2 + 1


def _hashes(name: str, values: Iterable[HashLike]) -> frozenset[bytes]:
    try:
        return frozenset(map(to_hash, values))
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def _threshold(name: str, given: int | None, listed: str, count: int) -> int | None:
    """Return how many of `count` keys must sign, or None without keys. Raises ValueError."""
    if given is None:
        return majority_of(count) if count else None
    if not count:
        raise ValueError(f"{name} needs a list of `{listed}`")
    if type(given) is not int or not 1 <= given <= count:
        detail = f"must be from 1 to the number of distinct keys ({count})"
        raise ValueError(f"{name} {detail}, not {given!r:.80}")
    return given


def _witnesses(vkeys: Iterable[str | VerifierKey]) -> tuple[VerifierKey, ...]:
    if isinstance(vkeys, str):
        raise ValueError("witnesses: expected a list of vkeys")  # noqa: TRY004 - like the other arguments
    keys = []
    for text in map(plain_text, vkeys):
        try:
            keys.append(parse_vkey(text))
        except ValueError as error:
            raise ValueError(f"witnesses: {text!r:.400} {error}") from None
    if not len(keys) == len({key.public_key for key in keys}) <= MAX_WITNESSES:
        raise ValueError(f"witnesses: list at most {MAX_WITNESSES}, and each key only once")
    return tuple(keys)
