"""Builds the responses to simple transfers, holds and captures in the C library.

The caller uses `transfer_view` for all other outcomes. Tests hold the two equal.
"""

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import msgspec

from bitnexus.node.books.compiled_views import GAP, describe_transfers
from bitnexus.node.keys.access import Users
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.outcomes import Decided

_DATE_LENGTH: Final = len("YYYY-MM-DD")
_JSON_ENCODER: Final = msgspec.json.Encoder()
_PLACEHOLDERS: Final[dict[str, Any]] = dict.fromkeys(
    (
        *("id", "kind", "status", "postings", "position", "date", "memo", "reference", "metadata"),
        *("expires_at", "original", "signers", "remaining"),
    ),
    msgspec.Raw(GAP),
) | {"author": msgspec.UNSET}
"""The fields of a `Transfer` that differ between the transfers of one block.

The library writes the key of `author` too."""


def posted_bodies(
    outcomes: Sequence[object], scope: Users | None, holds: Sequence[bytes] = ()
) -> list[bytes | None]:
    """Return the JSON of `transfer_view` for each accepted simple transfer or hold, or else None.

    A capture is described if `holds` has the decision of its hold at its position.
    """
    decided = [outcome for outcome in outcomes if type(outcome) is Decided]
    if len(decided) < len(outcomes):
        return [None] * len(outcomes)
    bodies: list[bytes | None] = []
    for _, group in groupby(decided, attrgetter("receipt.index")):
        block = list(group)
        bodies += _bodies_of_block(block, scope, holds[len(bodies) : len(bodies) + len(block)])
    return bodies


def _bodies_of_block(
    outcomes: list[Decided], scope: Users | None, holds: Sequence[bytes]
) -> list[bytes | None]:
    receipt, encode = outcomes[0].receipt, _JSON_ENCODER.encode
    timestamp = time_text(receipt.timestamp_us)
    template = Transfer(
        index=receipt.index,
        block_hash=receipt.block_hash.hex(),
        timestamp=timestamp,
        **_PLACEHOLDERS,
    )
    described = describe_transfers(
        [outcome.decision for outcome in outcomes],
        holds,
        [outcome.receipt.position for outcome in outcomes],
        encode(template),
        timestamp[:_DATE_LENGTH],
        None if scope is None else scope.patterns,
    )
    return [
        one[1].replace(GAP, encode(one[0])) if isinstance(one, tuple) else one for one in described
    ]
