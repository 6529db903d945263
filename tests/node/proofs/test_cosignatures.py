"""Cosignatures and verifier keys, compared with the specification and with public witnesses."""

import json
import os
from pathlib import Path

import pytest
from nacl.signing import SigningKey

from bitnexus.node.proofs.cosignatures import VerifierKey, cosign, parse_vkey, verify_cosignatures
from bitnexus.node.proofs.signed_head import ED25519, Head, HeadError, parse_head, signature_line
from tests.house_rules import ROOT

PUBLIC = Path(
    os.environ.get("BITNEXUS_TEST_COSIGNED")
    or ROOT / "../shared/data/cosigned-by-real-witnesses.json"
)
"""A Sigsum log's head with eight cosignatures (github.com/florolf/spic, doc/example.md)."""
EXAMPLE = "example.com/foo+530d903a+AekyeRrm56hApGFkyQR4ZCbV54Id2LKaANYcrnKv3U2k"
"""The vkey in C2SP signed-note."""
KEY = SigningKey(b"w" * 32)
WITNESS = VerifierKey("auditor.example/w", bytes(KEY.verify_key))
HEAD = Head("log.example", 7, bytes(32))
NOTE = HEAD.signed(SigningKey(b"l" * 32))
LINE = cosign(HEAD.text, name=WITNESS.name, key=KEY, timestamp_s=1_700_000_000)


@pytest.mark.skipif(not PUBLIC.is_file(), reason="BITNEXUS_TEST_COSIGNED names no file")
def test_head_of_a_public_log_verifies_with_every_witness():
    document = json.loads(PUBLIC.read_text())
    log = parse_vkey(document["log_vkey"], ED25519)
    witnesses = [parse_vkey(text) for text in document["witness_vkeys"]]
    assert document["witness_vkeys"] == [str(one) for one in witnesses]
    signed = parse_head(document["checkpoint"])
    assert log.public_key == signed.verify([log.public_key])
    assert 8 == len(witnesses)
    assert witnesses == [one.witness for one in verify_cosignatures(signed, witnesses)]
    changed = parse_head(signed.note.replace(f"\n{signed.head.size}\n", "\n1\n"))
    for witness in witnesses:
        with pytest.raises(HeadError, match="is invalid"):
            verify_cosignatures(changed, [witness])


def test_vkey_of_the_specification_round_trips():
    assert EXAMPLE == str(parse_vkey(EXAMPLE, ED25519))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "expected NAME"),
        (EXAMPLE, "not the Ed25519 key of a witness"),
        (str(WITNESS)[:-4], "found type 4 and 29 bytes"),
        ("x" + str(WITNESS), "key id does not match"),
        (" " + str(WITNESS), "without spaces"),
    ],
)
def test_invalid_vkey_is_rejected(text, message):
    with pytest.raises(ValueError, match=message):
        parse_vkey(text)


def test_cosignature_covers_the_message_of_the_specification():
    ((_, raw),) = parse_head(f"{HEAD.text}\n{LINE}").signatures
    assert WITNESS.id + (1_700_000_000).to_bytes(8) == raw[:12]
    KEY.verify_key.verify(f"cosignature/v1\ntime 1700000000\n{HEAD.text}".encode(), raw[12:])


def test_one_key_counts_once_even_under_two_names():
    alias = VerifierKey("alias.example", WITNESS.public_key)
    second = cosign(HEAD.text, name=alias.name, key=KEY, timestamp_s=5)
    (found,) = verify_cosignatures(parse_head(NOTE + LINE + LINE + second), [WITNESS, alias])
    assert (WITNESS, 1_700_000_000, LINE) == (found.witness, found.timestamp_s, found.line)


def test_unknown_witness_is_ignored():
    assert () == verify_cosignatures(parse_head(NOTE + LINE), [VerifierKey("other", bytes(32))])


def test_changed_or_truncated_cosignature_is_rejected():
    name, raw = parse_head(NOTE + LINE).signatures[1]
    changed = [raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :] for at in range(4, len(raw))]
    for one in (*changed, raw[:-1], raw[:5], raw + b"x"):
        with pytest.raises(HeadError, match="is invalid"):
            verify_cosignatures(parse_head(NOTE + LINE + signature_line(name, one)), [WITNESS])
