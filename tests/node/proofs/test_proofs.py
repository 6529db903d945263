"""Golden heads and proofs, and every way in which verification can fail.

The tests recompute each proof with their own implementation of RFC 6962, which shares no code with
the ledger.
"""

import json
from base64 import b64decode, b64encode
from hashlib import sha256
from pathlib import Path
from uuid import UUID

import msgspec
import pytest
from nacl.signing import SigningKey, VerifyKey

from bitnexus.consensus import block as block_module
from bitnexus.consensus.block import MAX_TIMESTAMP_US, Sealer, tip_after
from bitnexus.consensus.membership.members import Member
from bitnexus.node.proofs.shapes import Consistency
from bitnexus.node.proofs.signed_head import Head, HeadError, key_id, origin_of, parse_head
from bitnexus.node.proofs.verify import ProofError, check_consistency
from bitnexus.node.protocol.outcomes import NodeReceipt
from tests.node.fake_chain import raw_of
from tests.node.fake_ledger import FakeNode
from tests.support.own_cluster import verify_proof

VECTORS = json.loads(
    (Path(__file__).parents[2] / "vectors" / "proof.json").read_text(encoding="utf-8")
)
NODE4 = Member("node4", bytes(SigningKey(b"4" * 32).verify_key), "h:7004", "h:8004")
WANTED = 3
"""The number of the proved transaction, in a block of five."""


async def make_node():
    """A chain of six blocks: transactions, two changes of the members, and more transactions."""
    node = FakeNode()
    node.seal([raw_of(number) for number in range(1, 6)])
    await node.administration.add(NODE4, timeout_s=1)
    node.seal([raw_of(number) for number in range(6, 9)])
    await node.administration.remove("node4", timeout_s=1)
    node.seal([raw_of(9)])
    return node


async def prove(node, number=WANTED, size=6):
    """The proof of a transaction, as JSON."""
    status = await node.receipt_status(bytes([number]) * 16)
    assert status.receipt is not None
    proof = await node.proving.transaction(status.receipt, size)
    return json.loads(msgspec.json.encode(proof))


def refusal_of(document, **against):
    """Return the error message for an invalid proof."""
    with pytest.raises(ProofError) as caught:
        verify_proof(json.dumps(document), **against)
    return str(caught.value)


# RFC 6962, section 2.1, word for word.


def tree_hash(leaves):
    """Compute MTH of RFC 6962."""
    if not leaves:
        return sha256().digest()
    if len(leaves) == 1:
        return sha256(b"\x00" + leaves[0]).digest()
    k = largest_power_below(len(leaves))
    return sha256(b"\x01" + tree_hash(leaves[:k]) + tree_hash(leaves[k:])).digest()


def path_of(m, leaves):
    """Compute PATH of RFC 6962."""
    if len(leaves) == 1:
        return []
    k = largest_power_below(len(leaves))
    if m < k:
        return [*path_of(m, leaves[:k]), tree_hash(leaves[k:])]
    return [*path_of(m - k, leaves[k:]), tree_hash(leaves[:k])]


def subproof(m, leaves, *, b):
    """Compute SUBPROOF of RFC 6962."""
    if m == len(leaves):
        return [] if b else [tree_hash(leaves)]
    k = largest_power_below(len(leaves))
    if m <= k:
        return [*subproof(m, leaves[:k], b=b), tree_hash(leaves[k:])]
    return [*subproof(m - k, leaves[k:], b=False), tree_hash(leaves[:k])]


def largest_power_below(n):
    """Compute k of RFC 6962, the largest power of two below n."""
    k = 1
    while 2 * k < n:
        k *= 2
    return k


# The note


def test_a_signature_of_another_implementation_verifies():
    """The note in the documentation of Go's `sumdb/note`: its key id, text and signature."""
    golden = VECTORS["note"]
    key = b64decode(golden["key"])
    assert 1 == key[0]
    assert golden["key_id"] == key_id(golden["name"], key[1:]).hex()
    text, _, line = golden["note"].rpartition("\n\n")
    signature = b64decode(line.split(" ")[2])
    assert golden["key_id"] == signature[:4].hex()
    VerifyKey(key[1:]).verify((text + "\n").encode(), signature[4:])


