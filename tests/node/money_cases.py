"""Payloads and their amounts. The node, the explorer and the documented SQL must all agree."""

from bitnexus.consensus.currencies import DECIMALS

CASES = [
    ({"amount": "19.99", "currency": "EUR"}, "19.99"),
    ({"amount": "-0.001", "currency": "EUR"}, "-0.001"),
    ({"amount": "+5"}, "5"),
    ({"amount": 7, "currency": None}, "7"),
    ({"amount": "9" * 40}, "9" * 40),
    ({"amount": "1", "amount_cents": 300}, "1"),
    ({"amount": "1,5", "amount_cents": 150}, "1.50"),
    ({"amount_cents": 1999, "currency": "EUR"}, "19.99"),
    ({"amount_cents": 5000, "currency": "JPY"}, "5000"),
    ({"amount_cents": 5000, "currency": "jpy"}, "5000"),
    ({"amount_cents": -15, "currency": "KWD"}, "-0.015"),
    ({"amount_cents": 15, "currency": "CLF"}, "0.0015"),
    ({"amount_cents": 250, "currency": "POINTS"}, "2.50"),
    ({"amount_cents": -5}, "-0.05"),
    ({"amount": 19.99, "currency": "EUR"}, None),
    ({"amount": "1,5"}, None),
    ({"amount": "1e3"}, None),
    ({"amount": "9" * 41}, None),
    ({"amount": True}, None),
    ({"amount_cents": "5"}, None),
    ({"amount": "1", "currency": 978}, None),
    ({"amount": "1", "currency": "X" * 65}, None),
    ({"cents": 5}, None),
    ("text", None),
]
"""Each payload with its amount, or with None if totals leave it out."""

ONE_OF_EACH_CURRENCY = [
    ({"amount_cents": 10**decimals, "currency": code}, f"{1:.{decimals}f}")
    for code, decimals in DECIMALS.items()
]
