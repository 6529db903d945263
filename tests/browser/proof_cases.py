"""Valid and invalid proofs of all kinds, with the verdict of `node.proofs.verify` on each.

The signer is a malicious member that seals what no honest node would, so only the verifier's rules
can reject a case.
"""

import json
from base64 import b64encode
from dataclasses import dataclass, field
from hashlib import sha256, sha512
from pathlib import Path
from random import Random

import msgspec
from nacl.bindings import crypto_scalarmult_ed25519_base_noclamp
from nacl.signing import SigningKey

from bitnexus.consensus.block import (
    MAX_TIMESTAMP_US,
    Block,
    Header,
    Sealer,
    assemble_block,
    encode_transaction,
    tip_after,
    transaction_id,
)
from bitnexus.consensus.merkle import (
    EMPTY_ROOT,
    consistency_proof,
    inclusion_proof,
    leaf_hash,
    root_of_leaves,
    transactions_root,
)
from bitnexus.node.proofs.signed_head import Head, key_id, origin_of
from bitnexus.node.proofs.verify import ProofError, verify_proof

VECTORS = Path(__file__).parents[1] / "vectors"
GOLDEN = json.loads((VECTORS / "proof.json").read_text(encoding="utf-8"))["proof"]
KEYS = {
    name: SigningKey(name.encode().ljust(32, b"."))
    for name in (*(f"node{number}" for number in range(1, 7)), "recovery", "replacement")
}
START_US = 1_766_000_000_000_000


def member(name, **others):
    """A member as a payload has it."""
    key = bytes(KEYS[name].verify_key).hex() if name in KEYS else "00" * 32
    return {"name": name, "public_key": key, "peer": f"{name}:1", "http": f"{name}:2", **others}


def encode(payload, *, kind="deposit", user="ada", number=1):
    """A transaction as a node records it."""
    identifier = bytes([number]) * 16
    return encode_transaction(transaction_id=identifier, user_id=user, kind=kind, payload=payload)


def first_block(payload, **fields):
    """Return a block 0 with this payload, whether or not it is a valid genesis."""
    raw = encode_transaction(
        transaction_id=sha256(msgspec.msgpack.encode(payload, order="sorted")).digest()[:16],
        user_id="cluster",
        kind="genesis",
        payload=payload,
    )
    zeros = bytes(32)
    of_itself = {
        "version": 1,
        "cluster_id": zeros,
        "index": 0,
        "term": 0,
        "previous_hash": zeros,
        "transactions_root": transactions_root([raw]),
        "transaction_count": 1,
        "history_root": EMPTY_ROOT,
        "timestamp_us": START_US,
        "sealer": zeros,
        "nonce": 0,
    }
    return assemble_block(Header(**{**of_itself, **fields}), bytes(64), [raw])


def genesis_of(*members, **others):
    """Return a genesis payload."""
    return {
        "name": "books",
        "created": "2025-12-17T19:33:20.000000Z",
        "members": list(members),
        **others,
    }