def test_the_head_of_the_specification_is_read():
    """The example of C2SP `tlog-checkpoint` round-trips byte for byte."""
    signed = parse_head(VECTORS["checkpoint"])
    assert ("example.com/behind-the-sofa", 20852163) == (signed.head.origin, signed.head.size)
    assert VECTORS["checkpoint"] == f"{signed.head.text}\n" + VECTORS["checkpoint"].split("\n\n")[1]
    assert [("example.com/behind-the-sofa", "033de0ae")] == [
        (name, raw[:4].hex()) for name, raw in signed.signatures
    ]


def test_a_head_is_signed_as_the_specification_says():
    """The note has three text lines, an empty line, and a signature line over the text."""
    key = SigningKey(bytes(32))
    head = Head(origin_of(b"\x07" * 32), 12, b"\x01" * 32)
    note = head.signed(key)
    text, line = note.split("\n\n")
    root = b64encode(b"\x01" * 32).decode()
    assert f"bitnexus-ledger/{'07' * 32}\n12\n{root}" == text
    dash, name, encoded = line.rstrip("\n").split(" ")
    assert ("—", head.origin) == (dash, name)
    raw = b64decode(encoded)
    public = bytes(key.verify_key)
    assert sha256(name.encode() + b"\n\x01" + public).digest()[:4] == raw[:4]
    key.verify_key.verify((text + "\n").encode(), raw[4:])
    assert public == parse_head(note).verify([b"\x02" * 32, public])


OTHERS = [
    ("the head is not signed by any known key", lambda note: note.replace("— bitnexus", "— other")),
    ("is invalid", lambda note: note.replace("\n12\n", "\n13\n")),
    ("the size is not a whole number", lambda note: note.replace("\n12\n", "\n012\n")),
    ("the size is not a whole number", lambda note: note.replace("\n12\n", "\n-1\n")),
    ("the size is not a whole number", lambda note: note.replace("\n12\n", f"\n{'9' * 20}\n")),
    ("the root is not 32 bytes", lambda note: note.replace("AQ", "A", 1)),
    ("the root is not 32 bytes", lambda note: note.replace("AQE=\n", "AQF=\n", 1)),
    ("followed by signatures", lambda note: note[:-1]),
    ("followed by signatures", lambda note: note.replace("\n\n", "\n")),
    ("signature line is malformed", lambda note: note.replace("— ", "- ")),
    ("signature line is malformed", lambda note: note.rpartition(" ")[0] + " AAAA\n"),
    ("followed by signatures", lambda note: note + "\n"),
    ("a control character", lambda note: note.replace("\n12", "\r\n12")),
    ("expected lines for", lambda note: "\n" + note),
    ("is larger than", lambda note: note + "— a " + "A" * 65536 + "\n"),
]


@pytest.mark.parametrize(("reason", "change"), OTHERS)
def test_another_note_is_refused(reason, change):
    key = SigningKey(bytes(32))
    note = change(Head(origin_of(bytes(32)), 12, b"\x01" * 32).signed(key))
    with pytest.raises(HeadError, match=reason):
        parse_head(note).verify([bytes(key.verify_key)])


def test_signatures_of_others_are_ignored():
    """Witnesses add such signatures alongside the known signature."""
    one, other = SigningKey(bytes(32)), SigningKey(b"\x09" * 32)
    head = Head(origin_of(bytes(32)), 12, b"\x01" * 32)
    line = head.signed(other).rpartition("\n\n")[2]
    note = head.signed(one) + line + line.replace("bitnexus-ledger", "marker.example")
    public = bytes(one.verify_key)
    assert public == parse_head(note).verify([public])
    assert bytes(other.verify_key) == parse_head(note).verify([bytes(other.verify_key)])


# Proofs


@pytest.mark.asyncio
async def test_head_and_proof_are_the_golden_ones():
    """These bytes never change within a format: proofs are kept for years."""
    node = await make_node()
    assert VECTORS["head"] == await node.proving.head(6)
    assert VECTORS["proof"] == await prove(node)
    assert VECTORS["consistency"] == json.loads(
        msgspec.json.encode(await node.proving.consistency(3, 6))
    )


