"""Tampered proofs of decisions and statements, each with the field at which it must fail."""

import copy
import json
from itertools import combinations

from msgspec.structs import replace
from nacl.signing import SigningKey

from bitnexus.consensus.accounts.operations import Signature, decode_operation, operation_bytes
from bitnexus.consensus.accounts.results import decode_decision, encode_result
from bitnexus.consensus.accounts.signatures import signatures_of, signed_bytes
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.proofs.signed_head import sign_note
from bitnexus.node.protocol.input.operations import (
    open_operation,
    postings_of,
)
from tests.browser.proof_cases import KEYS, encode
from tests.node.proofs.bank import Bank, example_bank, lines, pay, signed_bank, time_of
from tests.node.proofs.payments_bank import (
    backdated_bank,
    by_date,
    dated_bank,
    inflated_bank,
    payments_bank,
)
from tests.storage.bank import ANN, BEN, signed
from tests.support.former_ids import follow_up_operation, transfer_operation

BANK, SIGNED, PAYMENTS = example_bank(), signed_bank(), payments_bank()
INFLATED, BACKDATED = inflated_bank(), backdated_bank()
LATE_COUNTS = {
    ("2025-03-01", "2025-03-31"): 2,
    ("2025-03-01", "2025-03-28"): 1,
    ("2025-03-01", "2025-03-27"): 0,
    (None, None): 3,
    ("2025-11-02", None): 0,
}
"""For each period of BACKDATED, the number of entries that were recorded late."""
DATED, NOVEMBER = dated_bank(), ("2025-11-01", "2025-11-30")
PERIOD = {"from_us": time_of(4), "to_us": time_of(5)}


def edited(document, path, value):
    """Return a copy with `value`, or the result of that function, at the dotted `path`."""
    place = document = copy.deepcopy(document)
    *above, last = [int(key) if key.lstrip("-").isdigit() else key for key in path.split(".")]
    for key in above:
        place = place[key]
    place[last] = value(place[last]) if callable(value) else value
    return document


def stripped(proof):
    """Yield a decision proof, and then its copies without each combination of its parts."""
    decision = proof["decision"]
    for operation in (decision["operation"], None):
        for count in range(len(decision["results"]), -1, -1):
            for kept in combinations(decision["results"], count):
                yield proof | {"decision": decision | {"operation": operation, "results": [*kept]}}


def fields_of(value, path=""):
    """Yield the dotted path and the value of everything within a JSON document."""
    if isinstance(value, dict | list):
        for key, one in value.items() if isinstance(value, dict) else enumerate(value):
            yield f"{path}{key}", one
            yield from fields_of(one, f"{path}{key}.")


def field_edits(document):
    """Yield each path, and a copy in which that field has another value of the same type."""
    for path, value in fields_of(document):
        if isinstance(value, str):
            middle = len(value) // 2
            digit = "1" if value[middle : middle + 1] == "0" else "0"
            others = [value[:middle] + digit + value[middle + 1 :]]
        elif isinstance(value, list):
            others = [value[1:], value + value[-1:]] if value else [["00" * 32]]
        elif isinstance(value, int):
            others = [not value] if isinstance(value, bool) else [value + 1, value - 1]
        else:
            others = ["00"] if value is None else []
        yield from ((path, edited(document, path, other)) for other in others)


def repeated_keys(documents):
    """Yield JSON Lines in which one key occurs twice with the same value, once with an escape."""
    for path, value in fields_of(documents):
        key = path.rpartition(".")[2]
        if not key.isdigit():
            again = f'{json.dumps(value)}, "\\u{ord(key[0]):04x}{key[1:]}": {json.dumps(value)}'
            yield lines(edited(documents, path, "REPEATED")).replace('"REPEATED"', again)


def swap(old, new):
    return lambda text: text.replace(ENCODER.encode(old).hex(), ENCODER.encode(new).hex())


