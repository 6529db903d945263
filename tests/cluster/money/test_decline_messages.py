"""The message of a decline has no balance. The field `available` and the command's output have."""

import pytest

from bitnexus import DeclinedError
from tests.cluster.money.interfaces import RefusedError, fresh, open_accounts

BALANCE = "4711.08"
INTERFACES = ["http", "batch", "group", "python", "memory", "embedded", "typescript", "elixir"]


def declined_requests(ledger):
    """Return operations that fail for lack of funds in one account, which has `BALANCE`."""
    (bank,) = open_accounts(ledger, "bank", floor=None)
    payer, shop = open_accounts(ledger, "ada", "shop")
    deposit = ledger.transfer(bank, payer, "5000", "EUR")
    ledger.transfer(payer, shop, "288.92", "EUR")
    payment = {"from": payer, "to": shop, "amount": "9000", "currency": "EUR"}
    return [
        ("transfer", payment),
        ("transfer", payment | {"hold_s": 60}),
        ("reverse", {"original": deposit.id}),
    ]


@pytest.mark.parametrize("via", INTERFACES, indirect=True)
def test_no_message_has_the_balance(via):
    for kind, body in declined_requests(via.ledger):
        with pytest.raises(RefusedError, match="insufficient funds") as caught:
            via.write(kind, body | {"id": fresh("order")})
        assert BALANCE not in str(caught.value)


def test_the_error_and_the_command_have_the_amount(command):
    _, body = declined_requests(command.ledger)[0]
    with pytest.raises(DeclinedError) as caught:
        command.ledger.transfer(*body.values())
    assert BALANCE == str(caught.value.available)
    assert BALANCE not in repr(caught.value)
    with pytest.raises(RefusedError, match=f"{BALANCE} available"):
        command.run("transfer", *body.values())