def test_the_golden_proof_verifies():
    proved = verify_proof(json.dumps(VECTORS["proof"]))
    assert VECTORS["proof"]["cluster_id"] == proved.cluster_id.hex()
    assert (1, 2, raw_of(WANTED)) == (proved.index, proved.position, proved.raw)
    assert ("alice", "node1", 6) == (
        proved.transaction.user_id,
        proved.signer.name,
        proved.head.size,
    )


def test_the_golden_proof_verifies_with_independent_code():
    """The test recomputes the hashes, positions, roots and signatures independently."""
    proof = VECTORS["proof"]
    headers = [bytes.fromhex(one["header"]) for one in proof["members"]]
    block = bytes.fromhex(proof["block"]["header"])
    assert proof["cluster_id"] == sha256(headers[0]).hexdigest()
    fields = msgspec.msgpack.decode(block)
    leaf = sha256(b"\x00" + bytes.fromhex(proof["transaction"])).digest()
    assert fields[5] == root_from_path(
        leaf, proof["position"], fields[6], proof["transaction_path"]
    )
    root = b64decode(proof["head"].split("\n")[2])
    for each in (proof["block"], *proof["members"]):
        block_hash = sha256(bytes.fromhex(each["header"])).digest()
        leaf = sha256(b"\x00" + block_hash).digest()
        assert root == root_from_path(leaf, each["index"], proof["size"], each["history_path"])
        if each["index"]:
            sealer = VerifyKey(msgspec.msgpack.decode(bytes.fromhex(each["header"]))[9])
            sealer.verify(block_hash, bytes.fromhex(each["signature"]))


def root_from_path(leaf, index, size, path):
    """Return the root that an inclusion path leads to, by inverting the recursion of RFC 6962."""
    if size == 1:
        assert [] == path
        return leaf
    k = largest_power_below(size)
    last = bytes.fromhex(path[-1])
    if index < k:
        return sha256(b"\x01" + root_from_path(leaf, index, k, path[:-1]) + last).digest()
    return sha256(b"\x01" + last + root_from_path(leaf, index - k, size - k, path[:-1])).digest()


@pytest.mark.asyncio
async def test_every_transaction_is_proved_at_every_size():
    """Paths and roots are those that RFC 6962 defines."""
    node = await make_node()
    hashes = [block.hash for block in node.blocks]
    for block in node.blocks:
        for position, raw in enumerate(block.transactions):
            if block.index not in {1, 3, 5}:
                continue
            for size in range(block.index + 1, len(hashes) + 1):
                proof = await prove(node, raw[3], size)
                expected = [one.hex() for one in path_of(position, list(block.transactions))]
                assert expected == proof["transaction_path"]
                history = [one.hex() for one in path_of(block.index, hashes[:size])]
                assert history == proof["block"]["history_path"]
                proved = verify_proof(json.dumps(proof), cluster_id=node.cluster_id)
                assert (tree_hash(hashes[:size]), raw) == (proved.head.root, proved.raw)


@pytest.mark.asyncio
async def test_a_removed_member_can_still_sign_a_head():
    """The block that added the member links its key to the cluster id, unlike an unknown key."""
    node = await make_node()
    proof = await prove(node)
    head = parse_head(proof["head"]).head
    proof["head"] = head.signed(SigningKey(b"4" * 32))
    assert "node4" == verify_proof(json.dumps(proof)).signer.name
    proof["head"] = head.signed(SigningKey(b"5" * 32))
    assert "head: the head is not signed by any known key" == refusal_of(proof)


def flip(text):
    """Other bytes of the same length."""
    return text[:-1] + ("0" if text[-1] != "0" else "1")


def tampered():
    """Return an altered value for each field of the golden proof, with the expected error."""
    cases = [
        ("format", "$: malformed proof", ["bitnexus-proof/4"]),
        ("format", "format: is bitnexus-proof/2, but the members require", ["bitnexus-proof/2"]),
        ("cluster_id", "head: the head belongs to another cluster", ["00" * 32]),
        ("id", "id: does not match the transaction's id", [str(UUID(int=1))]),
        ("position", "transaction_path: the transaction does not match", [0, 3, 4, 5, 1 << 70]),
        ("size", "size: is ", [5, 7]),
    ]
    return [
        pytest.param(field, value, reason, id=f"{field}-{number}")
        for field, reason, values in cases
        for number, value in enumerate(values)
    ]