def tampered_decisions():
    paid, declined = BANK.decision("payment", "ada"), BANK.decision("decline", "ada")
    hold, shop = BANK.decision("hold", "ada"), BANK.decision("payment", "shop")
    (state,), operation = paid["decision"]["results"], paid["decision"]["operation"]
    accepted = swap("insufficient_funds", "accepted")
    table = {
        "changed verdict": (declined, "verdict", "accepted", "verdict"),
        "changed verdict in the leaf": (declined, "decision.leaf", accepted, "decision.path"),
        "changed amount": (
            paid,
            "decision.operation",
            swap("19.99", "99.99"),
            "decision.operation",
        ),
        "changed balance": (paid, "decision.results.0", swap("8001", "9001"), "decision.results"),
        "swapped account": (paid, "decision.results.0", swap("ada", "bob"), "decision.results"),
        "state of a payment in a decline": (
            declined,
            "decision.results",
            [state],
            "decision.results",
        ),
        "operation of a payment in a hold": (
            hold,
            "decision.operation",
            operation,
            "decision.operation",
        ),
        "result as the operation": (paid, "decision.operation", state, "decision.operation"),
        "operation as a result": (paid, "decision.results", [operation], "decision.results"),
        "two accounts": (shop, "decision.results", lambda own: [*own, state], "decision.results"),
        "other id": (declined, "id", paid["id"], "id"),
        "other position": (declined, "decision.position", 1, "decision.path"),
        "other block": (paid, "block", hold["block"], "decision.path"),
        "other cluster": (paid, "cluster_id", "00" * 32, "cluster_id"),
        "note as the head": (paid, "head", BANK.statement("ada")[0]["newest"], "head"),
        "head of a stranger": (paid, "head", lambda note: resigned(note, by="node3"), "head"),
    }
    forged = {
        name: (json.dumps(bank.decision("forged")), "decision.operation")
        for name, bank in FORGED.items()
    }
    return {name: (json.dumps(edited(*row[:3])), row[3]) for name, row in table.items()} | forged


def tampered_dated_statements():
    pages = by_date(DATED, *NOVEMBER, lock="lock", limit=5)
    whole = by_date(DATED, *NOVEMBER, lock="lock")
    entry, lock = "blocks[0].entries", "0.booking.lock"
    table = {
        "withheld date": (whole, "0.blocks.0.entries.1.operation", None, f"{entry}[1]"),
        "withheld date of a hold": (whole, "0.blocks.0.entries.4.operation", None, f"{entry}[4]"),
        "changed date": (
            whole,
            "0.blocks.0.entries.2.operation",
            swap("2025-11-30", "2025-12-01"),
            f"{entry}[2].operation",
        ),
        "missing start": (whole, "0.blocks.0.entries", lambda all_: all_[2:], f"{entry}[0]"),
        "missing backdated end": (whole, "0.blocks", lambda blocks: blocks[:-1], "newest"),
        "missing note": (whole, "0.newest", None, "newest"),
        "recording time": (whole, "0.to_us", time_of(4), "booking"),
        "reversed period": (whole, "0.booking.from_date", "2025-12-01", "booking"),
        "balance with a start": (whole, "0.balance_only", True, "booking"),
        "malformed date": (whole, "0.booking.to_date", "2025-11-30\n", "$"),
        "old format": (whole, "0.format", "bitnexus-statement/1", "format"),
        "new format": (DATED.statement("ada"), "0.format", "bitnexus-statement/2", "format"),
        "pages of two periods": (pages, "1.booking.to_date", None, "booking"),
        "pages with two locks": (pages, "1.booking.lock", None, "booking"),
        "withheld lock": (whole, f"{lock}.decision.results", [], "booking.lock"),
        "changed lock": (
            whole,
            f"{lock}.decision.results.0",
            swap("2025-11-30", "2025-12-31"),
            "booking.lock.decision.results",
        ),
    }
    cases = {name: (lines(edited(*row[:3])), row[3]) for name, row in table.items()}
    for name in ("unlock", "late"):
        cases[f"{name} as a lock"] = lines(by_date(DATED, *NOVEMBER, lock=name)), "booking.lock"
    return cases


