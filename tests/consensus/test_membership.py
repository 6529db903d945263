"""The genesis file, the genesis block, and the files and blocks that are rejected."""

import copy
import json

import msgspec
import pytest
from nacl.signing import SigningKey

from bitnexus.consensus.block import (
    MAX_TIMESTAMP_US,
    ZERO_HASH,
    InvalidBlockError,
    Rule,
    assemble_block,
    check_transaction,
    decode_block,
    encode_transaction,
)
from bitnexus.consensus.membership.members import (
    MAX_MEMBERS,
    Genesis,
    GenesisError,
    Member,
    dump_genesis,
    genesis_block,
    genesis_of,
    load_genesis,
)
from bitnexus.consensus.merkle import transactions_root

CREATED_US = 1_738_324_800_000_001


def key(number):
    """Return the public key of the numbered member."""
    return bytes(SigningKey(bytes([number]) * 32).verify_key)


def twin(public_key):
    """Return the Ed25519 key with the opposite sign, which has the same CURVE key."""
    return public_key[:-1] + bytes([public_key[-1] ^ 0x80])


def member(number):
    """Make a member whose name, key and addresses follow from its number."""
    return Member(
        name=f"node-{number}",
        public_key=key(number),
        peer=f"127.0.0.1:{7000 + number}",
        http=f"127.0.0.1:{8000 + number}",
    )


GENESIS = Genesis(name="test", created_us=CREATED_US, members=(member(1), member(2), member(3)))
BLOCK = genesis_block(GENESIS)


def document():
    """Return the values of a valid genesis file."""
    return {
        "name": "test",
        "created": "2025-01-31T12:00:00.000001Z",
        "members": [
            {
                "name": f"node-{number}",
                "public_key": key(number).hex(),
                "peer": f"127.0.0.1:{7000 + number}",
                "http": f"127.0.0.1:{8000 + number}",
            }
            for number in (1, 2, 3)
        ],
    }


# --- the file -----------------------------------------------------------------------------------


def test_a_file_is_read():
    assert GENESIS == load_genesis(json.dumps(document()))


def test_written_file_is_read_back():
    """The file round-trips and is plain JSON."""
    text = dump_genesis(GENESIS)

    assert document() == json.loads(text)
    assert GENESIS == load_genesis(text)
    assert text == dump_genesis(load_genesis(text))
    assert text.endswith("}\n")


@pytest.mark.parametrize(
    ("created_us", "created"),
    [
        (0, "1970-01-01T00:00:00.000000Z"),
        (999_999, "1970-01-01T00:00:00.999999Z"),
        (CREATED_US, "2025-01-31T12:00:00.000001Z"),
        (MAX_TIMESTAMP_US, "9999-12-31T23:59:59.999999Z"),
    ],
)
def test_every_microsecond_survives(created_us, created):
    """The creation time keeps its microseconds up to the last representable date."""
    genesis = Genesis("test", created_us, GENESIS.members)
    text = dump_genesis(genesis)

    assert created == json.loads(text)["created"]
    assert genesis == load_genesis(text)


def test_the_order_of_members_makes_no_difference():
    """Members are sorted by name, so the same file in another order is the same cluster."""
    shuffled = document()
    shuffled["members"].reverse()

    genesis = load_genesis(json.dumps(shuffled))

    assert ["node-1", "node-2", "node-3"] == [member.name for member in genesis.members]
    assert BLOCK == genesis_block(genesis)


@pytest.mark.parametrize(
    "address",
    ["localhost:1", "node_1.example.org:65535", "[::1]:7001", "10.0.0.1:7001", "a" * 250 + ":7001"],
)
def test_addresses_may_have_each_of_their_forms(address):
    changed = document()
    changed["members"][0]["peer"] = address

    assert address == load_genesis(json.dumps(changed)).members[0].peer


def test_a_cluster_may_have_one_member_or_nine():
    for count in (1, MAX_MEMBERS):
        members = tuple(member(number) for number in range(1, count + 1))
        genesis = Genesis("test", CREATED_US, members)

        assert genesis == load_genesis(dump_genesis(genesis))


