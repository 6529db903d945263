"""Proofs with cosignatures, and the verdicts that Python and JavaScript must both reach."""

import json

from nacl.signing import SigningKey

from bitnexus.node.proofs.cosignatures import VerifierKey, cosign
from bitnexus.node.proofs.signed_head import ED25519, parse_head, signature_line
from tests.browser.proof_cases import KEYS
from tests.node.proofs.bank import lines
from tests.node.proofs.tampering import BANK

SECRETS = {name: SigningKey(name.encode() * 32) for name in "abc"}
A, B, C = (str(VerifierKey(name, bytes(key.verify_key))) for name, key in SECRETS.items())
PINNED = {"cluster_id": BANK.cluster_id.hex(), "keys": [bytes(KEYS["node2"].verify_key).hex()]}
PAYMENT = BANK.decision("payment", "ada")
TEXT = parse_head(PAYMENT["head"]).text

INVALID_POLICIES = [
    {"witnesses": ["a"]},
    {"witnesses": A},
    {"witnesses": ["x" + A]},
    {"witnesses": [str(VerifierKey("a", bytes(32), ED25519))]},
    {"witnesses": [A, str(VerifierKey("alias", bytes(SECRETS["a"].verify_key)))]},
    {"witnesses": [str(VerifierKey("a", bytes([number]) * 32)) for number in range(17)]},
    {"witnesses": [A], "witness_threshold": 0},
    {"witnesses": [A], "witness_threshold": 2},
    {"witness_threshold": 1},
]


def line(name, text=TEXT, timestamp_s=1_700_000_000):
    return cosign(text, name=name, key=SECRETS[name], timestamp_s=timestamp_s)


def payment(*cosignatures):
    return json.dumps(PAYMENT | {"head": PAYMENT["head"] + "".join(cosignatures)})


def statement(cosigned_page):
    pages = BANK.statement("ada", limit=4)
    pages[cosigned_page]["head"] += line("a")
    return lines(pages)


def witness_cases():
    """Map a name to a proof, a policy, and the vkeys that count or a part of the error."""
    one, three = PINNED | {"witnesses": [A]}, PINNED | {"witnesses": [A, B, C]}
    truncated = signature_line("a", VerifierKey("a", bytes(SECRETS["a"].verify_key)).id + b"x")
    return {
        "no witness required": (payment(line("a")), PINNED, []),
        "majority by default": (payment(line("c"), line("a")), three, [C, A]),
        "threshold": (payment(line("b")), three | {"witness_threshold": 1}, [B]),
        "far future": (payment(line("a", timestamp_s=2**63 - 1)), one, [A]),
        "time out of range": (payment(line("a", timestamp_s=2**63)), one, "a is invalid"),
        "none": (payment(), one, "0 of the 1 required witness"),
        "unlisted": (payment(line("b")), one, "0 of the 1 required witness"),
        "repeated": (payment(line("a"), line("a", timestamp_s=1)), three, "1 of the 2 required"),
        "other head": (payment(line("a", TEXT + "x\n")), one, "a is invalid"),
        "truncated": (payment(line("a"), truncated), one, "a is invalid"),
        "witness without members": (payment(line("a")), one | {"keys": []}, "required signatures"),
        "statement": (statement(0), one, [A]),
        "statement with a later page": (statement(1), one, "0 of the 1 required witness"),
    }
