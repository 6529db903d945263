"""Sealing, decoding and verifying blocks, with each rule violated in real bytes.

A forged block violates one rule and is otherwise valid. Its roots are recomputed and a member signs
it, so only the rule under test can reject it.
"""

from hashlib import sha256
from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from nacl.signing import SigningKey

from bitnexus.consensus.block import (
    FORMAT_VERSION,
    MAX_BLOCK_BYTES,
    MAX_BLOCK_TRANSACTIONS,
    MAX_TIMESTAMP_US,
    ZERO_HASH,
    Header,
    InvalidBlockError,
    Rule,
    Sealer,
    Tip,
    assemble_block,
    block_from_parts,
    check_content,
    decode_block,
    encode_transaction,
    tip_after,
    verify_block,
)
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.merkle import CompactRange, leaf_hash, root_of_leaves, transactions_root

PROPERTY = settings(deadline=None, derandomize=True, database=None)
KEYS = [SigningKey(bytes([number]) * 32) for number in (1, 2, 3)]
SEALERS = frozenset(bytes(key.verify_key) for key in KEYS)
STRANGER = SigningKey(bytes([9]) * 32)
CREATED_US = 1_700_000_000_000_000

GENESIS = genesis_block(
    Genesis(
        name="test",
        created_us=CREATED_US,
        members=tuple(
            Member(f"node-{n}", bytes(key.verify_key), f"127.0.0.1:700{n}", f"127.0.0.1:800{n}")
            for n, key in enumerate(KEYS)
        ),
    )
)
CLUSTER_ID = GENESIS.hash


def transaction(number):
    return encode_transaction(
        transaction_id=number.to_bytes(16),
        user_id="alice",
        kind="deposit",
        payload={"amount": number},
    )


TRANSACTIONS = [transaction(number) for number in range(5)]


def make_sealer(seed=1):
    return Sealer(KEYS[0], CLUSTER_ID, Random(seed))


def make_parent():
    """Return the tip of a chain of three blocks, the last of term 4."""
    sealer, tip = make_sealer(), tip_after(None, GENESIS)
    for term in (2, 4):
        block = sealer.seal(tip, term=term, transactions=TRANSACTIONS[:term], wall_us=CREATED_US)
        tip = tip_after(tip, block)
    return tip


PARENT = make_parent()


def fields_of(transactions):
    """Return the fields of a valid header for the block after `PARENT`."""
    return {
        "version": FORMAT_VERSION,
        "cluster_id": CLUSTER_ID,
        "index": PARENT.index + 1,
        "term": PARENT.term,
        "previous_hash": PARENT.hash,
        "transactions_root": transactions_root(transactions),
        "transaction_count": len(transactions),
        "history_root": PARENT.history.root(),
        "timestamp_us": PARENT.timestamp_us,
        "sealer": bytes(KEYS[1].verify_key),
        "nonce": 7,
    }


def forge(transactions=TRANSACTIONS, *, key=KEYS[1], **changes):
    """Encode and sign a block after `PARENT` with some header fields changed."""
    header_bytes = msgspec.msgpack.encode(list({**fields_of(transactions), **changes}.values()))
    body = msgspec.msgpack.encode(list(transactions))
    return pack(header_bytes, body, key=key)


def pack(header_bytes, body, *, key=KEYS[1]):
    """Sign a header and put the three parts of a block together."""
    signature = key.sign(sha256(header_bytes).digest()).signature
    return msgspec.msgpack.encode([header_bytes, signature, body])


def verify(raw):
    """Decode and verify a block after `PARENT`, as a follower does."""
    return verify_block(PARENT, decode_block(raw), cluster_id=CLUSTER_ID, sealers=SEALERS)


def verify_and_return(block):
    raw = block.encode()
    verify(raw)
    return decode_block(raw)


def rule_of(raw):
    """Verify a block that must be refused, and return the rule it breaks."""
    with pytest.raises(InvalidBlockError) as caught:
        verify(raw)
    assert f"{caught.value.rule}: {caught.value.detail}" == str(caught.value)
    return caught.value.rule


HEADER_BYTES, SIGNATURE, BODY = msgspec.msgpack.decode(forge())


# --- sealing and verifying ----------------------------------------------------------------------


def test_unchanged_forged_block_is_valid():
    """This shows that each rejection below is caused by its change."""
    raw = forge()

    tip = verify(raw)

    assert PARENT.index + 1 == tip.index
    assert decode_block(raw).hash == tip.hash