@dataclass
class Chain:
    """A chain that seals any content without validation."""

    blocks: list[Block] = field(
        default_factory=lambda: [first_block(genesis_of(member("node1"), member("node2")))]
    )
    changes: list[int] = field(default_factory=lambda: [0])

    @property
    def cluster_id(self):
        """The hash of block 0."""
        return self.blocks[0].hash.hex()

    def seal(self, *transactions, by="node1"):
        tip = None
        for block in self.blocks:
            tip = tip_after(tip, block)
        sealer = Sealer(KEYS[by], self.blocks[0].hash, Random(len(self.blocks)))
        wall_us = START_US + len(self.blocks)
        self.blocks.append(sealer.seal(tip, term=1, transactions=transactions, wall_us=wall_us))
        return self

    def renumber(self, version):
        """Give the last block that version, under a signature of node1."""
        last = self.blocks[-1]
        header = msgspec.structs.replace(last.header, version=version)
        unsigned = assemble_block(header, bytes(64), last.transactions)
        signature = KEYS["node1"].sign(unsigned.hash).signature
        self.blocks[-1] = assemble_block(header, signature, last.transactions)
        return self

    def change(self, change, subject, *after, by="node1"):
        """Append a block with a membership change."""
        payload = {"change": change, "member": subject, "members": list(after)}
        number = 100 + len(self.blocks)
        self.changes.append(len(self.blocks))
        raw = encode(payload, kind="membership", user="cluster", number=number)
        return self.seal(raw, by=by)

    def register(self, key, *members):
        """Append a block that registers a recovery key."""
        payload = {"change": "set-recovery-key", "members": list(members), "recovery_key": key}
        self.changes.append(len(self.blocks))
        number = 100 + len(self.blocks)
        return self.seal(encode(payload, kind="membership", user="cluster", number=number))

    def head(self, size=None, *, by="node1"):
        """Return a signed head of `size` blocks, or of all blocks."""
        hashes = [leaf_hash(block.hash) for block in self.blocks[:size]]
        origin = origin_of(self.blocks[0].hash)
        return Head(origin, len(hashes), root_of_leaves(hashes)).signed(KEYS[by])

    def prove(self, index=-1, position=0, *, by="node1"):
        """The proof of a transaction, under a head of all blocks."""
        hashes = [leaf_hash(block.hash) for block in self.blocks]

        def show(block):
            return {
                "index": block.index,
                "header": block.header_bytes.hex(),
                "signature": block.signature.hex(),
                "history_path": [one.hex() for one in inclusion_proof(hashes, block.index)],
            }

        block = self.blocks[index]
        raw = block.transactions[position]
        leaves = [leaf_hash(one) for one in block.transactions]
        identifier = transaction_id(raw).hex()
        has_key = any(
            b"recover-with-key" in self.blocks[one].transactions[0] for one in self.changes
        )
        return {
            "format": "bitnexus-proof/2" if has_key else "bitnexus-proof/1",
            "cluster_id": self.cluster_id,
            "id": "-".join(
                identifier[start:end]
                for start, end in [(0, 8), (8, 12), (12, 16), (16, 20), (20, 32)]
            ),
            "transaction": raw.hex(),
            "position": position,
            "transaction_path": [one.hex() for one in inclusion_proof(leaves, position)],
            "block": show(block),
            "size": len(hashes),
            "head": self.head(by=by),
            "members": [
                {**show(self.blocks[one]), "transaction": self.blocks[one].transactions[0].hex()}
                for one in self.changes
            ],
        }

    def consistency(self, old_size):
        """Return a node's consistency response from `old_size` to the current size."""
        hashes = [leaf_hash(block.hash) for block in self.blocks]
        return {
            "old_size": old_size,
            "old_root": root_of_leaves(hashes[:old_size]).hex(),
            "new_size": len(hashes),
            "new_root": root_of_leaves(hashes).hex(),
            "path": [one.hex() for one in consistency_proof(hashes, old_size)],
            "head": self.head(),
        }


@dataclass(frozen=True)
class Case:
    """A proof file and the cluster id that it is verified against."""

    name: str
    text: str
    ledger_id: str

    def verdict(self):
        """Return the Python verifier's result: the invalid field, or the proved values."""
        try:
            proved = verify_proof(self.text, cluster_id=bytes.fromhex(self.ledger_id))
        except ProofError as error:
            return {"field": error.field}
        return {
            "user": proved.transaction.user_id,
            "payload": msgspec.msgpack.decode(proved.transaction.payload),
            "signer": proved.signer.name,
            "members": sorted((one.name, one.peer) for one in proved.members.values()),
        }


def all_cases():
    """Return all cases, which have unique names."""
    cases = [*changed_cases(), *spelled_cases(), *content_cases(), *member_cases()]
    cases += [*genesis_cases(), *head_cases(), *key_cases()]
    assert len({case.name for case in cases}) == len(cases)
    return cases


def case_of(name, chain, **asked):
    """The proof of the last transaction."""
    return Case(name, json.dumps(chain.prove(**asked)), chain.cluster_id)


def places(document, path=()):
    """The paths of all strings, numbers and lists in a document."""
    if isinstance(document, dict):
        for key in document:
            yield from places(document[key], (*path, key))
        return
    yield path
    if isinstance(document, list):
        for key, each in enumerate(document):
            yield from places(each, (*path, key))


