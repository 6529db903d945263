"""Error messages name the real cause, against a follower of a real cluster."""

import re
import socket

import pytest

from bitnexus import DeclinedError, NotFoundError
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.client.transport.http_transport import HttpTransport
from tests.node.cli_stage import run


@pytest.mark.parametrize("token", ["admin", "ada"])
def test_decline_names_a_floor_other_than_zero(served, command, token):
    _, ada, shop = served.open()
    for floor, amount in [("100.00", "1"), ("-50.00", "151")]:
        with served.ledger() as ledger:
            ledger.update_account(ada, floor=floor)
        line = f"transfer {ada} {shop} {amount} EUR --json"
        declined = command(line, ExitCode.DECLINED, token=token)
        expected = (
            f"declined: insufficient funds (100.00 available in account '{ada}', floor {floor})"
        )
        assert declined.stderr.startswith(expected)
        receipt = command(f"receipt {declined.document['id']}", ExitCode.DECLINED, token=token)
        assert declined.stderr == receipt.stderr


def test_decline_does_not_name_a_floor_that_did_not_cause_it(served):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        for floor, shown in [("100", "', floor 100.00"), ("5", "'")]:
            ledger.update_account(ada, floor=floor)
            with pytest.raises(
                DeclinedError, match=rf"{shown}\)\. .* less than the account's floor"
            ):
                ledger.transfer(ada, shop, "1", "EUR", id=f"{ada}:same")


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


def test_decline_names_what_it_compared(served, command):
    _, ada, shop = served.open()
    command(f"transfer {ada} {shop} 10 EUR --id {ada}:order")
    command(f"account update {shop} --ceiling 12")
    for line, expected in [
        (f"transfer {ada} {shop} 1 USD", f"(account '{ada}' is in EUR, not USD)"),
        (f"transfer {ada} {shop} USD --up-to 1", f"(account '{ada}' is in EUR, not USD)"),
        (f"transfer {ada} {shop} 1.001 EUR", f"(account '{ada}' has 2 decimals)"),
        (f"transfer {ada} {shop}p 1 EUR", f"(account '{shop}p'). Correct the name or open"),
        (f"transfer {ada} {shop} 3 EUR", "now has balance 10.00 EUR and ceiling 12.00 EUR"),
        (f"transfer {ada} {shop} 1 EUR --if-version {ada}=1", "now has version 3 and available"),
        (f"account open {ada} --currency USD", "was opened with currency EUR, not USD"),
        (f"account open {ada} --currency EUR --floor -5", "was opened with floor 0, not -5"),
        (f"account close {ada}", "now has balance 90.00 EUR and held 0.00 EUR"),
        ("reverse order-71", "unknown transfer (id 'order-71')"),
        (f"reverse {ada}:order --amount 11", f"posted, with 10.00 EUR to '{shop}' remaining"),
    ]:
        assert expected in command(line, ExitCode.DECLINED).stderr


def test_frozen_account_locked_period_and_unknown_name_get_a_next_step(served, command):
    _, ada, shop = served.open()
    command(f"account update {ada} --frozen debits")
    assert "Unfreeze" in command(f"transfer {ada} {shop} 1 EUR", ExitCode.DECLINED).stderr
    assert "Check the name" in command(f"balance {ada}x", ExitCode.NOT_FOUND).error
    command(f"account update {ada} --frozen none")
    command("lock-period 2001-01-31")
    late = command(f"transfer {ada} {shop} 1 EUR --date 2001-01-05", ExitCode.DECLINED).stderr
    assert "Choose a later date" in late
    assert "now locked through 2001-01-31" in late


def test_decline_reveals_nothing_about_an_account_outside_the_scope(served, command):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        ledger.open_account(f"{shop}:yen", currency="JPY")
        ledger.open_account(f"{shop}:whole", currency="EUR", decimals=0)
        ledger.update_account(shop, ceiling="7.77")
    for payment, secret in [
        (f"{shop}:yen 1 EUR", "JPY"),
        (f"{shop}:whole 1.5 EUR", "0 decimals"),
        (f"{shop} 8 EUR", "7.77"),
    ]:
        line = f"transfer {ada} {payment} --json"
        assert secret in command(line, ExitCode.DECLINED).stderr
        scoped = command(line, ExitCode.DECLINED, token="ada")
        receipt = command(f"receipt {scoped.document['id']}", ExitCode.DECLINED, token="ada")
        assert secret not in scoped.stdout + scoped.stderr + receipt.stderr