def test_a_sealed_block_follows_its_parent():
    """A seal fills in every field of the header, and the block passes every rule."""
    sealer = make_sealer()

    block = sealer.seal(PARENT, term=7, transactions=TRANSACTIONS, wall_us=CREATED_US + 5)

    expected = Header(
        version=1,
        cluster_id=CLUSTER_ID,
        index=3,
        term=7,
        previous_hash=PARENT.hash,
        transactions_root=transactions_root(TRANSACTIONS),
        transaction_count=5,
        history_root=PARENT.history.root(),
        timestamp_us=CREATED_US + 5,
        sealer=sealer.public_key,
        nonce=Random(1).getrandbits(64),
    )
    assert expected == block.header
    assert tuple(TRANSACTIONS) == block.transactions
    assert (3, 7) == (block.index, block.term)
    assert (PARENT.hash, CREATED_US + 5) == (block.previous_hash, block.timestamp_us)
    assert len(block.header_bytes) + 64 + len(block.body) == block.size_bytes
    assert tip_after(PARENT, block) == verify(block.encode())


def test_a_block_may_be_empty():
    """A new leader seals an empty block, whose root is the hash of the empty tree."""
    block = make_sealer().seal(PARENT, term=5, transactions=[], wall_us=0)

    assert sha256(b"").digest() == block.header.transactions_root
    assert () == verify_and_return(block).transactions


def test_timestamp_never_decreases():
    """A clock that is behind the parent's timestamp is overridden."""
    sealer = make_sealer()
    late = sealer.seal(PARENT, term=4, transactions=[], wall_us=PARENT.timestamp_us - 1)
    early = sealer.seal(PARENT, term=4, transactions=[], wall_us=PARENT.timestamp_us + 1)

    assert PARENT.timestamp_us == verify_and_return(late).timestamp_us
    assert PARENT.timestamp_us + 1 == verify_and_return(early).timestamp_us


def test_no_two_seals_share_a_hash():
    """Sealing the same transactions at the same index and time gives a different block."""
    sealer = make_sealer()
    blocks = [sealer.seal(PARENT, term=4, transactions=[], wall_us=0) for _ in range(3)]

    assert 3 == len({block.hash for block in blocks})


def test_the_largest_block_is_allowed():
    many = [b"t"] * MAX_BLOCK_TRANSACTIONS
    large = [bytes(MAX_BLOCK_BYTES - 6)]  # 6 bytes for the array and length prefixes
    for transactions in (many, large):
        block = make_sealer().seal(PARENT, term=4, transactions=transactions, wall_us=0)

        assert tuple(transactions) == verify_and_return(block).transactions


@pytest.mark.parametrize(
    "transactions", [[b""] * (MAX_BLOCK_TRANSACTIONS + 1), [bytes(MAX_BLOCK_BYTES - 5)]]
)
def test_sealing_an_oversized_block_fails(transactions):
    """An oversized block is a bug in the leader, which stops."""
    with pytest.raises(AssertionError):
        make_sealer().seal(PARENT, term=4, transactions=transactions, wall_us=0)


def test_sealing_for_an_earlier_term_fails():
    """A leader's log cannot end in a later term than its own."""
    with pytest.raises(AssertionError):
        make_sealer().seal(PARENT, term=3, transactions=[], wall_us=0)


def test_the_tip_covers_the_history():
    """After each block, the history is the tree over the hashes of all blocks so far."""
    sealer, tip = make_sealer(), tip_after(None, GENESIS)
    leaves = [leaf_hash(GENESIS.hash)]
    for number in range(1, 9):
        assert root_of_leaves(leaves) == tip.history.root()
        block = sealer.seal(tip, term=number, transactions=[], wall_us=0)
        assert root_of_leaves(leaves) == block.header.history_root
        tip = tip_after(tip, block)
        leaves.append(leaf_hash(block.hash))
        assert (number, number, block.hash) == (tip.index, tip.term, tip.hash)


def test_a_tip_is_the_end_of_its_own_history():
    """A mismatched history or a skipped block is a programming error."""
    block = make_sealer().seal(PARENT, term=4, transactions=[], wall_us=0)

    with pytest.raises(AssertionError):
        tip_after(None, block)
    with pytest.raises(AssertionError):
        Tip(index=1, term=1, hash=ZERO_HASH, timestamp_us=0, history=CompactRange.EMPTY)


# --- each rule ----------------------------------------------------------------------------------