def put(path, value):
    """Return the valid file with one value changed. `path` has the syntax used in errors."""
    changed = document()
    steps = path.replace("[", ".").replace("]", "").split(".")[1:]
    place = changed
    for step in steps[:-1]:
        place = place[int(step)] if step.isdigit() else place[step]
    last = int(steps[-1]) if steps[-1].isdigit() else steps[-1]
    place[last] = value
    return json.dumps(changed)


@pytest.mark.parametrize(
    ("path", "value", "detail"),
    [
        ("$.name", "", "must be 1 to 63 characters from a-z, 0-9 and -"),
        ("$.name", "Test", "must be 1 to 63 characters from a-z, 0-9 and -"),
        ("$.name", "test\n", "must be 1 to 63 characters from a-z, 0-9 and -"),
        ("$.name", "a" * 64, "must be 1 to 63 characters from a-z, 0-9 and -"),
        ("$.name", 7, "Expected `str`, got `int`"),
        ("$.name", float("nan"), "Expected `str`, got `float`"),
        ("$.created", None, "Expected `str`, got `null`"),
        ("$.created", "2025-01-31", "must be written as"),
        ("$.created", "2025-01-31T24:00:00.000000Z", "must be written as"),
        ("$.created", "2025-01-31T12:00:00Z", "must be written as"),
        ("$.created", "2025-01-31T12:00:00.000001+00:00", "must be written as"),
        ("$.created", "2025-01-31T12:00:00.000001Z\n", "must be written as"),
        ("$.created", "2025-01-31T12:00:00.00000\u0661Z", "must be written as"),
        ("$.created", "2025-02-30T12:00:00.000001Z", "day 30 must be in range"),
        ("$.created", "2025-01-31T23:59:60.000000Z", "second must be in"),
        ("$.created", "1969-12-31T23:59:59.999999Z", "must be between the years 1970 and 9999"),
        ("$.created", "0000-01-01T00:00:00.000000Z", "year"),
        ("$.members", {}, "Expected `array`, got `object`"),
        ("$.members", [], "must have 1 to 9 members, not 0"),
        ("$.members[1]", None, "Expected `object`, got `null`"),
        ("$.members[1].name", "node 2", "must be 1 to 63 characters from a-z, 0-9 and -"),
        ("$.members[1].name", "node-1", "duplicates the name of $.members[0]"),
        ("$.members[2].public_key", key(1).hex(), "duplicates the public_key of $.members[0]"),
        (
            "$.members[2].public_key",
            twin(key(1)).hex(),
            "duplicates the public_key of $.members[0]",
        ),
        ("$.members[1].public_key", key(2).hex().upper(), "must be 64 lower-case hex digits"),
        ("$.members[1].public_key", key(2).hex()[:-2], "must be 64 lower-case hex digits"),
        ("$.members[1].public_key", key(2).hex() + "00", "must be 64 lower-case hex digits"),
        ("$.members[1].public_key", "02" + "00" * 31, "is not an Ed25519 public key"),
        ("$.members[1].public_key", "00" * 32, "is not an Ed25519 public key"),
        ("$.members[2].peer", "127.0.0.1:7001", "duplicates the peer of $.members[0]"),
        ("$.members[0].peer", "127.0.0.1", "must be host:port"),
        ("$.members[0].peer", ":7001", "must be host:port"),
        ("$.members[0].peer", "::1:7001", "must be host:port"),
        ("$.members[0].peer", "_raft.example.org:7001", "must be host:port"),
        ("$.members[0].peer", "-n:7001", "must be host:port"),
        ("$.members[0].peer", ".n:7001", "must be host:port"),
        ("$.members[0].peer", "[...]:7001", "must have a valid IPv6 address between [ and ]"),
        ("$.members[0].http", "[::1::2]:7001", "must have a valid IPv6 address between [ and ]"),
        ("$.members[0].peer", "tcp://127.0.0.1:7001", "must be host:port"),
        ("$.members[0].peer", "127.0.0.1:\uff17\uff10\uff10\uff11", "must be host:port"),
        ("$.members[0].peer", "a" * 251 + ":7001", "must be host:port"),
        ("$.members[0].peer", "127.0.0.1:0", "must have a port from 1 to 65535"),
        ("$.members[0].http", "127.0.0.1:65536", "must have a port from 1 to 65535"),
        ("$.members[0].http", "127.0.0.1:8001\n", "must be host:port"),
    ],
)
def test_a_file_is_refused_with_the_path_of_its_fault(path, value, detail):
    with pytest.raises(GenesisError) as caught:
        load_genesis(put(path, value))

    assert path == caught.value.path
    assert detail in caught.value.detail
    assert f"{caught.value.path}: {caught.value.detail}" == str(caught.value)


