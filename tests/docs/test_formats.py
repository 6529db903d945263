"""Checks the example bytes, fields and limits in docs/reference/spec/formats.md."""

import json
import re
from hashlib import sha256
from typing import get_args

import msgspec
import pytest

from bitnexus.cluster.offline.backup import BackupManifest
from bitnexus.consensus import block
from bitnexus.consensus.accounts import groups, operations
from bitnexus.consensus.accounts.operations import Expire, Reverse, Terms
from bitnexus.consensus.accounts.results import Controls, Remainder, Result
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.proofs.shapes import BookingPeriod, Consistency, Disclosure, Proof, StatementPage
from bitnexus.node.proofs.signed_head import key_id, origin_of
from tests.house_rules import ROOT
from tests.support.manual import text_of

PAGE = text_of("reference/spec/formats.md")
ACCOUNTS, CHAIN, PAYMENTS, PROOF, SHORT, SIGNATURES, TRANSACTIONS = (
    json.loads((ROOT / "tests" / "vectors" / f"{name}.json").read_text(encoding="utf-8"))
    for name in ("accounts", "chain", "payments", "proof", "short", "signatures", "transactions")
)
AUTHORS = json.loads((ROOT / "tests" / "vectors" / "authors.json").read_text(encoding="utf-8"))


def vectors_in(document):
    if isinstance(document, dict):
        return {text for each in document.values() for text in vectors_in(each)}
    if isinstance(document, list):
        return {text for each in document for text in vectors_in(each)}
    return {document} if isinstance(document, str) else set()


def leaves():
    proof = PROOF["proof"]
    contents = [each["hash"] for each in CHAIN["blocks"][:2]]
    contents += [proof["transaction"], sha256(bytes.fromhex(proof["block"]["header"])).hexdigest()]
    return {sha256(b"\x00" + bytes.fromhex(content)).hexdigest() for content in contents}


def test_every_example_is_made_by_the_product():
    cluster_id = bytes.fromhex(PROOF["proof"]["cluster_id"])
    known = vectors_in([ACCOUNTS, CHAIN, PAYMENTS, PROOF, SHORT, SIGNATURES, TRANSACTIONS])
    known |= vectors_in(AUTHORS) | leaves()
    known |= {sha256(bytes.fromhex(PROOF["proof"]["block"]["header"])).hexdigest()}
    signer = "3b6a27bcceb6a42d62a3a8d02a6f0d73653215771de243a63ac048a18b59da29"
    assert key_id(origin_of(cluster_id), bytes.fromhex(signer)).hex() in PAGE

    shown = set(re.findall(r"[0-9a-f]{32,}", PAGE))

    assert [] == [one for one in sorted(shown) if not any(one in text for text in known)]


def test_heads_and_ids_are_shown_whole():
    assert PROOF["head"] in PAGE
    assert ACCOUNTS["balance"][0]["newest"] in PAGE
    assert ACCOUNTS["key"]["id"] in PAGE


def test_transaction_is_shown_whole():
    example = PAGE.partition("```\n94 ")[2].partition("```")[0]
    shown = "94" + re.sub(r"\s{2,}(array|map|id|\").*|\s", "", example)
    assert TRANSACTIONS["transactions"][0]["bytes"] == shown


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(kind.__struct_fields__, id=kind.__name__)
        for kind in (
            block.Header,
            block.Transaction,
            Proof,
            Disclosure,
            StatementPage,
            BookingPeriod,
            Consistency,
            BackupManifest,
            operations.Options,
            Controls,
            Remainder,
        )
    ],
)
def test_every_field_is_described(names):
    assert [] == [name for name in names if f"`{name}`" not in PAGE]


@pytest.mark.parametrize("kind", [*get_args(Terms), *get_args(Result)])
def test_terms_and_results_are_shown_in_their_encoded_order(kind):
    tag = "void" if kind in {Expire, Reverse} else kind.__struct_config__.tag
    fields = [json.dumps(tag), *kind.__struct_fields__]
    if kind not in {operations.Increase, operations.LockPeriod} and fields[-1] == "options":
        fields.pop()
    assert f"[{', '.join(fields)}]" in PAGE


@pytest.mark.parametrize("kind", [operations.Draw, operations.AvailableRange, operations.GroupSlot])
def test_options_are_shown_in_their_encoded_order(kind):
    assert f"[{', '.join(kind.__struct_fields__)}]" in PAGE


def test_group_digest_follows_from_the_description():
    decode, encode = msgspec.msgpack.decode, msgspec.msgpack.encode
    decisions = [decode(bytes.fromhex(raw)) for raw in PAYMENTS["blocks"][-1]["transactions"][:2]]
    members = [decode(parts[0][16:]) for _, _, parts in decisions]
    slots = [member[4].pop()["group"] for member in members]
    contents = [encode([*member[:5], []]) for member in members]
    digest = sha256(b"bitnexus-group/1\n" + encode(contents)).digest()
    assert [[0, 2, digest], [1, 2, digest]] == slots
    assert digest.hex() in PAGE


def test_every_choice_is_described():
    assert [] == [choice for choice in ChangeKind if f"`{choice}`" not in PAGE]


def test_limits_are_those_of_the_product():
    rows = [
        f"at most {block.MAX_TRANSACTION_BYTES:,} bytes",
        f"at most {block.MAX_BLOCK_TRANSACTIONS:,}",
        f"1 to {block.MAX_USER_ID_BYTES} bytes",
        f"1 to {block.MAX_KIND_BYTES} bytes",
        f"at most {block.MAX_PAYLOAD_DEPTH} levels deep",
        f"1 to {operations.MAX_SOURCES} distinct",
        f"from 1 to {operations.MAX_HOLD_S:,}",
        f"at most {operations.MAX_ACCOUNT_METADATA_BYTES:,} bytes",
        f"Members | {operations.MAX_GROUP_OPERATIONS} |",
        f"signatures | {groups.MAX_GROUP_BYTES:,} |",
        f"results | {groups.MAX_STATES:,} |",
        f"originals | {groups.MAX_ACCOUNTS_READ:,} |",
        f"salts | {groups.MAX_RECORDED_BYTES:,} |",
    ]
    text = " ".join(PAGE.split())
    assert [] == [row for row in rows if row not in text]