@pytest.mark.parametrize(("field", "value", "reason"), tampered())
def test_a_field_that_was_changed_is_named(field, value, reason):
    document = {**VECTORS["proof"], field: value}
    assert refusal_of(document).startswith(reason)


def places(document, path=()):
    """The paths of all strings, numbers and lists in a document."""
    found = [path] if path else []
    if isinstance(document, dict):
        return [one for key in document for one in places(document[key], (*path, key))]
    if isinstance(document, list):
        found += [one for key, each in enumerate(document) for one in places(each, (*path, key))]
    return found


def at(document, path):
    for key in path:
        document = document[key]
    return document


@pytest.mark.parametrize("path", places(VECTORS["proof"]), ids=str)
def test_any_altered_field_is_refused(path):
    """Strings are altered, cut and extended, numbers are incremented, and lists are cut."""
    value = at(VECTORS["proof"], path)
    others = []
    if isinstance(value, str):
        others = [flip(value), value[:-2], value + "00", value.upper(), ""]
        others = [other for other in others if other != value]
    elif isinstance(value, int):
        others = [value + 1, -1]
    else:
        others = [value[1:], value[:-1], [*value, value[-1]]] if value else [["00" * 32]]
        if path == ("members",):
            others.remove(value[:-1])  # a separate test covers this case
    for other in others:
        document = json.loads(json.dumps(VECTORS["proof"]))
        at(document, path[:-1])[path[-1]] = other
        refusal = refusal_of(document)
        assert ": " in refusal, "a place and a reason"


def test_a_proof_of_another_cluster_is_refused():
    """The proof is otherwise valid."""
    reason = refusal_of(VECTORS["proof"], cluster_id=b"\x01" * 32)
    assert reason.startswith("cluster_id: the proof belongs to another cluster")


@pytest.mark.asyncio
async def test_a_block_sealed_by_a_non_member_is_refused():
    """A non-member extends the chain, and a member signs the head."""
    node = await make_node()
    stranger = SigningKey(b"\x08" * 32)
    node._sealer = Sealer(stranger, node.cluster_id, node._sealer._random)
    node.seal([raw_of(20)])
    reason = refusal_of(await prove(node, 20, 7))
    assert f"block.header: the sealer {bytes(stranger.verify_key).hex()} was not a member" == reason


@pytest.mark.asyncio
async def test_a_time_that_no_block_may_have_is_refused():
    """A single member can seal and sign such a block, but no follower would accept it."""
    node = await make_node()
    raw = raw_of(20)
    block = node._sealer.seal(node._tip, term=1, transactions=[raw], wall_us=MAX_TIMESTAMP_US + 1)
    node.blocks.append(block)
    node._tip = tip_after(node._tip, block)
    receipt = NodeReceipt(raw[3:19], block.index, 0, block.hash, block.timestamp_us)
    proof = json.loads(msgspec.json.encode(await node.proving.transaction(receipt, 7)))
    expected = f"block.header: the timestamp {block.timestamp_us} is out of range"
    assert expected == refusal_of(proof)


@pytest.mark.asyncio
@pytest.mark.parametrize("version", [0, 2])
async def test_a_block_of_an_unknown_version_is_refused(version, monkeypatch):
    """The block has the fields of version 1, which may mean something else in its version."""
    node = await make_node()
    monkeypatch.setitem(block_module.Sealer.seal.__kwdefaults__, "version", version)
    node.seal([raw_of(20)])
    proof = await prove(node, 20, 7)
    assert f"block.header: block format {version} is not supported (expected 1)" == refusal_of(
        proof
    )


@pytest.mark.asyncio
async def test_a_block_that_changes_members_cannot_be_passed_off():
    """The block is omitted, reordered or replaced."""
    node = await make_node()
    proof = await prove(node)
    genesis, added, removed = proof["members"]
    plain = await prove(node, 9)
    other = {**plain["block"], "transaction": plain["transaction"]}
    wrong = {
        "hash does not match the cluster id": [added, removed],
        "changes are out of order": [genesis, added, added],
        "node4 is not a member": [genesis, removed],
        "is not a membership change": [genesis, added, removed, other],
    }
    for reason, members in wrong.items():
        assert reason in refusal_of({**proof, "members": members})