def changed_cases(golden=GOLDEN):
    """Yield the golden proof, and variants with one field changed in a plausible way."""
    golden_id = golden["cluster_id"]
    yield Case("golden", json.dumps(golden), golden_id)
    yield Case("another ledger", json.dumps(golden), "00" * 32)
    for path in places(golden):
        *above, last = path
        value = golden
        for key in path:
            value = value[key]
        if isinstance(value, str):
            flipped = value[:-1] + ("0" if value[-1] != "0" else "1")
            others = [flipped, value[:-2], value + "00", value.upper(), "", None, 7]
        elif value is None:
            others = ["", 0, []]
        elif isinstance(value, int):
            others = [value + 1, -1, float(value), str(value), True, 1 << 70]
        else:
            others = [value[1:], value[:-1], [*value, *value[-1:]], {}, None]
        for number, other in enumerate(others):
            document = json.loads(json.dumps(golden))
            place = document
            for key in above:
                place = place[key]
            place[last] = other
            yield Case(f"{path} {number}", json.dumps(document), golden_id)


def spelled_cases():
    """Yield valid and invalid JSON spellings of the golden proof."""
    text = json.dumps(GOLDEN)
    size, position = '"size": 6', '"position": 2'
    texts = {
        "indented": json.dumps(GOLDEN, indent="\t"),
        "escaped": text.replace('"size"', '"\\u0073\\u0069ze"').replace("/1", "\\/1"),
        "dash as it is": json.dumps(GOLDEN, ensure_ascii=False),
        "minus zero": text.replace('"index": 0', '"index": -0'),
        "float": text.replace(size, '"size": 6.0'),
        "exponent": text.replace(size, '"size": 6e0'),
        "leading zero": text.replace(size, '"size": 06'),
        "bare point": text.replace(size, '"size": 6.'),
        "rounded": text.replace(position, '"position": 9007199254740993'),
        "twice the same": text.replace(size, '"size": 6, "size": 6'),
        "twice, the last wrong": text.replace(size, '"size": 6, "size": 7'),
        "twice, the first wrong": text.replace(size, '"size": 7, "size": 6'),
        "twice, the first no number": text.replace(size, '"size": "7", "size": 6'),
        "unknown field": text.replace(size, f'{size}, "more": 1'),
        "prototype": text.replace(size, f'{size}, "__proto__": 1'),
        "comma at the end": text[:-1] + ",}",
        "text behind": text + " x",
        "newline behind": text + "\r\n\t ",
        "form feed": "\f" + text,
        "cut": text[:-1],
        "half a character": text.replace('"id": "', '"id": "\\ud800'),
        "control character": text.replace('"id": "', '"id": "\x01'),
        "no escape": text.replace('"id": "', '"id": "\\x'),
        "deep": "[" * 100_000,
        "nothing": "",
        "number": "1",
        "list": "[]",
        "object": "{}",
        "null": "null",
    }
    yield from (Case(name, one, GOLDEN["cluster_id"]) for name, one in texts.items())


