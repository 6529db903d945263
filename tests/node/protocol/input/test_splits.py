"""`bitnexus.split`."""

import random
from decimal import Decimal
from fractions import Fraction

import pytest

from bitnexus import InvalidTransactionError, split


@pytest.mark.parametrize(
    ("amount", "weights", "decimals", "expected"),
    [
        ("100", [1, 1, 1], 2, "33.34 33.33 33.33"),
        ("0.05", [30, 70, 0], 2, "0.02 0.03 0.00"),
        ("10.01", ["2.9", Decimal("97.1")], 2, "0.29 9.72"),
        (-7, [1, 2], 0, "-2 -5"),
        ("9" * 38, [1, 1], 0, f"5{'0' * 37} 4{'9' * 37}"),
    ],
)
def test_examples(amount, weights, decimals, expected):
    assert expected == " ".join(map(str, split(amount, weights, decimals)))


def test_shares_sum_to_the_amount_and_are_within_one_unit():
    rng = random.Random(1)
    for _ in range(200):
        total, weights = rng.randrange(10_000), [rng.randrange(1, 50) for _ in range(7)]
        shares = split(total, weights, 0)
        assert total == sum(shares)
        for share, weight in zip(shares, weights, strict=True):
            assert abs(int(share) - Fraction(total * weight, sum(weights))) < 1


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (("1.005", [1], 2), "amount"),
        ((1.5, [1], 2), "amount"),
        (("1", [0.5], 2), "weights[0]"),
        (("1", [], 2), "weights"),
        (("1", [2, -1], 2), "weights"),
        (("1", "12", 2), "weights"),
        (("1", [1], 19), "decimals"),
    ],
)
def test_invalid_input_names_the_argument(arguments, field):
    with pytest.raises(InvalidTransactionError) as caught:
        split(*arguments)
    assert field == caught.value.field
