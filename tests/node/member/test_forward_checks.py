"""Only the bytes that this process has validated skip the leader's validation."""

import pytest

from bitnexus.consensus.accounts.operations import check_operation
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.api.decoding.operation_decoder import read_operation
from bitnexus.node.member import forward_checks

BODY = b'{"id":"a","from":"ada","to":"shop","amount":"12","currency":"EUR"}'


def test_operation_of_the_api_is_not_validated_twice(monkeypatch):
    raw = read_operation(BODY, "transfer").raw
    monkeypatch.setattr(forward_checks, "check_operation", pytest.fail)
    assert check_operation(raw) == forward_checks.check_request(raw)


def test_changed_operation_is_validated_again():
    raw = read_operation(BODY, "transfer").raw
    with pytest.raises(InvalidTransactionError, match="must sum to zero"):
        forward_checks.check_request(raw.replace(b"\xa3-12", b"\xa3-13"))