def content_cases():
    """Yield transactions with valid and invalid contents."""
    recorded = json.loads((VECTORS / "transactions.json").read_text(encoding="utf-8"))
    for number, one in enumerate(recorded["transactions"]):
        yield case_of(f"recorded {number}", Chain().seal(bytes.fromhex(one["bytes"])))
    payloads = {
        "floats": [1.0, -0.0, 0.1, 1e300, 5e-324, 1e21, 1e22, 123456789012345680.0],
        "whole numbers": [2**64 - 1, -(2**63), 2**53 + 1, -1, -33, -129, -32769, 2**32, 65536],
        "text": {"a\ufeff": "\ufeff<b>\u2028", "😀": "\x01", "\uffff": "ü" * 40, "": "z" * 300},
        "names": {"__proto__": {"constructor": 1}, "10": 1, "9": 2},
        "depth 32": nested(32),
    }
    for name, payload in payloads.items():
        yield case_of(name, Chain().seal(encode(payload)))
    start = encode(None)[:-1]
    raws = {
        "long whole number": start + b"\xcc\x01",
        "signed whole number": start + b"\xd0\x01",
        "float of 32 bits": start + b"\xca\x3f\x80\x00\x00",
        "infinite": start + b"\xcb\x7f\xf0" + bytes(6),
        "no number": start + b"\xcb\x7f\xf8" + bytes(6),
        "bytes": start + b"\xc4\x01a",
        "extension": start + b"\xd4\x01a",
        "time": start + b"\xd6\xff" + bytes(4),
        "reserved": start + b"\xc1",
        "NUL": start + b"\xa1\x00",
        "no UTF-8": start + b"\xa1\xff",
        "surrogate": start + b"\xa3\xed\xa0\x80",
        "long text": start + b"\xd9\x01a",
        "long list": start + b"\xdc\x00\x01\x01",
        "long map": start + b"\xde\x00\x01\xa1a\x01",
        "unsorted": start + b"\x82\xa1b\x01\xa1a\x01",
        "twice": start + b"\x82\xa1a\x01\xa1a\x01",
        "number as a key": start + b"\x81\x01\x01",
        "NUL in a key": start + b"\x81\xa1\x00\x01",
        "depth 33": start + msgspec.msgpack.encode(nested(33)),
        "more behind": start + b"\xc0\xc0",
        "cut content": start,
        "huge list": start + b"\xdd\xff\xff\xff\xff",
        "five fields": b"\x95" + start[1:] + b"\xc0\xc0",
        "no user": b"\x94" + start[1:19] + b"\xa0\xa1k\xc0",
        "user is a number": b"\x94" + start[1:19] + b"\x01\xa1k\xc0",
        "long user": b"\x94" + start[1:19] + b"\xda\x01\x01" + b"u" * 257 + b"\xa1k\xc0",
        "long kind": b"\x94" + start[1:19] + b"\xa1u\xd9\x41" + b"k" * 65 + b"\xc0",
        "short id": b"\x94\xc4\x0f" + start[3:18] + b"\xa1u\xa1k\xc0",
        "too large": start + b"\xdb\x00\x01\x00\x00" + b"a" * 65536,
        "empty": b"",
    }
    yield from (case_of(f"content: {name}", Chain().seal(raw)) for name, raw in raws.items())


def nested(depth):
    value = []
    for _ in range(depth - 1):
        value = [value]
    return value


def membership_changes(one, two, learner):
    """Return named sequences of changes, each as (kind, member, *resulting members)."""
    three = member("node3", role="voter")
    moved = {**two, "peer": "[::1]:9", "http": "node2.example:443"}
    changes = {
        "every change": [
            ("add", learner, one, two, learner),
            ("promote", three, one, two, three),
            ("move", moved, one, moved, three),
            ("remove", three, one, moved),
            ("recover", one, one),
        ],
        "unknown change": [("adopt", learner, one, two, learner)],
        "added with a vote": [("add", three, one, two, three)],
        "added and another removed": [("add", learner, one, learner)],
        "added out of order": [("add", learner, learner, one, two)],
        "added under a known name": [("add", {**learner, "name": "node2"}, one, two, learner)],
        "added with a known address": [
            ("add", {**learner, "peer": "node2:1"}, one, two, {**learner, "peer": "node2:1"})
        ],
        "removed, who is none": [("remove", three, one, two)],
        "removed with another address": [("remove", {**two, "http": "x:1"}, one)],
        "last voter removed": [("remove", two, one), ("remove", one)],
        "removed and back": [("remove", two, one), ("add", {**two, "role": "learner"}, one, two)],
        "promoted twice": [("promote", two, one, two)],
        "moved nowhere": [("move", two, one, two)],
        "moved with another key": [
            ("move", {**moved, "public_key": learner["public_key"]}, one, moved)
        ],
        "recovered by another": [("recover", two, two)],
        "role that there is not": [("add", {**learner, "role": "king"}, one, two, learner)],
        "more in a member": [("add", {**learner, "more": "1"}, one, two, {**learner, "more": "1"})],
        "name as a list": [("add", {**learner, "name": ["node3"]}, one, two, learner)],
    }
    back = {**member("node2"), "role": "learner"}
    changes["removed and back as a learner"] = [("remove", two, one), ("add", back, one, back)]
    return changes