OTHER_TRANSACTIONS = [
    [*TRANSACTIONS[:4], transaction(9)],
    [*TRANSACTIONS[1:], TRANSACTIONS[0]],
    [*TRANSACTIONS[:4], TRANSACTIONS[3]],
]
LONGER_HISTORY = PARENT.history.append(leaf_hash(ZERO_HASH))


@pytest.mark.parametrize(
    ("rule", "changes"),
    [
        (Rule.VERSION, {"version": FORMAT_VERSION + 1}),
        (Rule.VERSION, {"version": 0}),
        (Rule.CLUSTER, {"cluster_id": bytes(31) + b"\x01"}),
        *((Rule.INDEX, {"index": index}) for index in (0, 1, 2, 4, 2**64 - 1)),
        (Rule.PREVIOUS_HASH, {"previous_hash": GENESIS.hash}),
        (Rule.TERM, {"term": PARENT.term - 1}),
        (Rule.TIMESTAMP, {"timestamp_us": PARENT.timestamp_us - 1}),
        (Rule.TIMESTAMP, {"timestamp_us": MAX_TIMESTAMP_US + 1}),
        *((Rule.COUNT, {"transaction_count": count}) for count in (0, 4, 6, 2**64 - 1)),
        *(
            (Rule.TRANSACTIONS_ROOT, {"transactions_root": transactions_root(others)})
            for others in OTHER_TRANSACTIONS
        ),
        (Rule.HISTORY_ROOT, {"history_root": LONGER_HISTORY.root()}),
        (Rule.HISTORY_ROOT, {"history_root": CompactRange.EMPTY.root()}),
        (Rule.SEALER, {"sealer": bytes(STRANGER.verify_key), "key": STRANGER}),
        (Rule.SEALER, {"sealer": ZERO_HASH}),
    ],
)
def test_each_field_of_a_header_has_its_rule(rule, changes):
    """A block with one invalid field is rejected by the rule for that field."""
    assert rule is rule_of(forge(**changes))


def test_later_terms_and_times_are_allowed():
    """The limits are the largest term in a header and the last time in the calendar."""
    assert 2**64 - 1 == verify(forge(term=2**64 - 1)).term
    assert MAX_TIMESTAMP_US == verify(forge(timestamp_us=MAX_TIMESTAMP_US)).timestamp_us


def test_rule_signature():
    """A signature by another key, even another member's, or over another hash is refused."""
    other_nonce = msgspec.msgpack.encode(list({**fields_of(TRANSACTIONS), "nonce": 8}.values()))
    flipped = SIGNATURE[:-1] + bytes([SIGNATURE[-1] ^ 1])

    assert Rule.SIGNATURE is rule_of(forge(key=KEYS[2]))
    assert Rule.SIGNATURE is rule_of(forge(key=STRANGER))
    assert Rule.SIGNATURE is rule_of(msgspec.msgpack.encode([other_nonce, SIGNATURE, BODY]))
    assert Rule.SIGNATURE is rule_of(msgspec.msgpack.encode([HEADER_BYTES, flipped, BODY]))
    assert Rule.SIGNATURE is rule_of(msgspec.msgpack.encode([HEADER_BYTES, bytes(64), BODY]))


@pytest.mark.parametrize(
    "transactions",
    [
        [b""] * (MAX_BLOCK_TRANSACTIONS + 1),
        [bytes(MAX_BLOCK_BYTES - 5)],
        [bytes(64 * 1024)] * 16,
        [bytes(MAX_BLOCK_BYTES)] * 2,
    ],
    ids=["count", "body", "sum", "frame"],
)
def test_rule_size(transactions):
    assert Rule.SIZE is rule_of(forge(transactions))


# --- the encoding -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"\xc0",
        b"\x93",
        forge()[:-1],
        forge() + b"\xc0",
        b"\xdc\x00\x03" + forge()[1:],
        b"\x93\xc5\x00" + forge()[2:],
        msgspec.msgpack.encode([HEADER_BYTES, SIGNATURE]),
        msgspec.msgpack.encode([HEADER_BYTES, SIGNATURE, BODY, b""]),
        msgspec.msgpack.encode([HEADER_BYTES, SIGNATURE[:-1], BODY]),
        msgspec.msgpack.encode([HEADER_BYTES, SIGNATURE + b"\x00", BODY]),
        msgspec.msgpack.encode([HEADER_BYTES, SIGNATURE, None]),
        msgspec.msgpack.encode(["", SIGNATURE, BODY]),
        b"\x91" * 5_000,
    ],
)
def test_a_frame_in_another_encoding_is_refused(raw):
    """A truncated, padded, non-canonical or mistyped frame violates the rule ENCODING."""
    assert Rule.ENCODING is rule_of(raw)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc0",
        b"\x80",
        b"\x91\xa1a",
        b"\x91\x01",
        b"\x91\xc4\x02a",
        b"\x90\x90",
        b"\xdd\xff\xff\xff\xff",
        b"\xdc\x00\x01\xc4\x01a",
        b"\x91\xc5\x00\x01a",
    ],
)
def test_a_body_in_another_encoding_is_refused(body):
    """A body that is not the canonical array of byte strings breaks the rule ENCODING."""
    assert Rule.ENCODING is rule_of(pack(HEADER_BYTES, body))


