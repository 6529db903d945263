"""Generated payloads, and transactions that contain them."""

import struct

import pytest
from hypothesis import settings
from hypothesis import strategies as st

from bitnexus.consensus.block import InvalidTransactionError, check_transaction, encode_transaction

PROPERTY = settings(deadline=None, derandomize=True, database=None)
IDENTIFIER = bytes(range(16))
MINIMUM, MAXIMUM = -(2**63), 2**64 - 1
texts = st.text(st.characters(exclude_characters="\x00", exclude_categories=["Cs"]), max_size=40)
scalars = (
    st.none()
    | st.booleans()
    | st.integers(MINIMUM, MAXIMUM)
    | st.floats(allow_nan=False, allow_infinity=False)
    | texts
)
payloads = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(texts, inner, max_size=20),
    max_leaves=30,
)


def encode(payload):
    """Encode a transaction of which only the payload matters."""
    return encode_transaction(
        transaction_id=IDENTIFIER, user_id="alice", kind="deposit", payload=payload
    )


def around(payload):
    """Wrap arbitrary payload bytes in a transaction."""
    return b"\x94\xc4\x10" + IDENTIFIER + b"\xa5alice\xa7deposit" + payload


def refusal_of(raw):
    """Check bytes that must be refused, and return the refusal."""
    with pytest.raises(InvalidTransactionError) as caught:
        check_transaction(raw)
    return caught.value


def same(left, right):
    """Return True if two values are equal and have the same types at every level."""
    if type(left) is not type(right):
        return False
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(same(left[key], right[key]) for key in left)
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(same, left, right))
    if isinstance(left, float) and isinstance(right, float):
        return struct.pack(">d", left) == struct.pack(">d", right)
    return left == right