def member_cases():
    """Yield valid and invalid membership changes."""
    one, two = member("node1", role="voter"), member("node2", role="voter")
    learner, money = member("node3", role="learner"), encode({"amount": "1.00"})
    changes = membership_changes(one, two, learner)
    whole = set(changes)
    for address in ADDRESSES:
        there = {**two, "peer": address}
        changes[f"moved to {address}"] = [("move", there, one, there)]
    for key in ODD_KEYS:
        odd = {**learner, "public_key": key}
        changes[f"added with the key {key[:8]}"] = [("add", odd, one, two, odd)]
    for name, wanted in changes.items():
        chain = Chain().seal(money)
        for each in wanted:
            chain.change(*each)
        yield case_of(f"members: {name}", chain.seal(money))
        if name not in whole:
            continue
        yield case_of(f"members: {name}, and what was before", chain, index=1)
        yield case_of(f"members: {name}, sealed by node2", chain.seal(money, by="node2"))
        yield case_of(f"members: {name}, sealed by node3", chain.seal(money, by="node3"))
        yield case_of(f"members: {name}, head of node2", chain, index=1, by="node2")
        yield case_of(f"members: {name}, head of node3", chain, index=1, by="node3")
    yield case_of("a block of an unknown version", Chain().seal(money).renumber(2))
    later = Chain().change("add", learner, one, two, learner).renumber(2)
    yield case_of("members: a change of an unknown version", later.seal(money))
    hidden = Chain().change("add", learner, one, two, learner).seal(money, by="node3")
    hidden.changes.pop()
    yield case_of("members: a change left out", hidden)
    yield from (case for case, _ in recovery_cases())


def recovery_cases():
    """Yield proofs with a recovery key, each with whether it is valid."""
    one, two, new = (member(name, role="voter") for name in ("node1", "node2", "node3"))
    key, other = (bytes(KEYS[name].verify_key).hex() for name in ("recovery", "replacement"))

    def recovered(*keys, sealer="recovery", heir=new):
        chain = Chain().seal(encode({"amount": "1.00"}))
        for each in keys:
            chain.register(each, one, two)
        return chain.change("recover-with-key", heir, heir, by=sealer)

    def later(sealer):
        return recovered(key).seal(encode(1), by=sealer)

    hidden = recovered(key)
    del hidden.changes[1]
    for name, chain, index, is_valid in (
        ("an earlier record", recovered(key), 1, True),
        ("the recovery itself", recovered(key), -1, True),
        ("a later record", later("node3"), -1, True),
        ("the replacement key", recovered(key, other, sealer="replacement"), 1, True),
        ("a later record by a lost member", later("node1"), -1, False),
        ("a later record by the key", later("recovery"), -1, False),
        ("a replaced key", recovered(key, other), 1, False),
        ("no registration", recovered(), 1, False),
        ("a hidden registration", hidden, 1, False),
        ("sealed by a member", recovered(key, sealer="node1"), 1, False),
        ("sealed by the new member", recovered(key, sealer="node3"), 1, False),
        ("a member's key", recovered(two["public_key"], sealer="node2"), 1, False),
        ("an old member as the heir", recovered(key, heir=one), 1, False),
        ("an upper-case key", recovered(key.upper()), 1, False),
        ("a short key", recovered("00", key), 1, False),
    ):
        yield case_of(f"recovery: {name}", chain, index=index, by="node3"), is_valid
    yield case_of("recovery: a head of the key", recovered(key), index=1, by="recovery"), False
    for chain, version in ((recovered(key), 1), (recovered(key), 3), (Chain().seal(encode(1)), 2)):
        proof = chain.prove(index=1) | {"format": f"bitnexus-proof/{version}"}
        yield Case(f"recovery: wrong version {version}", json.dumps(proof), chain.cluster_id), False


