"""The amount of a payload, by the rule in docs/concepts/records.md."""

import pytest

from bitnexus.node.protocol.amounts import amount_of
from tests.node.money_cases import CASES


@pytest.mark.parametrize(("payload", "expected"), CASES)
def test_amount_of_payload(payload, expected):
    amount = amount_of(payload)
    assert expected == (amount and f"{amount.value:f}")