def test_reuse_of_a_declined_id_advises_a_new_id(served, command):
    bank, ada, shop = served.open()
    line = f"transfer {ada} {shop} 101 EUR --id {ada}:order"
    command(line, ExitCode.DECLINED)
    command(f"transfer {bank} {ada} 1 EUR --id {ada}:top-up")
    assert "A new attempt needs a new --id" in command(line, ExitCode.DECLINED).stderr
    assert "with a new id" in command(line.replace(" 101 ", " 99 "), ExitCode.REFUSED).error
    posted = command(f"transfer {bank} {ada} 2 EUR --id {ada}:top-up", ExitCode.REFUSED)
    assert "with a new id" not in posted.error


def test_reversal_of_a_transfer_that_moved_nothing_names_that_cause(served):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        empty = ledger.transfer(shop, ada, currency="EUR", up_to="all", at_least="0")
        paid = ledger.transfer(ada, shop, "1", "EUR")
        with pytest.raises(DeclinedError, match="The transfer moved nothing"):
            ledger.reverse(empty.id)
        group = ledger.atomic()
        group.reverse(paid.id)
        group.reverse(empty.id)
        with (
            pytest.raises(DeclinedError, match=r"operation 1 .* The transfer moved nothing"),
            group,
        ):
            pass
        hold = ledger.transfer(ada, shop, "1", "EUR", hold_s=600)
        with pytest.raises(DeclinedError, match=r"not reversible\. Only a posted transfer"):
            ledger.reverse(hold.id)


def test_write_shows_the_typed_id_and_reports_a_repeat(served, command):
    _, ada, shop = served.open()
    line = f"transfer {ada} {shop} 10 EUR --id {ada}:order"
    first, repeat = command(line).stdout, command(line).stdout
    assert first.startswith(f"text id  {ada}:order\n")
    notice, _, rest = repeat.partition("\n\n")
    assert "recorded earlier" in notice
    assert "balances below are from that time" in notice
    assert first == rest
    assert "posted" == command(f"{line} --json").document["status"]
    refund = command(f"reverse {ada}:order --id {ada}:refund").stdout
    assert refund.startswith(f"text id   {ada}:refund\n")
    assert f"({ada}:order)" in refund


def test_repeat_after_a_partial_refund_shows_the_remainder(served, command):
    _, ada, shop = served.open()
    line = f"transfer {ada} {shop} 10 EUR --id {ada}:order"
    assert "remaining" not in command(line).stdout
    command(f"reverse {ada}:order --amount 4")
    assert re.search(rf"remaining +currency\n{ada} +-6.00", command(line).stdout)


def test_first_write_with_a_lost_response_is_not_reported_as_earlier(served, command, monkeypatch):
    _, ada, shop = served.open()
    exchange = HttpTransport.exchange

    async def lose_first_response(*args):
        await exchange(*args)
        return await exchange(*args)

    monkeypatch.setattr(HttpTransport, "exchange", lose_first_response)
    notice = command(f"transfer {ada} {shop} 10 EUR").stdout.partition("\n")[0]
    assert notice.startswith("This request was sent more than once, and was applied once")


@pytest.mark.parametrize("line", ["balance ada", "status", "member list"])
@pytest.mark.parametrize(("scheme", "advice"), [("http", "`bitnexus up`"), ("https", "that node")])
def test_a_stopped_node_gets_a_next_step(line, scheme, advice):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # refuses connections, because it does not listen
        url = f"{scheme}://127.0.0.1:{closed.getsockname()[1]}"
        result = run(*line.split(), "--node", url, "--timeout", "0.3")
    assert ExitCode.UNREACHABLE == result.code
    assert advice in result.error