ADDRESSES = (
    *("h:0", "h:65535", "h:65536", "h:007", "-h:1", "h_.-:1", "h", "h:", ":1", "h:1:2", "é:1"),
    *("[::]:1", "[1::2::3]:1", "[1:2:3:4:5:6:7:8]:1", "[1:2:3:4:5:6:7::]:1", "[::1.2.3.4]:1"),
    *("[1:2:3:4:5:6:7]:1", "[12345::]:1", "[1.2.3.4]:1", "[::1.2.3.04]:1", "[fe80::1%eth0]:1"),
    *("[1:2:3:4::5:6:7:8]:1", "[]:1", "[:]:1", "[::ffff:300.1.1.1]:1", "h:1\n", "a" * 253 + ":1"),
    "a" * 254 + ":1",
)
ODD_KEYS = (
    "01" + "00" * 31,  # the neutral point
    "ec" + "ff" * 30 + "7f",  # of order 2
    "00" * 32,  # of order 4
    "02" + "00" * 31,  # no point
    "ee" + "ff" * 30 + "7f",  # 1, written as p + 1
    "f7badec5b8abeaf699583992219b7b223f1df3fbbea919844e3f7c554a43dd43",  # of mixed order
    "F7" + "00" * 31,
    "00" * 31,
)


def genesis_cases():
    """Yield valid and invalid genesis blocks."""
    one, two = member("node1"), member("node2")
    payloads = {
        "two": genesis_of(one, two),
        "out of order": genesis_of(two, one),
        "nobody": genesis_of(),
        "twice the same": genesis_of(one, one),
        "ten": genesis_of(*({**one, "name": f"n{n}"} for n in range(10))),
        "more": genesis_of(one, more=1),
        "a role": genesis_of({**one, "role": "voter"}),
        "a name": genesis_of(one, name="Books"),
        "another time": genesis_of(one, created="2025-12-17T19:33:21.000000Z"),
        "short time": genesis_of(one, created="2025-12-17T19:33:20Z"),
        "no time": genesis_of(one, created=None),
        "members are a map": genesis_of(one, members={"node1": one}),
        "null as a member": genesis_of(one, members=[None]),
        "number as an address": genesis_of({**one, "http": 1}),
    }
    for name, payload in payloads.items():
        yield case_of(f"genesis: {name}", Chain([first_block(payload)]).seal(encode(1)))
        yield case_of(f"genesis itself: {name}", Chain([first_block(payload)]))
    headers = {
        "version": {"version": 2},
        "term": {"term": 1},
        "nonce": {"nonce": 1},
        "sealer": {"sealer": b"\1" * 32},
        "cluster": {"cluster_id": b"\1" * 32},
        "before": {"previous_hash": b"\1" * 32},
        "history": {"history_root": b"\1" * 32},
        "count": {"transaction_count": 2},
    }
    for name, fields in headers.items():
        chain = Chain([first_block(genesis_of(one), **fields)])
        yield case_of(f"genesis header: {name}", chain.seal(encode(1)))
    times = {"1970-01-01T00:00:00.000000Z": 0, "9999-12-31T23:59:59.999999Z": MAX_TIMESTAMP_US}
    for time, micros in times.items():
        first = first_block(genesis_of(one, created=time), timestamp_us=micros)
        yield case_of(f"genesis of {time}", Chain([first]))
    for time in ("2025-02-30T00:00:00.000000Z", "2025-01-01T24:00:00.000000Z", "٢025-01-01"):
        yield case_of(f"genesis of {time}", Chain([first_block(genesis_of(one, created=time))]))


