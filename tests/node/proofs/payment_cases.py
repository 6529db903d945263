"""True and false claims about payments, for the Python and TypeScript verifiers."""

import msgspec

from tests.node.proofs import bank
from tests.node.proofs.tampering import SHOP, edited

PAID, CAPTURE = SHOP.decision("paid", "eve"), SHOP.decision("capture", "shop")
REVERSAL, NETTED = SHOP.decision("reversal", "shop"), SHOP.decision("netted", "shop")
HOLD = SHOP.decision("hold", "shop")
RECORD = bank.run(SHOP.builder().transaction(SHOP.receipt("record"), len(SHOP.blocks)))
CASES = {
    "transfer": (PAID, "shop 19.90 EUR order-1", None),
    "transfer without results": (edited(PAID, "decision.results", []), "shop 19.9 EUR", None),
    "smaller amount": (PAID, "shop 19.89 EUR", "changed by 19.9 EUR, not by 19.89 EUR"),
    "larger amount": (PAID, "shop 19.91 EUR", "not by 19.91 EUR"),
    "other currency": (PAID, "shop 19.90 USD", "not by 19.9 USD"),
    "other reference": (PAID, "shop 19.90 EUR order-2", "is 'order-1', but 'order-2'"),
    "payer": (PAID, "eve 19.90 EUR", "changed by -19.9 EUR"),
    "stranger": (PAID, "bank 19.90 EUR", "does not affect 'bank'"),
    "cancelled credit": (NETTED, "shop 1000 EUR", "changed by 0 EUR"),
    "net credit": (NETTED, "savings 0.01 EUR", None),
    "no reference": (NETTED, "savings 0.01 EUR order-1", "is missing"),
    "decline": (SHOP.decision("decline", "eve"), "shop 500 EUR", "was declined"),
    "hold": (SHOP.decision("hold", "eve"), "shop 50 EUR order-3", "only reserves"),
    "void": (SHOP.decision("void", "eve"), "shop 2 EUR", "was voided"),
    "capture": (CAPTURE, "shop 20 EUR", None),
    "capture of less than the hold": (CAPTURE, "shop 50 EUR", "changed by 20 EUR"),
    "reference of the hold": (CAPTURE, "shop 20 EUR order-3", "does not contain its hold"),
    "reference of the capture": (SHOP.decision("named", "shop"), "shop 1 EUR order-4", None),
    "capture for the payer": (SHOP.decision("capture", "eve"), "shop 20 EUR", "with --hold"),
    "reversal": (REVERSAL, "shop 5 EUR order-5", "is a reversal"),
    "reversal without its operation": (
        edited(REVERSAL, "decision.operation", None),
        "shop 5 EUR",
        "could be a reversal",
    ),
    "opening": (SHOP.decision("shop", "shop"), "shop 1 EUR", "opened or changed"),
    "record": (msgspec.to_builtins(RECORD), "shop 1 EUR", "a record moves no money"),
    "statement": (SHOP.statement("shop")[0], "shop 19.90 EUR", "balance or a statement"),
}
