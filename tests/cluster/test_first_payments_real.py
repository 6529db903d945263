"""Every payment rule works on a fresh `bitnexus up`, without a token or an explicit switch."""

import psycopg
import pytest

from bitnexus import Ledger
from tests.cluster.up_stage import DEADLINE_S, up
from tests.support.manual import examples

pytestmark = pytest.mark.postgres


def test_first_use(tmp_path):
    with up(tmp_path / "data", "--http-port", "0") as cluster:
        urls = [node["http"] for node in cluster.next_line()["nodes"]]
        with Ledger(urls, timeout_s=DEADLINE_S) as ledger:
            ledger.open_account("bank", currency="EUR", floor=None)
            for name in ("ada:voucher", "shop", "hotel", "fees"):
                ledger.open_account(name, currency="EUR")
            ledger.transfer("bank", "ada:voucher", "10.00", "EUR")
            use_rules(ledger)
            assert {
                "ada:voucher": "0.00",
                "ada:wallet": "270.00",
                "bank": "-480.00",
                "fees": "3.90",
                "hotel": "206.10",
                "shop": "0.00",
            } == {one.account: str(one.balance) for one in ledger.accounts()}
            wallet = ledger.account("ada:wallet")
            assert (0, "debits", 10_000) == (wallet.held, wallet.frozen, wallet.ceiling)
            assert "captured" == ledger.get_transfer("stay-4").status
            assert ["2026-03-31"] == [lock.through for lock in ledger.period_locks()]


def test_new_ledger_has_open_holds_and_sql_finds_a_write_at_once(tmp_path, monkeypatch, capsys):
    """No request here needs chain format 3."""
    (example,) = examples("develop/search.md", "python", "Reading your own write")
    with up(tmp_path / "data", "--http-port", "0", "--nodes", "1") as cluster:
        ready = cluster.next_line()
        with psycopg.connect(ready["postgres_dsn"]) as database:
            assert [] == database.execute("TABLE bitnexus.open_holds").fetchall()
        monkeypatch.setenv("BITNEXUS_NODES", ready["nodes"][0]["http"])
        with Ledger(timeout_s=DEADLINE_S) as ledger:
            for name in ("ada", "shop"):
                ledger.open_account(name, currency="EUR", floor=None)
        example = example.replace('"dbname=ledger"', "dsn").replace("5 s", f"{DEADLINE_S} s")
        for number in range(5):
            exec(example.replace("order-18", f"order-{number}"), {"dsn": ready["postgres_dsn"]})  # noqa: S102 - the manual's example
        assert ["('posted',)"] * 5 == capsys.readouterr().out.splitlines()


def use_rules(ledger):
    ledger.open_account("ada:wallet", currency="EUR", ceiling="10000")
    ledger.transfer("bank", "ada:wallet", "500.00", "EUR")

    ledger.transfer(["ada:voucher", "ada:wallet"], "shop", "30.00", "EUR", id="order-17")

    ledger.transfer("ada:wallet", "hotel", "200.00", "EUR", id="stay-4", hold_s=86400)
    ledger.increase("stay-4", amount="50.00", id="stay-4:minibar")
    ledger.capture("stay-4", amount="100.00", final=False, id="stay-4:night-1")
    ledger.reverse("stay-4:night-1", amount="20.00", id="refund-9")

    with ledger.atomic() as group:
        group.capture("stay-4", amount="130.00", id="stay-4:checkout")
        group.transfer("hotel", "fees", "3.90", "EUR")

    ledger.transfer("shop", "bank", currency="EUR", up_to="all", id="shop:payout-2026-03-31")
    ledger.update_account("ada:wallet", frozen="debits")
    ledger.lock_period("2026-03-31")