def head_cases():
    """Heads with other lines and signatures."""
    chain = Chain().seal(encode(1))
    proof, origin = chain.prove(), origin_of(chain.blocks[0].hash)
    text, line = proof["head"].split("\n\n")
    other_line = chain.head(by="node2").split("\n\n")[1]
    stranger = chain.head(by="node3").split("\n\n")[1]

    def signed(words):
        raw = key_id(origin, bytes(KEYS["node1"].verify_key))
        raw += KEYS["node1"].sign(words.encode()).signature
        return f"{words}\n\N{EM DASH} {origin} {b64encode(raw).decode()}\n"

    heads = {
        "two members": f"{text}\n\n{line}{other_line}",
        "the other first": f"{text}\n\n{other_line}{line}",
        "a witness": f"{text}\n\n{line}{stranger}",
        "a witness of another name": f"{text}\n\n{line}" + line.replace(origin, "w.example"),
        "one that does not hold": f"{text}\n\n{line}" + other_line[:-10] + "AAAAAAA==\n",
        "a stranger alone": f"{text}\n\n{stranger}",
        "one more line": signed(f"{text}\nextension\n"),
        "one more part": signed(f"{text}\n\npart\n"),
        "carriage returns": proof["head"].replace("\n", "\r\n"),
        "no newline at the end": proof["head"][:-1],
        "newline at the end": proof["head"] + "\n",
        "a tab": proof["head"].replace("\n2\n", "\n2\t\n"),
        "a plus": proof["head"] + "\N{EM DASH} a+b AAAAAAA=\n",
        "a wide space": proof["head"] + "\N{EM DASH} a\u3000b AAAAAAA=\n",
        "a next line": proof["head"] + "\N{EM DASH} a\x85b AAAAAAA=\n",
        "a mark of byte order": proof["head"] + "\N{EM DASH} a\ufeffb AAAAAAA=\n",
        "a line separator": proof["head"] + "\N{EM DASH} a\u2028b AAAAAAA=\n",
        "a line separator in base64": proof["head"] + "\N{EM DASH} a AAAA\u2028AAA=\n",
        "no signature in a line": proof["head"] + "\N{EM DASH} a\n",
        "another spelling of base64": proof["head"] + "\N{EM DASH} a AAAAAAB=\n",
        "space in base64": proof["head"] + "\N{EM DASH} a AAAA AAA=\n",
        "too long": proof["head"] + "\N{EM DASH} a " + "A" * 65536 + "\n",
        "a size with a zero": signed(text.replace("\n2\n", "\n02\n") + "\n"),
        "another size": signed(text.replace("\n2\n", "\n3\n") + "\n"),
    }
    for name, head in heads.items():
        yield Case(f"head: {name}", json.dumps({**proof, "head": head}), chain.cluster_id)


def key_cases():
    """Yield signatures that satisfy the equation but that nodes refuse, and unusual headers."""
    for key in ODD_KEYS[:5]:
        chain = Chain([first_block(genesis_of(member("node1", public_key=key)))]).seal(encode(1))
        sealer = bytes.fromhex(key)
        yield case_of(f"neutral signature for {key[:4]}", resealed(chain, NEUTRAL, sealer=sealer))
        for_all = crypto_scalarmult_ed25519_base_noclamp(SEVEN) + SEVEN
        yield case_of(f"any signature for {key[:4]}", resealed(chain, for_all, sealer=sealer))
    chain = Chain().seal(encode(1))
    key, block = KEYS["node1"], chain.blocks[1]
    secret = sha512(bytes(key)).digest()[:32]
    scalar = int.from_bytes(secret, "little") & ((1 << 254) - 8) | 1 << 254
    digest = sha512(NEUTRAL[:32] + bytes(key.verify_key) + block.hash).digest()
    answer = int.from_bytes(digest, "little") * scalar % ORDER
    answer_bytes = answer.to_bytes(32, "little")
    yield case_of("a neutral commitment", resealed(chain, NEUTRAL[:32] + answer_bytes))
    larger = int.from_bytes(block.signature[32:], "little") + ORDER
    signature = block.signature[:32] + larger.to_bytes(32, "little")
    yield case_of("a larger number", resealed(chain, signature))
    yield case_of("a block of a later version", resealed(chain, version=2))
    yield case_of("a time after the last", resealed(chain, timestamp_us=MAX_TIMESTAMP_US + 1))
    yield Case("a place beyond", json.dumps({**chain.prove(), "position": 1}), chain.cluster_id)


ORDER = 2**252 + 27742317777372353535851937790883648493
NEUTRAL = b"\1" + bytes(63)
SEVEN = b"\7" + bytes(31)


def resealed(chain, signature=None, **fields):
    """Return the chain with a changed header in block 1, signed by node1 by default."""
    first, block, *_ = chain.blocks
    header = msgspec.structs.replace(block.header, **fields)
    if signature is None:
        digest = sha256(msgspec.msgpack.encode(header)).digest()
        signature = KEYS["node1"].sign(digest).signature
    return Chain([first, assemble_block(header, signature, block.transactions)])
