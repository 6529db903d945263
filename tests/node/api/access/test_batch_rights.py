"""The first of many transfers is authorized for the others only if their verdicts must be equal."""

import json
from itertools import product
from types import SimpleNamespace

import pytest

from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.node.api.access.account_rights import Authorizer, allows_any_transfer
from bitnexus.node.api.decoding.operation_decoder import read_operation
from bitnexus.node.api.handlers.account_writes import payment_batching
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.keys.access import ApiClient, Users
from bitnexus.node.protocol.problem_kinds import ProblemError
from bitnexus.node.protocol.rights import Right

NODE = SimpleNamespace(chain_format=2, next_timestamp_us=0, is_full=False)
PAYMENT = {"id": "a:k", "from": "a", "to": "b", "amount": "1", "currency": "EUR"}
PAYER = ApiClient("payer", frozenset({Right.PAY}))


def admitted(client, last):
    bodies = [json.dumps(one).encode() for one in (PAYMENT, PAYMENT, PAYMENT | last)]
    requests = [ApiRequest({}, None, body, client) for body in bodies]
    return [member is not None for member in payment_batching("transfer").admit(NODE, requests)]


@pytest.mark.parametrize(
    ("client", "last"),
    [
        (ApiClient("scoped", frozenset(), Users(frozenset("a"), ()), PAYER.rights), {"from": "c"}),
        (PAYER._replace(booking_days=1), {"date": "2024-02-29"}),
        (PAYER, {"valid_until": "2030-01-01T00:00:00Z"}),
    ],
    ids=["scope", "date", "chain format"],
)
def test_a_later_transfer_is_checked(client, last):
    assert [True, True, True] == admitted(client, {})
    assert [True, True, False] == admitted(client, last)


def test_a_client_without_the_right_is_not_admitted():
    assert [False] * 3 == admitted(ApiClient("manager", frozenset({Right.MANAGE})), {})


@pytest.mark.parametrize("chain_format", [2, 3, 4])
def test_the_check_is_skipped_only_for_a_client_that_passes_it_with_any_transfer(chain_format):
    node = SimpleNamespace(chain_format=chain_format, next_timestamp_us=0)
    hardest = PAYMENT | {"date": "2024-02-29", "valid_until": "2030-01-01T00:00:00Z", "hold_s": 1}
    member = read_operation(json.dumps(hardest).encode(), "transfer")
    for right, users, days in product(Right, [None, Users(frozenset("c"), ())], [None, 1]):
        client = ApiClient("client", frozenset({right}), users, booking_days=days)
        try:
            is_allowed = Authorizer(node, client).check(member, decode_operation(member.raw))
        except ProblemError:
            is_allowed = False
        assert is_allowed == allows_any_transfer(node, client), client
