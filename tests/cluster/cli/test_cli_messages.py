"""Error messages name the real cause, against a follower of a real cluster."""

import pytest

from bitnexus import DeclinedError, NotFoundError
from bitnexus.node.process.errors import ExitCode


@pytest.mark.parametrize("token", ["admin", "ada"])
def test_decline_names_a_floor_other_than_zero(served, command, token):
    _, ada, shop = served.open()
    for floor, amount in [("100.00", "1"), ("-50.00", "151")]:
        with served.ledger() as ledger:
            ledger.update_account(ada, floor=floor)
        line = f"transfer {ada} {shop} {amount} EUR --json"
        declined = command(line, ExitCode.DECLINED, token=token)
        expected = f"declined: insufficient funds (100.00 EUR available, floor {floor})"
        assert declined.stderr.startswith(expected)
        receipt = command(f"receipt {declined.document['id']}", ExitCode.DECLINED, token=token)
        assert declined.stderr == receipt.stderr


def test_decline_does_not_name_a_floor_that_did_not_cause_it(served):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        for floor, shown in [("100", "available, floor 100.00"), ("5", "available")]:
            ledger.update_account(ada, floor=floor)
            with pytest.raises(
                DeclinedError, match=rf"{shown}\)\. .* less than the account's floor"
            ):
                ledger.transfer(ada, shop, "1", "EUR", key="same")


def test_declined_follow_up_names_the_rule_for_its_form(served):
    bank, ada, shop = served.open()
    forward, backward = ([(a, "-1", "EUR"), (b, "1", "EUR")] for a, b in [(ada, shop), (shop, ada)])
    with served.ledger() as ledger:
        paid = ledger.transfer(ada, shop, "8", "EUR").id
        hold = ledger.transfer([ada, bank], shop, "100", "EUR", hold_s=600).id
        for follow_up, original, part, expected in [
            (ledger.reverse, paid, {"postings": forward}, "with the opposite signs"),
            (ledger.void, hold, {"postings": backward}, "with the hold's signs. Specify at most"),
            (ledger.increase, hold, {"postings": backward}, "with the hold's signs$"),
            (ledger.increase, hold, {"amount": "1"}, "gave nothing. Specify `postings`"),
            (ledger.reverse, paid, {"amount": "0.001"}, "Round to the account's `decimals`"),
        ]:
            with pytest.raises(DeclinedError, match=expected):
                follow_up(original, **part)
        with pytest.raises(ValueError, match='id: must be text such as "order-17", or a UUID'):
            ledger.transfer(ada, shop, "1", "EUR", id=17)


def test_declines_of_a_capture_and_a_version_explain_the_next_step(served):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        hold = ledger.transfer(ada, shop, "8", "EUR", hold_s=600)
        with pytest.raises(DeclinedError, match=r"exceeds hold\. .* at most the hold's `rem"):
            ledger.capture(hold.id, amount="9")
        with pytest.raises(DeclinedError, match=r"version differs from `if_version`"):
            ledger.transfer(ada, shop, "1", "EUR", if_version={ada: 1})


def test_transaction_reports_that_an_id_is_a_transfer(served, command):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        paid = ledger.transfer(ada, shop, "1", "EUR")
        with pytest.raises(NotFoundError, match="is a transfer, not a plain record"):
            ledger.transaction(paid.id)
    for token, text in [
        ("shop", "`bitnexus transfer ID`"),
        ("eve", "no committed transaction in the"),
    ]:
        assert text in command(f"transaction {paid.id}", ExitCode.NOT_FOUND, token=token).stderr


def test_majority_uses_the_cluster_id_in_the_environment(served, command, monkeypatch):
    assert "or BITNEXUS_CLUSTER_ID" in command("head get --majority", ExitCode.USAGE).stderr
    cluster_id = command("status --json").document["cluster_id"]
    for pinned, code in [
        ("x", ExitCode.USAGE),
        ("00" * 32, ExitCode.OTHER_CLUSTER),
        (cluster_id, 0),
    ]:
        monkeypatch.setenv("BITNEXUS_CLUSTER_ID", pinned)
        command("head get --majority", code)
