"""Generates holds with follow-ups, and true and false claims about them, for both verifiers."""

import json
from contextlib import suppress
from itertools import product
from random import Random

from bitnexus import DeclinedError, PaymentError, RejectedError
from bitnexus.node.proofs.decisions import OUTCOMES
from bitnexus.node.protocol.input.operations import open_operation
from bitnexus.testing import MemoryLedger
from tests.node.proofs.bank import Bank, pay
from tests.node.proofs.payments_bank import follow
from tests.node.proofs.tampering import edited

SHAPES = [
    [("ada", -1), ("shop", 1)],
    [("ada", -3), ("shop", 2), ("fees", 1)],
    [("ada", -1), ("promo", -1), ("shop", 2)],
    [("ada", -1), ("shop", 3), ("shop", -2)],
]
"""The postings of a hold, in multiples of its size."""


def generated_claims(seed):
    """Yield arguments of `verify_payment`, whether they are true, and whether they must pass."""
    random = Random(seed)
    with MemoryLedger() as ledger:
        for name in ("ada", "promo", "shop", "fees"):
            ledger.open_account(name, currency="EUR", floor=None)
        common = {"account": "shop", "currency": "EUR", "cluster_id": ledger.cluster().cluster_id}
        stranger = _proofs(ledger, ledger.transfer("ada", "shop", 99, "EUR", hold_s=600).id)[0]
        for shape, (count, last) in product(SHAPES, [(0, "rest"), (0, "amount"), (2, None)]):
            postings = random.sample(shape, len(shape))
            hold = ledger.transfer(postings=_scaled(postings, 50), hold_s=600)
            held = _proofs(ledger, hold.id)
            whole = sum(50 * amount for name, amount in shape if name == "shop")
            others = [None, stranger, *held[2:]]
            for name, received in _follow_ups(ledger, random, hold.id, postings, count, last):
                proofs = _proofs(ledger, name)
                pairs = [(proof, random.choice(held[:2])) for proof in proofs]
                pairs += [(random.choice(proofs), other) for other in others]
                for (proof, other), amount in product(pairs, sorted({received, whole, 99} - {0})):
                    claim = common | {"raw": proof, "hold": other, "amount": str(amount)}
                    is_true = amount == received
                    yield claim, is_true, is_true and proof in proofs[:2] and other in held[:2]
                others.append(proofs[0])


def _follow_ups(ledger, random, hold_id, postings, count, last):
    """Yield the ids of `count` follow-ups and a capture, each with the shop's actual gain.

    `last` names the part that the capture takes, or is None for a random part.
    """
    actions = [*random.choices(["increase", "void", "capture"], k=count), "capture"]
    for number, action in enumerate(actions):
        size, name = random.choice([1, 20, 49]), f"{hold_id}:{number}"
        parts = {"amount": {"amount": size}, "postings": {"postings": _scaled(postings, size)}}
        options = parts.get(last or random.choice([*parts, *["rest"] * 2 * (number == count)]), {})
        if action == "capture":
            options["final"] = number == count
        before = ledger.account("shop").balance
        with suppress(DeclinedError):
            getattr(ledger, action)(hold_id, id=name, **options)
        yield name, ledger.account("shop").balance - before


def _proofs(ledger, name):
    """Return the payer's proof, a proof without a balance, and a proof without its last result."""
    own = bare = ledger.decision_proof(name, allow=OUTCOMES).document.decode()
    with suppress(RejectedError, PaymentError):  # the operation does not affect Ada
        own = ledger.decision_proof(name, account="ada", allow=OUTCOMES).document.decode()
    proof = json.loads(own)
    cut = edited(proof, "decision.results", proof["decision"]["results"][:-1])
    return [own, bare, json.dumps(cut)]


def _scaled(postings, size):
    return [(name, amount * size, "EUR") for name, amount in postings]


def story(held, *, void=None, amount=None, delay=0):
    """Return Ada's proofs of a capture and its hold. All stories have the same ids and cluster."""
    bank = Bank((3,))
    for name in ("ada", "shop", *["other"] * delay):
        bank.decide(opening=open_operation(name, currency="EUR", floor=None, key="k"))
    bank.decide(hold=pay("hold", "ada", "shop", held, hold_s=600))
    if void:
        bank.decide(void=follow(bank, "void", "hold", amount=void))
    bank.decide(capture=follow(bank, "capture", "hold", amount=amount))
    return bank.decision("capture", "ada"), bank.decision("hold", "ada")


(WHOLE, HOLD), PART, REST = story("50"), story("50", amount="40"), story("50", void="49")
LATER = story("1", delay=1)[0]
UNITEMIZED = edited(REST[0], "decision.results", REST[0]["decision"]["results"][:-1])
CAPTURES = {
    "whole": (WHOLE, HOLD, "shop 50 EUR", None),
    "part": (*PART, "shop 40 EUR", None),
    "part as the whole": (*PART, "shop 50 EUR", "changed by 40 EUR"),
    "payer": (*PART, "ada 40 EUR", "changed by -40 EUR"),
    "stranger": (*PART, "eve 40 EUR", "does not affect 'eve'"),
    "other currency": (*PART, "shop 40 USD", "not by 40 USD"),
    "rest": (*REST, "shop 1 EUR", None),
    "rest as the whole": (*REST, "shop 50 EUR", "changed by 1 EUR"),
    "rest without its amounts": (UNITEMIZED, HOLD, "shop 50 EUR", "withholds the amounts"),
    "capture as its own hold": (WHOLE, WHOLE, "shop 50 EUR", "but the capture ends"),
    "withheld hold": (WHOLE, edited(HOLD, "decision.operation", None), "shop 50 EUR", "withheld"),
    "hold that a recovery rolled back": (LATER, HOLD, "shop 50 EUR", "same deadline"),
    "the same without deadlines": (
        *(edited(one, "decision.results", []) for one in (LATER, HOLD)),
        "shop 50 EUR",
        "same deadline",
    ),
}
