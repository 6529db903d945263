"""The peer message codec round-trips every message and rejects everything else."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.consensus import messages
from bitnexus.consensus.messages import (
    AnyMessage,
    Append,
    AppendRejection,
    AppendReply,
    BlockRejection,
    BlocksReply,
    BlocksRequest,
    Forward,
    ForwardRefusal,
    Heartbeat,
    HeartbeatReply,
    InvalidMessageError,
    PreVoteReply,
    PreVoteRequest,
    RaftMessage,
    ReadReply,
    ReadRequest,
    RepairRequest,
    StateReply,
    StateRequest,
    SwitchRefusal,
    SwitchRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    decode_message,
    encode_message,
)

LARGEST = (1 << 63) - 1

EVERY_MESSAGE = [
    PreVoteRequest(1, last_index=2, last_term=3),
    PreVoteReply(1, granted=True),
    VoteRequest(1, last_index=2, last_term=3, transfer=True, wall_us=0),
    VoteReply(1, granted=False, wall_us=0),
    Append(1, 2, 3, bytes(32), 4, (b"one", b"two")),
    AppendReply(1, match_index=2),
    AppendRejection(1, 2, 3, hint_term=4),
    Heartbeat(1, commit_index=2, round=3, fetch_through=4),
    HeartbeatReply(1, round=2, last_index=3, saved_index=4, is_disk_full=False, wall_us=0),
    TimeoutNow(1),
    ReadRequest(1, token=2),
    ReadReply(1, token=2, read_index=3),
    BlocksRequest(1, through=2),
    BlocksReply(1, first=2, commit_index=3, blocks=(b"one", b"two")),
    RepairRequest(1, hash=b"hash"),
    Forward(7, (b"one", b"two")),
    ForwardRefusal(7, (bytes(16), bytes(16)), is_disk_full=False),
    BlockRejection(1, index=2, detail="an id occurs twice in the block"),
    StateRequest(1, nonce=2),
    StateReply(1, 2, 3, 4, is_confirmed=True, voters=(bytes(32),)),
    SwitchRequest(2),
    SwitchRefusal(2, blockers=((bytes(32), 1),)),
]

FIRST_FIELDS = {
    "PreVoteRequest": "term last_index last_term",
    "PreVoteReply": "term granted",
    "VoteRequest": "term last_index last_term transfer wall_us",
    "VoteReply": "term granted wall_us",
    "Append": "term previous_index previous_term previous_hash commit_index blocks",
    "AppendReply": "term match_index",
    "AppendRejection": "term previous_index hint_index hint_term",
    "Heartbeat": "term commit_index round fetch_through",
    "HeartbeatReply": "term round last_index saved_index is_disk_full wall_us",
    "TimeoutNow": "term",
    "ReadRequest": "term token",
    "ReadReply": "term token read_index",
    "BlocksRequest": "first through",
    "BlocksReply": "term first commit_index blocks",
    "RepairRequest": "index hash",
    "Forward": "number transactions",
    "ForwardRefusal": "number transaction_ids is_disk_full",
    "BlockRejection": "term index detail",
    "StateRequest": "term nonce",
    "StateReply": "term nonce last_term last_index is_confirmed",
    "SwitchRequest": "chain_format",
    "SwitchRefusal": "chain_format blockers",
}
"""The fields that each message had when it was first released."""


def test_every_message_is_listed():
    """Each struct of the module is in both the union that is decoded and in these tests."""
    defined = {
        value
        for value in vars(messages).values()
        if isinstance(value, type) and issubclass(value, messages.Message)
    } - {messages.Message}
    assert defined == {type(message) for message in EVERY_MESSAGE} == set(AnyMessage.__args__)
    between_replicas = {BlocksRequest, BlocksReply, RepairRequest, Forward, ForwardRefusal}
    between_replicas |= {SwitchRequest, SwitchRefusal}
    assert defined - between_replicas == set(RaftMessage.__args__)


@pytest.mark.parametrize("message", EVERY_MESSAGE, ids=lambda m: type(m).__name__)
def test_message_round_trips(message):
    raw = encode_message(message)
    assert message == decode_message(raw)
    assert raw == encode_message(decode_message(raw))


@pytest.mark.parametrize("message", EVERY_MESSAGE, ids=lambda m: type(m).__name__)
def test_messages_are_immutable(message):
    """The same message object may be in two queues."""
    field = message.__struct_fields__[0]
    with pytest.raises(AttributeError):
        setattr(message, field, 0)


@pytest.mark.parametrize("message", EVERY_MESSAGE, ids=lambda m: type(m).__name__)
def test_fields_of_a_later_version_are_ignored(message):
    """Two versions run in one cluster during an upgrade."""
    fields = msgspec.msgpack.decode(encode_message(message))
    later = msgspec.msgpack.encode([*fields, -1, {"x": [1]}])
    assert message == decode_message(later)


def test_added_fields_have_defaults():
    """Every field added after the first release has a default, so old messages still decode."""
    needed = {
        type(message).__name__: " ".join(
            field.name for field in msgspec.structs.fields(message) if field.required
        )
        for message in EVERY_MESSAGE
    }
    assert FIRST_FIELDS == needed


@pytest.mark.parametrize("message", EVERY_MESSAGE, ids=lambda m: type(m).__name__)
def test_missing_and_wrong_fields_are_refused(message):
    fields = msgspec.msgpack.decode(encode_message(message))
    required = len(FIRST_FIELDS[type(message).__name__].split())
    for wrong in (fields[:required], [*fields[:-1], {"x": 1}], fields[:1]):
        with pytest.raises(InvalidMessageError):
            decode_message(msgspec.msgpack.encode(wrong))


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"\xc1",
        b"not msgpack",
        msgspec.msgpack.encode(["Unknown", 1]),
        msgspec.msgpack.encode({"type": "VoteReply", "term": 1, "granted": True}),
        msgspec.msgpack.encode(["VoteReply", "1", True]),
        msgspec.msgpack.encode(["VoteReply", 1.5, True]),
        msgspec.msgpack.encode(["VoteReply", True, True]),
        msgspec.msgpack.encode(["VoteReply", None, True]),
        encode_message(VoteReply(1, granted=True, wall_us=0)) + b"\x00",
        encode_message(VoteReply(1, granted=True, wall_us=0)).replace(b"Vote", b"\x80ote"),
        b"\x91" * 100_000,
    ],
    ids=range(12),
)
def test_garbage_is_refused(raw):
    """Every decoding failure raises InvalidMessageError."""
    with pytest.raises(InvalidMessageError):
        decode_message(raw)


@pytest.mark.parametrize("number", [-1, -(1 << 63), LARGEST + 1, (1 << 64) - 1])
@pytest.mark.parametrize("position", [1, 2, 3])
def test_numbers_out_of_range_are_refused(position, number):
    """Terms, indexes and rounds are non-negative and can be incremented."""
    fields = ["Heartbeat", 1, 1, 1, 1]
    fields[position] = number
    with pytest.raises(InvalidMessageError, match=rf"at `\$\[{position}\]`"):
        decode_message(msgspec.msgpack.encode(fields))


def test_largest_numbers_are_accepted():
    message = Heartbeat(LARGEST, commit_index=LARGEST, round=LARGEST, fetch_through=0)
    assert message == decode_message(encode_message(message))


def decode_anything(raw):
    """Asserts that bytes decode to a message or raise InvalidMessageError."""
    try:
        message = decode_message(raw)
    except InvalidMessageError:
        return
    assert message == decode_message(encode_message(message))


@given(st.binary(max_size=200))
def test_no_bytes_raise_another_error(raw):
    decode_anything(raw)


@given(st.sampled_from(EVERY_MESSAGE), st.data())
def test_no_damaged_message_raises_another_error(message, data):
    """One byte is changed at any position."""
    raw = bytearray(encode_message(message))
    raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    decode_anything(bytes(raw))
