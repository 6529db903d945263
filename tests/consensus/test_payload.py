"""Payloads with many containers are validated without a walk, and just as strictly."""

import math

import msgspec
import pytest

from bitnexus.consensus import payload as payload_module
from bitnexus.consensus.payload import (
    MAX_PAYLOAD_DEPTH,
    InvalidTransactionError,
    check_payload,
    encode_payload,
)


def nested(depth, core=0):
    """Wraps `core` in `depth` lists."""
    for _ in range(depth):
        core = [core]
    return core


SOUND = [
    [{}] * 5_000,
    [[], {"a": {}}] * 500,
    [nested(MAX_PAYLOAD_DEPTH - 1)] * 50,
    [{"]}[{": '"[[\\"{'}] * 50,
    [[0.5, -0.0, 1.0, 1e300, (1 << 64) - 1, -(1 << 63), None, True]] * 50,
    [["\x7f\xff\u00c4 [", 1 << 60]] * 50,
    [*[{}] * 50, "\\u0000"],
]
FAULTY = [
    [nested(MAX_PAYLOAD_DEPTH)] * 50,
    [*[{}] * 50, nested(MAX_PAYLOAD_DEPTH)],
    [*[{}] * 50, "\x00"],
    [*[{}] * 50, "\\\x00"],
    [*[{}] * 50, {"\x00": 1}],
    [*[{}] * 50, math.inf],
    [*[{}] * 50, -math.inf],
    [*[{}] * 50, math.nan],
    [*[{}] * 50, b"bytes"],
    [*[{}] * 50, b""],
]


@pytest.mark.parametrize("payload", SOUND, ids=range(len(SOUND)))
def test_valid_payload_is_not_walked(payload, monkeypatch):
    """A walk is ten times slower: 64 KiB of empty maps blocked the event loop for 60 ms."""
    monkeypatch.setattr(payload_module, "_find_error", None)
    encoded = encode_payload(payload)
    check_payload(encoded)
    assert payload == msgspec.msgpack.decode(encoded)


@pytest.mark.parametrize("payload", FAULTY, ids=range(len(FAULTY)))
def test_invalid_payload_is_refused_with_the_path(payload):
    """The error is found among many valid containers, both in a value and in bytes."""
    with pytest.raises(InvalidTransactionError, match=r"^payload"):
        encode_payload(payload)
    with pytest.raises(InvalidTransactionError, match=r"^payload"):
        check_payload(msgspec.msgpack.encode(payload, order="sorted"))