def test_a_path_counts_members_as_the_file_does():
    """The path uses the order in the file, not the sorted order."""
    changed = document()
    changed["members"].reverse()
    changed["members"][0]["peer"] = "nowhere"

    with pytest.raises(GenesisError) as caught:
        load_genesis(json.dumps(changed))

    assert "$.members[0].peer" == caught.value.path


def test_too_many_members_are_refused():
    changed = document()
    changed["members"] = [
        {**changed["members"][0], "name": f"node-{number}"} for number in range(MAX_MEMBERS + 1)
    ]

    with pytest.raises(GenesisError, match=r"^\$\.members: must have 1 to 9 members, not 10"):
        load_genesis(json.dumps(changed))


@pytest.mark.parametrize(
    ("path", "field"), [("$", "extra"), ("$.members[1]", "role"), ("$.members[1]", "")]
)
def test_an_unknown_field_is_refused(path, field):
    """A misspelt field or a field of a later version is not ignored."""
    with pytest.raises(GenesisError) as caught:
        load_genesis(put(f"{path}.{field}", 1))

    assert (path, f"Object contains unknown field `{field}`") == (
        caught.value.path,
        caught.value.detail,
    )


@pytest.mark.parametrize(
    ("path", "field"), [("$", "name"), ("$", "members"), ("$.members[2]", "http")]
)
def test_a_missing_field_is_refused(path, field):
    changed = document()
    del (changed if path == "$" else changed["members"][2])[field]

    with pytest.raises(GenesisError) as caught:
        load_genesis(json.dumps(changed))

    assert (path, f"Object missing required field `{field}`") == (
        caught.value.path,
        caught.value.detail,
    )


@pytest.mark.parametrize(
    ("path", "name"), [("$", '"name": "test"'), ("$.members[1]", '"name": "node-2"')]
)
def test_duplicate_key_is_refused(path, name):
    """A duplicate key is rejected even if both values are equal."""
    text = json.dumps(document()).replace(name, f"{name}, {name}")

    with pytest.raises(GenesisError) as caught:
        load_genesis(text)

    assert path == caught.value.path
    assert "`name, given twice`" in caught.value.detail


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "nothing",
        "\ufeff{}",
        "[" * 100_000,
        "1" * 5_000,
        "null",
        "[]",
        '"\\ud800"',
        '{"\\ud800": 1}',
        '{"name": "\\ud800"}',
        "{}\n{}",
    ],
)
def test_invalid_genesis_file_is_refused(text):
    """Any invalid text raises GenesisError with the path of the whole file."""
    with pytest.raises(GenesisError) as caught:
        load_genesis(text)

    assert "$" == caught.value.path


@pytest.mark.parametrize(
    ("genesis", "path"),
    [
        (Genesis("test", CREATED_US, ()), "$.members"),
        (Genesis("test", -1, GENESIS.members), "$.created"),
        (Genesis("test", MAX_TIMESTAMP_US + 1, GENESIS.members), "$.created"),
        (Genesis("", CREATED_US, GENESIS.members), "$.name"),
        (Genesis("test", CREATED_US, (member(1), member(1))), "$.members[1].name"),
        (
            Genesis("test", CREATED_US, (Member("a", bytes(31), "a:1", "a:2"),)),
            "$.members[0].public_key",
        ),
    ],
)
def test_an_invalid_genesis_is_neither_written_nor_sealed(genesis, path):
    """A genesis built in code is validated like a file."""
    for use in (genesis_block, dump_genesis):
        with pytest.raises(GenesisError) as caught:
            use(genesis)

        assert path == caught.value.path


