"""Cluster members and the genesis file, which defines a cluster.

The genesis file lists the cluster's name and initial members. Block 0 is a function of that file
alone, and its hash is the cluster id. The file is therefore enough to rebuild block 0 and verify
the whole chain.
"""

import json
import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from ipaddress import AddressValueError, IPv6Address

import msgspec
from nacl.bindings import crypto_core_ed25519_is_valid_point

from bitnexus.consensus.block import (
    FORMAT_VERSION,
    HASH_BYTES,
    MAX_TIMESTAMP_US,
    SIGNATURE_BYTES,
    TRANSACTION_ID_BYTES,
    ZERO_HASH,
    Block,
    Header,
    InvalidBlockError,
    InvalidTransactionError,
    Rule,
    assemble_block,
    check_transaction,
    encode_transaction,
)
from bitnexus.consensus.errors import PicklableError
from bitnexus.consensus.membership.rules import MAX_ADDRESS_BYTES
from bitnexus.consensus.merkle import EMPTY_ROOT, transactions_root
from bitnexus.consensus.transaction import CLUSTER_USER_ID as CLUSTER_USER_ID  # noqa: PLC0414 - exported here

MAX_MEMBERS = 9
GENESIS_KIND = "genesis"

_NAME = re.compile(r"[a-z0-9-]{1,63}")
# A host name, an IPv4 address or a bracketed IPv6 address, followed by a port. libzmq requires a
# name to start with a letter or a digit.
_ADDRESS = re.compile(r"(?:[A-Za-z0-9][A-Za-z0-9._-]*|\[([0-9A-Fa-f:.]+)\]):([0-9]{1,5})")
_CREATED = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T(?!24)[0-9]{2}:[0-9]{2}:[0-9]{2}\.[0-9]{6}Z")
_PUBLIC_KEY_HEX = re.compile(rf"[0-9a-f]{{{2 * HASH_BYTES}}}")
_MAX_PORT = 65_535
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)


class GenesisError(PicklableError, ValueError):
    """The genesis is invalid.

    `path` is the JSON path of the error, such as `$.members[1].peer`, and `detail` describes it.
    """

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(f"{path}: {detail}")
        self.path = path
        self.detail = detail


class Member(msgspec.Struct, frozen=True):
    """A cluster member: its name, Ed25519 public key, and peer and HTTP addresses (host:port)."""

    name: str
    public_key: bytes
    peer: str
    http: str


class Genesis(msgspec.Struct, frozen=True):
    """A cluster's initial configuration. Members are sorted by name."""

    name: str
    created_us: int
    members: tuple[Member, ...]

    def __post_init__(self) -> None:
        """Sort the members, so that their order in the file does not affect the cluster id."""
        ordered = tuple(sorted(self.members, key=lambda member: member.name))
        msgspec.structs.force_setattr(self, "members", ordered)

    def validate(self) -> None:
        """Validate the names, time, keys and addresses. Raises GenesisError."""
        _validate(self.name, self.created_us, self.members)