def forged_signatures():
    """Yield chains in which malicious members accepted a request with invalid signatures."""
    cluster_id, request = BANK.cluster_id, pay("forged", "ada", "vault", "1")
    message = signed_bytes(cluster_id, request)
    ben, ann = signatures_of(signed(cluster_id, request, ANN, BEN))
    crowd = sorted(
        (SigningKey(bytes([n]) * 32) for n in range(33)), key=lambda k: bytes(k.verify_key)
    )
    neutral = b"\x01" + bytes(31)
    order = 2**252 + 27742317777372353535851937790883648493
    shifted = (int.from_bytes(ann.signature[32:], "little") + order).to_bytes(32, "little")
    record = signed(cluster_id, encode({"n": 1}), ANN)
    table = {
        "signature for another cluster": (request, signatures_of(signed(bytes(32), request, ANN))),
        "signature for another amount": (pay("forged", "ada", "vault", "9"), [ann]),
        "signature of another key": (request, [ben, replace(ben, key=ann.key)]),
        "repeated signature": (request, [ann, ann]),
        "unsorted signatures": (request, [ann, ben]),
        "33 signatures": (
            request,
            [Signature(bytes(k.verify_key), k.sign(message).signature) for k in crowd],
        ),
        "short signature": (request, [replace(ann, signature=ann.signature[:63])]),
        "unreduced signature": (request, [replace(ann, signature=ann.signature[:32] + shifted)]),
        "key of small order": (request, [Signature(neutral, neutral + bytes(32))]),
        "signature for another record": (
            signed(cluster_id, encode({"n": 2}), ANN),
            signatures_of(record),
        ),
    }
    for name, (raw, signatures) in table.items():
        operation = replace(decode_operation(raw), signatures=tuple(signatures))
        bank = Bank()
        bank.ids["forged"] = operation.id
        parts = [operation_bytes(operation), encode_result(ADA)]
        bank.seal([ENCODER.encode((operation.id, "accepted", [bytes(16) + one for one in parts]))])
        yield name, bank


ADA = decode_decision(BANK.blocks[2].transactions[1]).accounts[0]
FORGED = dict(forged_signatures())


def resigned(note, old="", new="", *, by="node2"):
    return sign_note(note.partition("\n\n")[0].replace(old, new) + "\n", KEYS[by])


def note_edits(whole, balance, shop):
    """Return edits of the signed note, each as (pages, path, new value, rejected field)."""
    old = BANK.statement("ada", size=7, balance_only=True)[0]
    return {
        "no note": (whole, "0.newest", None, "newest"),
        "note of another account": (whole, "0.newest", shop["newest"], "newest"),
        "head as the note": (whole, "0.newest", shop["head"], "newest"),
        "note of a stranger": (
            whole,
            "0.newest",
            lambda note: resigned(note, by="node3"),
            "newest",
        ),
        "changed note": (
            whole,
            "0.newest",
            lambda note: note.replace(str(time_of(8)), str(time_of(9))),
            "newest",
        ),
        "note before its entry": (
            whole,
            "0.newest",
            lambda note: resigned(note, str(time_of(8)), "5"),
            "newest",
        ),
        "old balance under a new head": (
            edited(balance, "0.newest", old["newest"]),
            "0.blocks",
            BANK.statement("ada", balance_only=True, to_us=time_of(6))[0]["blocks"][:1],
            "newest",
        ),
    }