@pytest.mark.parametrize(
    "header_bytes",
    [
        b"",
        b"\x80",
        HEADER_BYTES[:-1],
        HEADER_BYTES + b"\xc0",
        b"\xdc\x00\x0b" + HEADER_BYTES[1:],
        b"\x9b\xcc\x01" + HEADER_BYTES[2:],
        b"\x9a" + HEADER_BYTES[1:-1],
        b"\x9c" + HEADER_BYTES[1:] + b"\x07",
    ],
)
def test_a_header_in_another_encoding_is_refused(header_bytes):
    """A header with a field too few or too many, or with a long form, breaks the rule ENCODING."""
    assert Rule.ENCODING is rule_of(pack(header_bytes, BODY))


@pytest.mark.parametrize("field", Header.__struct_fields__)
@pytest.mark.parametrize("value", [-1, None, "text", bytes(31), bytes(33), 1.0, [], True])
def test_a_header_with_a_field_of_another_type_is_refused(field, value):
    """Numbers are not negative and hashes have 32 bytes; all else breaks the rule ENCODING."""
    assert Rule.ENCODING is rule_of(forge(**{field: value}))


def test_parts_as_they_are_stored_make_the_same_block():
    """A header, signature and body that are read separately give the original block."""
    block = decode_block(forge())

    assert block == block_from_parts(block.header_bytes, block.signature, block.body)
    assert block == assemble_block(block.header, block.signature, block.transactions)


@pytest.mark.parametrize(
    ("signature", "body", "rule"),
    [
        (bytes(63), BODY, Rule.ENCODING),
        (bytes(65), BODY, Rule.ENCODING),
        (bytes(64), bytes(MAX_BLOCK_BYTES + 1), Rule.SIZE),
    ],
)
def test_parts_from_a_damaged_disk_are_refused(signature, body, rule):
    """Parts of the wrong length are refused before they are decoded."""
    with pytest.raises(InvalidBlockError) as caught:
        block_from_parts(HEADER_BYTES, signature, body)

    assert rule is caught.value.rule


def test_content_is_checked_without_the_parent():
    """A store can check a block without its parent."""
    check_content(decode_block(forge()))
    swapped = block_from_parts(HEADER_BYTES, SIGNATURE, msgspec.msgpack.encode([b""] * 5))
    emptied = block_from_parts(HEADER_BYTES, SIGNATURE, b"\x90")

    with pytest.raises(InvalidBlockError, match=r"^transactions_root: "):
        check_content(swapped)
    with pytest.raises(InvalidBlockError, match=r"^count: 0 transactions, not 5"):
        check_content(emptied)


def refused_or_unchanged(raw):
    """Return True if the bytes raise the typed error or re-encode to themselves."""
    try:
        block = decode_block(raw)
    except InvalidBlockError as error:
        return error.rule in {Rule.ENCODING, Rule.SIZE}
    return raw == block.encode()


@settings(PROPERTY, max_examples=300)
@given(st.binary(max_size=300))
def test_random_bytes_raise_only_the_typed_error(noise):
    """Random bytes, as a block or as one of its parts, are rejected or round-trip exactly."""
    assert refused_or_unchanged(noise)
    assert refused_or_unchanged(pack(noise, BODY))
    assert refused_or_unchanged(pack(HEADER_BYTES, noise))


@settings(PROPERTY, max_examples=300)
@given(at=st.floats(0, 1, exclude_max=True), noise=st.binary(min_size=1, max_size=3))
def test_mutated_blocks_are_never_accepted(at, noise):
    """Overwriting, removing or inserting any bytes makes a block invalid."""
    raw = forge()
    place = int(at * len(raw))
    after = raw[place:]
    for mutant in (noise + after[len(noise) :], noise + after, noise, b""):
        if mutant != after:
            assert refused_or_unchanged(raw[:place] + mutant)
            rule_of(raw[:place] + mutant)