# --- the block ----------------------------------------------------------------------------------


def test_the_block_holds_the_document():
    """Block 0 is unsigned, has no parent, and contains the genesis document."""
    transaction = check_transaction(BLOCK.transactions[0])

    assert 1 == len(BLOCK.transactions)
    assert ("cluster", "genesis") == (transaction.user_id, transaction.kind)
    assert document() == msgspec.msgpack.decode(transaction.payload)
    assert (0, 0, CREATED_US) == (BLOCK.index, BLOCK.term, BLOCK.timestamp_us)
    assert ZERO_HASH == BLOCK.previous_hash
    assert ZERO_HASH == BLOCK.header.cluster_id
    assert ZERO_HASH == BLOCK.header.sealer
    assert bytes(64) == BLOCK.signature
    assert 0 == BLOCK.header.nonce


def test_genesis_is_recovered_from_its_block():
    assert GENESIS == genesis_of(decode_block(BLOCK.encode()))


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("$.name", "other"),
        ("$.created", "2025-01-31T12:00:00.000002Z"),
        ("$.members[0].http", "127.0.0.1:9"),
        ("$.members[2].peer", "127.0.0.1:9"),
        ("$.members[1].public_key", key(9).hex()),
        ("$.members[1].name", "node-20"),
    ],
)
def test_every_part_of_the_file_is_in_the_cluster_id(path, value):
    """Files that differ in any field give different clusters, which never communicate."""
    assert genesis_block(load_genesis(put(path, value))).hash != BLOCK.hash


def block_of(payload, **changes):
    """Make a self-consistent block 0 with any payload."""
    fields = {"transaction_id": bytes(16), "user_id": "cluster", "kind": "genesis"}
    transaction = encode_transaction(payload=payload, **fields)
    header = msgspec.structs.replace(
        BLOCK.header, transactions_root=transactions_root([transaction]), **changes
    )
    return assemble_block(header, bytes(64), [transaction])


def without(field):
    changed = copy.deepcopy(document())
    del changed[field]
    return changed


@pytest.mark.parametrize(
    ("block", "rule", "detail"),
    [
        (block_of(document(), index=1), Rule.INDEX, "has index 0, not 1"),
        (assemble_block(BLOCK.header, bytes(64), []), Rule.COUNT, "has 1 transaction, not 0"),
        (assemble_block(BLOCK.header, bytes(64), [b"noise"]), Rule.ENCODING, "transaction: "),
        (block_of(None), Rule.ENCODING, "$: Expected `object`, got `null`"),
        (block_of(without("name")), Rule.ENCODING, "$: Object missing required field `name`"),
        (block_of({**document(), "name": "A"}), Rule.ENCODING, "$.name: must be 1 to 63"),
        (block_of({**document(), "members": []}), Rule.ENCODING, "$.members: must have 1 to 9"),
        (block_of(document()), Rule.ENCODING, "the block does not match its genesis document"),
        (
            assemble_block(
                msgspec.structs.replace(BLOCK.header, nonce=1), bytes(64), BLOCK.transactions
            ),
            Rule.ENCODING,
            "the block does not match its genesis document",
        ),
        (
            assemble_block(BLOCK.header, b"\x01" * 64, BLOCK.transactions),
            Rule.ENCODING,
            "the block does not match its genesis document",
        ),
    ],
)
def test_block_that_differs_from_its_document_is_refused(block, rule, detail):
    """Block 0 must equal the block built from its document, byte for byte."""
    with pytest.raises(InvalidBlockError) as caught:
        genesis_of(block)

    assert rule is caught.value.rule
    assert detail in caught.value.detail


def test_unsorted_members_are_refused():
    """The canonical document lists the members sorted by name."""
    unsorted = document()
    unsorted["members"].reverse()

    with pytest.raises(InvalidBlockError, match="the block does not match its genesis document"):
        genesis_of(block_of(unsorted))