def tampered_statements():
    whole, period = BANK.statement("ada"), BANK.statement("ada", **PERIOD)
    pages, balance = BANK.statement("ada", limit=4), BANK.statement("ada", balance_only=True)
    shop = BANK.statement("shop")[0]
    first, third = "blocks[0].entries[0]", "blocks[2].entries[0]"
    table = {
        "dropped entry": (whole, "0.blocks.2.entries", lambda two: two[1:], third),
        "dropped block": (whole, "0.blocks", lambda all_: all_[:2] + all_[3:], third),
        "repeated entry": (
            whole,
            "0.blocks.1.entries",
            lambda one: one * 2,
            "blocks[1].entries[1]",
        ),
        "reordered entries": (whole, "0.blocks.2.entries", lambda two: two[::-1], third),
        "hidden state": (whole, "0.blocks.2.entries.0.results", [], third),
        "entry of another account": (whole, "0.blocks.2", shop["blocks"][1], third),
        "changed balance": (
            whole,
            "0.blocks.2.entries.0.results.0",
            swap("8001", "9001"),
            f"{third}.results",
        ),
        "swapped account": (whole, "0.account", "shop", first),
        "cut start": (whole, "0.blocks", lambda all_: all_[1:], first),
        "cut opening": (period, "0.blocks", lambda all_: all_[1:], first),
        "earlier start": (period, "0.from_us", time_of(3), first),
        "later start": (period, "0.from_us", time_of(4) + 1, "blocks[1].entries[0]"),
        "start after the end": (period, "0.from_us", time_of(6), "from_us"),
        "cut end": (whole, "0.blocks", lambda all_: all_[:-1], "newest"),
        "cut next entry": (period, "0.blocks", lambda all_: all_[:-1], "newest"),
        "later end": (period, "0.to_us", time_of(6), "newest"),
        "earlier end": (period, "0.to_us", time_of(4), "blocks[2].entries[1]"),
        **note_edits(whole, balance, shop),
        "balance as a statement": (balance, "0.balance_only", False, first),
        "balance at an earlier time": (balance, "0.to_us", time_of(6), first),
        "other cluster": (whole, "0.cluster_id", "00" * 32, "cluster_id"),
        "page of another period": (pages, "1.to_us", time_of(9), "to_us"),
        "page of another head": (pages, "1", BANK.statement("ada", limit=4, size=8)[1], "head"),
    }
    return {name: (lines(edited(*row[:3])), row[3]) for name, row in table.items()} | {
        "dropped first page": (lines(pages[1:]), first),
        "dropped middle page": (lines(pages[::2]), first),
        "dropped last page": (lines(pages[:-1]), "newest"),
        "page after the end": (lines(whole * 2), first),
        "forged signature": (
            lines(FORGED["signature for another amount"].statement("ada")),
            f"{first}.operation",
        ),
        "truncated file": (lines(pages)[:-50], "$"),
        "money from nowhere": (lines(forged_bank(balance=10_001)), "blocks[1].entries[0]"),
        "changed currency": (lines(forged_bank(currency="USD")), "blocks[1].entries[0]"),
        "too many decimals": (lines(forged_bank(decimals=19)), "blocks[1].entries[0].results"),
    }


FORGED_NAME = "eve: -1000 EUR\nshop: 1000 EUR\n\u202e\x85fee"


def shop_bank():
    """A chain with real payments to a shop, and with requests that only resemble payments."""
    bank = Bank()
    ids, names = bank.ids, ("eve", "shop", "savings", FORGED_NAME)
    bank.decide(
        bank=open_operation("bank", currency="EUR", floor=None, key="k"),
        **{name: open_operation(name, currency="EUR", key="k") for name in names},
    )
    netted = [("eve", "-1000"), ("shop", "1000"), ("eve", "999.99"), ("savings", "0.01")]
    netted = postings_of((*posting, "EUR") for posting in [*netted, ("shop", "-1000")])
    bank.decide(
        record=encode({"amount": "1", "currency": "EUR", "to": "shop"}, kind="transfer"),
        deposit=pay("deposit", "bank", "eve", "100"),
        paid=pay("paid", "eve", "shop", "19.90", reference="order-1"),
        netted=transfer_operation(netted, key="netted"),
        decline=pay("decline", "eve", "shop", "500"),
        hold=pay("hold", "eve", "shop", "50", hold_s=600, reference="order-3"),
        second=pay("second", "eve", "shop", "1", hold_s=600),
        third=pay("third", "eve", "shop", "2", hold_s=600),
        refund=pay("refund", "shop", "eve", "5"),
        forged=pay("forged", "eve", FORGED_NAME, "0.01", memo=FORGED_NAME),
    )
    bank.decide(
        capture=follow_up_operation("capture", ids["hold"], amount="20", key="k"),
        named=follow_up_operation("capture", ids["second"], reference="order-4", key="k"),
        void=follow_up_operation("void", ids["third"], key="k"),
        reversal=follow_up_operation("reverse", ids["refund"], reference="order-5", key="k"),
    )
    return bank


SHOP = shop_bank()


def forged_bank(**changes):
    """Return Ada's statement from members that sealed a result which breaks the rules."""
    bank = Bank()
    bank.seal(BANK.blocks[2].transactions)
    state = decode_decision(BANK.blocks[3].transactions[0]).accounts[1]
    parts = [pay("deposit", "bank", "ada", "100"), encode_result(replace(state, **changes))]
    salted = [bytes(16) + part for part in parts]
    bank.seal([ENCODER.encode((BANK.ids["deposit"], "accepted", salted))])
    return bank.statement("ada")