@pytest.mark.asyncio
async def test_omitting_the_last_change_admits_no_new_signer():
    """A proof cannot rule out later changes, but omitting one can only hide a removal."""
    node = await make_node()
    proof = await prove(node)
    assert verify_proof(json.dumps({**proof, "members": proof["members"][:2]})).index == 1
    head = parse_head(proof["head"]).head
    proof["head"] = head.signed(SigningKey(b"4" * 32))
    assert "head: the head is not signed by any known key" == refusal_of(
        {**proof, "members": proof["members"][:1]}
    )


@pytest.mark.asyncio
async def test_transaction_of_block_0_can_be_proved():
    """Block 0 is unsigned and is proved by its hash, so a signature on it is refused."""
    node = await make_node()
    genesis = node.blocks[0]
    receipt = NodeReceipt(genesis.transactions[0][3:19], 0, 0, genesis.hash, genesis.timestamp_us)
    proof = json.loads(msgspec.json.encode(await node.proving.transaction(receipt, 6)))
    assert (0, "genesis") == (
        verify_proof(json.dumps(proof)).index,
        verify_proof(json.dumps(proof)).transaction.kind,
    )
    proof["block"]["signature"] = "01" * 64
    assert refusal_of(proof).startswith("block.signature: block 0 must not have a signature")


@pytest.mark.asyncio
async def test_duplicate_key_in_a_proof_as_a_node_encodes_it_is_refused():
    node = await make_node()
    genesis = node.blocks[0]
    receipt = NodeReceipt(genesis.transactions[0][3:19], 0, 0, genesis.hash, genesis.timestamp_us)
    raw = msgspec.json.encode(await node.proving.transaction(receipt, 6))
    with pytest.raises(ProofError, match="duplicate key 'index'"):
        verify_proof(raw.replace(b'"index":0', b'"index":1,"index":0'))


@pytest.mark.parametrize("raw", [b"", b"{}", b"[]", b"\xff", b"[" * 100_000, b'{"format":1}'])
def test_malformed_proof_is_refused(raw):
    with pytest.raises(ProofError, match=r"\$: malformed proof"):
        verify_proof(raw)


def test_a_proof_that_is_too_large_is_not_read():
    with pytest.raises(ProofError, match="is larger than"):
        verify_proof(b" " * ((16 << 20) + 1))


# Consistency


@pytest.mark.asyncio
async def test_every_pair_of_sizes_is_consistent():
    """The paths are those that RFC 6962 defines."""
    node = await make_node()
    hashes = [block.hash for block in node.blocks]
    for new in range(1, len(hashes) + 1):
        for old in range(1, new + 1):
            answer = await node.proving.consistency(old, new)
            assert [one.hex() for one in subproof(old, hashes[:new], b=True)] == answer.path
            known = parse_head(await node.proving.head(old)).head
            assert tree_hash(hashes[:new]) == check_consistency(answer, old=known).head.root


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"old_root": "00" * 32}, "old_root: does not match the given old head"),
        ({"new_root": "00" * 32}, "head: does not match new_size and new_root"),
        ({"old_size": 2}, "old_root: does not match the given old head"),
        ({"new_size": 5}, "head: does not match new_size and new_root"),
        ({"path": []}, "path: does not prove"),
        ({"path": ["00" * 32] * 3}, "path: does not prove"),
        ({"path": ["00" * 32 + "\n"]}, r"path\[0\]: is not lower-case hex"),
        ({"head": "x"}, "head: expected an empty line"),
    ],
)
def test_an_inconsistent_answer_is_refused(change, reason):
    """Two inconsistent heads prove that the signer misbehaved."""
    answer = msgspec.convert({**VECTORS["consistency"], **change}, Consistency)
    old_root = bytes.fromhex(VECTORS["consistency"]["old_root"])
    known = Head(parse_head(VECTORS["head"]).head.origin, 3, old_root)
    with pytest.raises(ProofError, match=reason):
        check_consistency(answer, old=known)