class _MemberDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A member in the genesis file, with its key in hex."""

    name: str
    public_key: str
    peer: str
    http: str


class _GenesisDocument(msgspec.Struct, forbid_unknown_fields=True):
    """The genesis file. `created` is an RFC 3339 time in UTC with microseconds."""

    name: str
    created: str
    members: list[_MemberDocument]


def genesis_block(genesis: Genesis) -> Block:
    """Build block 0, whose hash is the cluster id. Raises GenesisError for an invalid genesis.

    The block is unsigned, because no signer is trusted before the cluster exists. It is verified by
    its hash.
    """
    genesis.validate()
    transaction = _genesis_transaction(genesis)
    header = Header(
        version=FORMAT_VERSION,
        cluster_id=ZERO_HASH,
        index=0,
        term=0,
        previous_hash=ZERO_HASH,
        transactions_root=transactions_root([transaction]),
        transaction_count=1,
        history_root=EMPTY_ROOT,
        timestamp_us=genesis.created_us,
        sealer=ZERO_HASH,
        nonce=0,
    )
    return assemble_block(header, bytes(SIGNATURE_BYTES), [transaction])


def genesis_of(block: Block) -> Genesis:
    """Decode the genesis from block 0.

    Raises InvalidBlockError unless the block is exactly the output of `genesis_block`.
    """
    if block.index != 0:
        raise InvalidBlockError(Rule.INDEX, f"a genesis block has index 0, not {block.index}")
    if len(block.transactions) != 1:
        detail = f"a genesis block has 1 transaction, not {len(block.transactions)}"
        raise InvalidBlockError(Rule.COUNT, detail)
    try:
        transaction = check_transaction(block.transactions[0])
        genesis = Genesis(*_from_document(msgspec.msgpack.decode(transaction.payload)))
        expected = genesis_block(genesis)
    except (InvalidTransactionError, GenesisError) as error:
        raise InvalidBlockError(Rule.ENCODING, str(error)) from None
    if block != expected:
        raise InvalidBlockError(Rule.ENCODING, "the block does not match its genesis document")
    return genesis


def load_genesis(text: str) -> Genesis:
    """Parse a genesis file. Raises GenesisError with the JSON path of the first error.

    Parsing is strict. It rejects unknown and duplicate fields, other formats of a time or a key,
    and public keys that are not on the curve.
    """
    try:
        document = json.loads(text, object_pairs_hook=_mark_duplicates)
    except (ValueError, RecursionError) as error:
        raise GenesisError("$", f"is not JSON: {error}") from None
    name, created_us, members = _from_document(document)
    for position, member in enumerate(members):
        if not crypto_core_ed25519_is_valid_point(member.public_key):
            path = f"$.members[{position}].public_key"
            raise GenesisError(path, "is not an Ed25519 public key")
    return Genesis(name, created_us, members)


def dump_genesis(genesis: Genesis) -> str:
    """Return the text of a genesis file, which `load_genesis` can read back."""
    genesis.validate()
    return json.dumps(_to_document(genesis), indent=2, ensure_ascii=False) + "\n"


def check_members(members: Sequence[Member]) -> None:
    """Validate the member count and each member, and reject duplicate names, keys and addresses.

    Only peer addresses must be unique. Raises GenesisError, whose path follows the given order.
    """
    if not 1 <= len(members) <= MAX_MEMBERS:
        raise GenesisError("$.members", f"must have 1 to {MAX_MEMBERS} members, not {len(members)}")
    for position, member in enumerate(members):
        _check_member(f"$.members[{position}]", member)
    _check_unique("name", [member.name for member in members])
    _check_unique("public_key", [without_sign(member.public_key) for member in members])
    _check_unique("peer", [member.peer for member in members])


def without_sign(public_key: bytes) -> bytes:
    """Return a public key with its sign bit cleared.

    Two keys that differ only in that bit map to the same Curve25519 key, so peers could not
    distinguish their members. Two key pairs never collide this way by chance.
    """
    return public_key[:-1] + bytes([public_key[-1] & 0x7F])


def _genesis_transaction(genesis: Genesis) -> bytes:
    """Encode the only transaction of block 0. Its id is derived from its payload."""
    payload = _to_document(genesis)
    encoded = msgspec.msgpack.encode(payload, order="sorted")
    return encode_transaction(
        transaction_id=sha256(encoded).digest()[:TRANSACTION_ID_BYTES],
        user_id=CLUSTER_USER_ID,
        kind=GENESIS_KIND,
        payload=payload,
    )


def _to_document(genesis: Genesis) -> dict[str, object]:
    """Return the genesis as the JSON values of its file."""
    created = _EPOCH + timedelta(microseconds=genesis.created_us)
    members = [
        {
            "name": member.name,
            "public_key": member.public_key.hex(),
            "peer": member.peer,
            "http": member.http,
        }
        for member in genesis.members
    ]
    return {
        "name": genesis.name,
        "created": created.isoformat(timespec="microseconds").replace("+00:00", "Z"),
        "members": members,
    }


def _from_document(document: object) -> tuple[str, int, tuple[Member, ...]]:
    """Validate a genesis document and return its name, created_us and members.

    The members stay in file order, so that the paths in a GenesisError match the file.
    """
    try:
        parsed = msgspec.convert(document, _GenesisDocument)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        # msgspec ends its message with the path: "Expected `str`, got `int` - at `$.name`".
        detail, _, path = str(error).partition(" - at `")
        raise GenesisError(path.rstrip("`") or "$", detail) from None
    members = tuple(
        Member(
            name=member.name,
            public_key=_parse_key(f"$.members[{position}].public_key", member.public_key),
            peer=member.peer,
            http=member.http,
        )
        for position, member in enumerate(parsed.members)
    )
    created_us = _parse_created(parsed.created)
    _validate(parsed.name, created_us, members)
    return parsed.name, created_us, members


def _mark_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object, renaming a duplicate key so that it is reported as an unknown field.

    The JSON parser cannot report a path, but the check for unknown fields can.
    """
    built: dict[str, object] = {}
    for key, value in pairs:
        built[f"{key}, given twice" if key in built else key] = value
    return built


def _parse_created(text: str) -> int:
    """Read an RFC 3339 time in UTC with microseconds, as microseconds since 1970."""
    if not _CREATED.fullmatch(text):
        raise GenesisError("$.created", "must be written as 2025-01-31T12:00:00.000000Z")
    try:
        created = datetime.fromisoformat(text)
    except ValueError as error:
        raise GenesisError("$.created", str(error)) from None
    return (created - _EPOCH) // _MICROSECOND


def _parse_key(path: str, text: str) -> bytes:
    """Read a public key in lower-case hex."""
    if not _PUBLIC_KEY_HEX.fullmatch(text):
        raise GenesisError(path, f"must be {2 * HASH_BYTES} lower-case hex digits")
    return bytes.fromhex(text)


def _validate(name: str, created_us: int, members: Sequence[Member]) -> None:
    """Validate the names, time, keys and addresses. Error paths use the given member order."""
    _check_name("$.name", name)
    if not 0 <= created_us <= MAX_TIMESTAMP_US:
        raise GenesisError("$.created", "must be between the years 1970 and 9999")
    check_members(members)


def _check_unique(field: str, values: Sequence[str | bytes]) -> None:
    """Check that no two members have the same value in a field."""
    for position, value in enumerate(values):
        first = values.index(value)
        if first != position:
            detail = f"duplicates the {field} of $.members[{first}]"
            raise GenesisError(f"$.members[{position}].{field}", detail)


def _check_name(path: str, name: str) -> None:
    """Check the name of a cluster or of a member."""
    if not _NAME.fullmatch(name):
        raise GenesisError(path, "must be 1 to 63 characters from a-z, 0-9 and -")


def _check_member(path: str, member: Member) -> None:
    """Validate one member's name, key length and addresses."""
    _check_name(f"{path}.name", member.name)
    if len(member.public_key) != HASH_BYTES:
        raise GenesisError(f"{path}.public_key", f"must be {HASH_BYTES} bytes")
    _check_address(f"{path}.peer", member.peer)
    _check_address(f"{path}.http", member.http)


def _check_address(path: str, address: str) -> None:
    """Check an address of the form host:port."""
    match = _ADDRESS.fullmatch(address)
    if match is None or len(address) > MAX_ADDRESS_BYTES:
        raise GenesisError(path, "must be host:port")
    if match[1] is not None and not _is_ipv6(match[1]):
        raise GenesisError(path, "must have a valid IPv6 address between [ and ]")
    if not 1 <= int(match[2]) <= _MAX_PORT:
        raise GenesisError(path, f"must have a port from 1 to {_MAX_PORT}")


def _is_ipv6(host: str) -> bool:
    try:
        IPv6Address(host)
    except AddressValueError:
        return False
    return True
